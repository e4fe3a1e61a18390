package shard

import (
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestStaleMapRegainsNothing: in a cluster that was once recovered, a new leader does not take slots back from a shard that
// its map does not list yet.
func TestStaleMapRegainsNothing(t *testing.T) {
	inVirtualTimeOn(t, []string{"n1", "n2", "n3", "n4", "n5", "n6"}, func(t *testing.T, c *cluster, _ *memnet.Network) {
		inner := c.configure
		c.configure = func(cfg *Config) {
			inner(cfg)
			cfg.Shards, cfg.Replicas = 1, 3
		}
		c.start()
		c.awaitReady()
		c.editMap(func(m *kvdpb.ClusterMap) { m.Generation, m.Epoch = 7, m.Epoch+1<<32 })
		time.Sleep(10 * time.Second)
		stale := c.nodes["n1"].Map()
		c.addShard()
		c.waitUntil(time.Minute, c.checkSettled)
		time.Sleep(time.Second)

		m, source := c.nodes["n1"].Map(), c.leader(1)
		followers := slices.DeleteFunc(slices.Clone(m.Replicas(1)), func(node string) bool {
			return node == source.Member().Node || slices.Contains(m.Replicas(2), node)
		})
		c.nodes[followers[0]].clusterMap.Set(stale)
		if err := source.Group().TransferToNode(t.Context(), followers[0]); err != nil {
			t.Fatal(err)
		}
		time.Sleep(10 * time.Second)

		if slots1, slots2 := c.leader(1).Store().State().Slots, c.leader(2).Store().State().Slots; slots1.Intersects(slots2) {
			t.Errorf("got shards with %d and %d of %d slots, want one owner per slot", slots1.Len(), slots2.Len(), slot.Count)
		}
	})
}

// TestPurgedSlotsReturn: a shard has handed a slot to a shard that the surviving map lacks, and has purged its keys. It owns
// the slot again after the recovery, although it never lost its quorum.
func TestPurgedSlotsReturn(t *testing.T) {
	t.Run("one slot", func(t *testing.T) { testPurgedSlotsReturn(t, false) })
	t.Run("all slots", func(t *testing.T) { testPurgedSlotsReturn(t, true) })
}

func testPurgedSlotsReturn(t *testing.T, allSlots bool) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		inner := c.configure
		c.configure = func(cfg *Config) {
			inner(cfg)
			cfg.Replicas = 1
		}
		c.start()
		c.awaitReady()
		time.Sleep(10 * time.Second)

		source, key := c.leader(2), c.keyInShard(2, 0)
		handover := &logpb.Prepare{Txn: new(logpb.Txn), Slots: slot.SetOf(slot.Of(key))[:]}
		if allSlots {
			handover.Slots = slices.Clone(source.Store().State().Slots[:])
		}
		c.put(2, key, []byte("purged"))
		resolve := &logpb.Resolve{Committed: true, Revision: c.prepareForShard3(2, 1, handover) + 1}
		resolve.Id = handover.Id
		time.Sleep(10 * time.Millisecond)
		c.mustExecute(2, &logpb.Command{Op: &logpb.Command_Resolve{Resolve: resolve}})

		c.waitUntil(5*time.Minute, func() error {
			time.Sleep(10 * time.Second) // each check costs real time
			c.mustExecute(2, &logpb.Command{Op: &logpb.Command_PurgeSlots{PurgeSlots: &logpb.PurgeSlots{Limit: 10}}})
			if _, err := source.Compact(t.Context(), source.Store().Revision()); err != nil {
				return err
			}
			if len(source.FSM().UnownedSlots()) > 0 {
				return errors.New("the slot is not purged")
			}
			return nil
		})

		survivor := source.Member().Node
		for _, node := range c.otherNodes(survivor) {
			c.crash(node)
		}
		time.Sleep(10 * time.Second)
		c.recoverWith(survivor)
		c.waitUntil(time.Minute, func() error { return c.checkOwnersMatchMap(survivor) })
	})
}

// TestRecoveryKeepsRestoreClosed: a recovery opens no shard of a partially restored cluster, not even one without keys.
func TestRecoveryKeepsRestoreClosed(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		shards := c.nodes["n1"].Map().Shards
		version := &logpb.Version{Key: c.keyInShard(1, 0), CreateRevision: 1, ModRevision: 1, Version: 1}
		for _, s := range shards {
			if _, err := c.leader(s.Id).CloseForRestore(t.Context(), 0); err != nil {
				t.Fatal(err)
			}
		}
		c.mustExecute(1, &logpb.Command{Op: &logpb.Command_Import{Import: &logpb.Import{Versions: []*logpb.Version{version}}}})
		time.Sleep(time.Second)

		for _, node := range c.otherNodes("n1") {
			c.crash(node)
		}
		time.Sleep(10 * time.Second)
		c.recoverWith("n1")
		time.Sleep(20 * time.Second)
		for _, s := range shards {
			if got := c.leader(s.Id).Store().State().Slots.Len(); got != 0 {
				t.Errorf("shard %d owns %d slots, want none", s.Id, got)
			}
		}
	})
}
