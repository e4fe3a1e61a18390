package shard

import (
	"fmt"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/proto/logpb"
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
