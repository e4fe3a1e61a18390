package shard

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/kvd-io/kvd/shard/meta"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// checkOwnersMatchMap returns an error unless each shard has exactly the slots and the layout in a node's map.
func (c *cluster) checkOwnersMatchMap(node string) error {
	time.Sleep(100 * time.Millisecond) // each check costs real time
	m := c.nodes[node].Map()
	for _, s := range m.Shards {
		got, want := c.leader(s.Id).Store().State(), m.SlotsOf(s.Id)
		if *got.Slots != *want || got.LayoutRevision != m.LayoutRevision(s.Id) {
			return fmt.Errorf("shard %d: got %d slots in layout %d, want %d in layout %d",
				s.Id, got.Slots.Len(), got.LayoutRevision, want.Len(), m.LayoutRevision(s.Id))
		}
	}
	return nil
}

// TestRecoveryOutlastsHistory: a recovered shard serves no clients until all shards have agreed on its slots, even if
// one of them is unreachable for longer than history is retained.
func TestRecoveryOutlastsHistory(t *testing.T) {
	const history = time.Minute
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		inner := c.configure
		c.configure = func(cfg *Config) {
			inner(cfg)
			cfg.Retention.History = history
		}
		c.startWithNewShard()
		left := c.loseNewShard()
		plan := c.planRecovery(left...)
		net.SetDefaultLatency(100 * time.Millisecond) // so that the partition begins before the shards have agreed
		node, inspections := c.nodes[plan.Shards[0].Node], c.inspect(left...)
		recoverErr := make(chan error, 1)
		go func() { recoverErr <- node.Recover(t.Context(), plan, inspections) }() // it may return after they have agreed
		r := c.leader(3)
		net.Partition(left[:1], left[1:])

		time.Sleep(2 * history)
		if r.Recovered() {
			t.Errorf("got a shard that serves %d slots without their keys, want it to wait", r.Store().State().Slots.Len())
		}

		net.SetDefaultLatency(100 * time.Microsecond)
		net.Heal()
		if err := <-recoverErr; err != nil {
			t.Fatal(err)
		}
		c.waitUntil(time.Minute, func() error {
			if !r.Recovered() {
				return errors.New("shard 3 has not recovered")
			}
			return c.checkOwnersMatchMap(left[0])
		})
	})
}

// TestRecoveryWithMapBeforeFirstMove: the survivor's data shards have the cluster's first slot move, but its meta shard
// does not. After the recovery, the map routes each slot to its owner.
func TestRecoveryWithMapBeforeFirstMove(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.start()
		c.awaitReady()
		key := c.keyInShard(2, 0)
		c.put(2, key, []byte("kept"))
		time.Sleep(10 * time.Second)
		for shard, node := range []string{"n1", "n2", "n2"} {
			if r := c.leader(uint32(shard)); r.Member().Node != node {
				if err := r.Group().TransferToNode(t.Context(), node); err != nil {
					t.Fatal(err)
				}
			}
		}
		time.Sleep(100 * time.Millisecond)

		net.Partition([]string{"n1"}, []string{"n3"})
		c.moveAllSlotsToShard1()
		time.Sleep(100 * time.Millisecond)
		net.Partition([]string{"n2"}, []string{"n3"})
		c.crash("n1")
		c.crash("n2")
		time.Sleep(10 * time.Second)
		survivor, _ := c.nodes["n3"].Replica(MetaShard)
		if stored, _, err := meta.ReadMap(t.Context(), survivor.Store()); err != nil || len(stored.Owners) > 0 {
			t.Fatalf("got %d slot owners, %v, want a stored map from before the move", len(stored.GetOwners()), err)
		}

		c.recoverWith("n3")
		c.waitUntil(time.Minute, func() error { return c.checkOwnersMatchMap("n3") })
		if got := c.get(c.nodes["n3"].Map().ShardOfKey(key), key); got != "kept" {
			t.Errorf("got %q, want %q", got, "kept")
		}
	})
}
