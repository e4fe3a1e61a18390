package shard

import (
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/shard/twophase"
	"github.com/kvd-io/kvd/test/harness/faultfs"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestLeftoversOfAbandonedMove: a shard with slots of its own purges the leftovers of a copy that is never resumed as soon
// as its history allows, and not after the hour for which it holds copied history.
func TestLeftoversOfAbandonedMove(t *testing.T) {
	const total, history = int64(10 << 30), 20 * time.Second
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		files := faultfs.New()
		files.SetSpace(total/2, total)
		var pieces atomic.Int64
		inner := c.configure
		c.configure = func(cfg *Config) {
			inner(cfg)
			cfg.FS, cfg.Retention.History = files, history
			cfg.OnTxnStep = func(step TxnStep) {
				if step == replica.StepCopied && pieces.Add(1) == 3 {
					files.SetSpace(reserveOf(total)*7/4, total)
					time.Sleep(3 * diskCheckIntervalMax)
				}
			}
		}

		c.start()
		c.awaitReady()
		for i := range 10 {
			c.put(2, c.keyInShard(2, i), make([]byte, 100<<10))
		}

		if _, _, err := c.nodes["n1"].SetShards(t.Context(), &peerpb.ShardChange{Remove: []uint32{2}}); err != nil {
			t.Fatal(err)
		}
		c.waitUntil(2*time.Minute, func() error {
			if !slices.ContainsFunc(c.leader(1).FSM().UnownedSlots(), func(f *logpb.ForeignSlots) bool { return f.Move == 0 && f.NewestRevision > 0 }) {
				return errors.New("no copy was canceled")
			}
			return nil
		})

		c.waitUntil(history+2*time.Minute, func() error {
			time.Sleep(time.Second) // each check costs real time
			if n := c.leader(1).Store().Stats().Keys; n > 0 {
				return fmt.Errorf("shard 1 still has %d leftovers", n)
			}
			return nil
		})
	})
}

// TestLeaseCheckpointAfterLostMove: a shard takes over the slot of a lease, and is lost before the old owner learns of that.
// It may have renewed the lease. So the lease has its full TTL when the old owner gets the slot back.
func TestLeaseCheckpointAfterLostMove(t *testing.T) {
	const ttl = time.Minute
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		var decided atomic.Bool
		inner := c.configure
		c.configure = func(cfg *Config) {
			inner(cfg)
			cfg.Replicas, cfg.Shards = 1, 1
			runs := func(n *Node) bool { return n.cfg.Node == cfg.Node }
			cfg.OnTxnStep = func(step TxnStep) {
				if step != twophase.StepDecided || decided.Load() { // the next attempt succeeds
					return
				}
				net.Partition([]string{cfg.Node}, c.otherNodes(cfg.Node))
				decided.Store(true)
				for slices.ContainsFunc(c.runningNodes(), runs) {
					time.Sleep(10 * time.Millisecond)
				}
			}
		}

		c.start()
		c.awaitReady()
		old := c.leader(1)
		var leases []uint64
		for s := uint16(0); s < slot.Count; s += slot.Count / 16 {
			leases = append(leases, c.grantLease(old, s, ttl))
		}
		time.Sleep(ttl * 3 / 4)

		if _, _, err := c.nodes["n1"].SetShards(t.Context(), &peerpb.ShardChange{Add: 1}); err != nil {
			t.Fatal(err)
		}
		c.waitUntil(10*time.Second, func() error {
			if !decided.Load() {
				return errors.New("shard 2 has not taken any slots")
			}
			return nil
		})

		i := slices.IndexFunc(leases, func(id uint64) bool { return !old.Store().OwnsSlot(slot.OfLease(id)) })
		if i < 0 {
			t.Fatal("no lease has moved")
		}
		if info, _ := old.Leases().Get(leases[i]); info.ElapsedMs < uint64(ttl.Milliseconds()/2) {
			t.Fatalf("got %+v, want a checkpoint in the second half of the TTL", info)
		}

		lost := c.leader(2).Member().Node
		c.crash(lost)
		time.Sleep(10 * time.Second)
		c.recoverWith(c.otherNodes(lost)...)
		c.waitUntil(10*time.Second, func() error {
			if old.FSM().HeldSlots().UnresolvedMove {
				return errors.New("the move is not resolved")
			}
			return nil
		})

		time.Sleep(ttl * 2 / 3)
		if !c.leader(1).Leases().IsLive(leases[i]) && !c.leader(2).Leases().IsLive(leases[i]) {
			t.Error("the lease has expired by its checkpoint from before the move")
		}
	})
}

// TestNoCopyDuringUnresolvedHandover: the new owner of a slot may be writing to it before the old one learns of the commit.
// A third shard must not be told that it has all changes, because a later move would resume from there.
func TestNoCopyDuringUnresolvedHandover(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		key := c.keyInShard(1, 0)
		slots := slot.SetOf(slot.Of(key))[:]
		written := c.put(1, key, nil).Revision
		released := c.prepareForShard3(1, 1, &logpb.Prepare{Txn: new(logpb.Txn), Slots: slots})
		c.put(1, c.keyInShard(1, 1), nil)

		page, err := c.leader(1).ServeCopy(t.Context(), &peerpb.CopyRequest{Move: 1, Slots: slots, Since: written, Changes: true, After: written})
		if !errors.Is(err, slot.ErrWrongShard) {
			t.Errorf("got all changes up to %d (%v) of a slot that left at %d, want ErrWrongShard", page.GetUpTo(), err, released)
		}
	})
}
