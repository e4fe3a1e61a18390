package shard

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestIdleShardPurges: an idle shard deletes the keys of slots that have left, with few log entries and few requests to other
// shards. Keys of slots that have left later stay for now.
func TestIdleShardPurges(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		metrics := prometheus.NewRegistry()
		inner := c.configure
		c.configure = func(cfg *Config) {
			inner(cfg)
			cfg.Shards = 1
			if cfg.Node == "n1" {
				cfg.Registry = metrics
			}
		}
		c.start()
		c.awaitReady()

		for i := range 10 {
			group := new(logpb.Group)
			for k := range 1000 {
				group.Commands = append(group.Commands, newPutGroup(fmt.Appendf(nil, "%d/%d", i, k), nil).Commands...)
			}
			if _, err := c.leader(1).Propose(t.Context(), group); err != nil {
				t.Fatal(err)
			}
		}

		for range 2 {
			c.addShard()
			c.waitUntil(time.Minute, c.checkSettled)
			time.Sleep(time.Minute)
		}

		r := c.leader(1)
		entries, requests := r.Group().Status().LastIndex, sumCounter(t, metrics, "kvd_peer_read_rounds_total")
		c.waitUntil(12*time.Minute, func() error {
			time.Sleep(10 * time.Second) // each check costs real time
			if left := r.FSM().UnownedSlots(); len(left) > 0 {
				return fmt.Errorf("the shard still has keys of %d groups of slots", len(left))
			}
			return nil
		})
		entries, requests = r.Group().Status().LastIndex-entries, sumCounter(t, metrics, "kvd_peer_read_rounds_total")-requests
		if entries > 30 || requests > 10 {
			t.Errorf("the shard wrote %d log entries, and the shards of its node served %v requests", entries, requests)
		}
	})
}

// TestPurgeWhileSlotsReturn: slots return with all their keys, even if the shard purges its leftovers while the source
// confirms that it has the changes since they left.
func TestPurgeWhileSlotsReturn(t *testing.T) {
	const purgeInterval, stall = 10 * time.Second, 4 * time.Second
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		disks := c.useTestDisks()
		inner := c.configure
		c.configure = func(cfg *Config) {
			inner(cfg)
			cfg.Replicas, cfg.Shards = 1, 1
		}
		c.start()
		c.awaitReady()

		keys := make([][]byte, 20)
		for i := range keys {
			keys[i] = c.keyInShard(1, i)
			c.put(1, keys[i], []byte("kept"))
		}
		c.addShard()
		c.waitUntil(time.Minute, c.checkSettled)

		// Make the next purge due in the middle of a disk stall on the source.
		target := c.leader(1)
		time.Sleep(5*purgeInterval - time.Since(target.Leadership().Began())%purgeInterval - stall/2)
		target.DropHistoryHolds(t.Context())
		if _, err := target.Compact(t.Context(), target.Store().Revision()); err != nil {
			t.Fatal(err)
		}

		sourceDisk := disks[c.leader(2).Member().Node]
		sourceDisk.SetSyncDelay(stall)
		if _, _, err := c.nodes["n1"].SetShards(t.Context(), &peerpb.ShardChange{Remove: []uint32{2}}); err != nil {
			t.Fatal(err)
		}
		c.waitUntil(stall, func() error {
			if len(target.FSM().UnownedSlots()) > 0 {
				return errors.New("the leftovers are not purged")
			}
			return nil
		})
		sourceDisk.SetSyncDelay(0)

		c.waitUntil(time.Minute, func() error {
			if n := target.Store().State().Slots.Len(); n < slot.Count {
				return fmt.Errorf("shard 1 owns only %d slots", n)
			}
			return nil
		})
		for _, key := range keys {
			if got := c.get(1, key); got != "kept" {
				t.Errorf("%s: got %q, want %q", key, got, "kept")
			}
		}
	})
}

// sumCounter returns the sum of a counter over all labels.
func sumCounter(t *testing.T, reg *prometheus.Registry, name string) (sum float64) {
	families, err := reg.Gather()
	if err != nil {
		t.Fatal(err)
	}
	for _, f := range families {
		if f.GetName() == name {
			for _, m := range f.Metric {
				sum += m.GetCounter().GetValue()
			}
		}
	}
	return sum
}
