package shard

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestHandOverInParts: the slots have too many leases and locks to be transferred in one step. They move in parts, few
// of which are still too large, and the plan says why it takes so long.
func TestHandOverInParts(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		const most = 300
		var tooLarge atomic.Int64
		inner := c.configure
		c.configure = func(cfg *Config) {
			inner(cfg)
			cfg.OnTxnStep = func(step TxnStep) {
				if step == replica.StepCopied && c.countUnownedSlots() > most {
					tooLarge.Add(1)
					time.Sleep(2 * slotsTimeout)
				}
			}
		}
		c.start()
		c.awaitReady()

		if _, _, err := c.nodes["n1"].SetShards(t.Context(), &peerpb.ShardChange{Add: 1}); err != nil {
			t.Fatal(err)
		}
		reported := false
		c.waitUntil(10*time.Minute, func() error {
			time.Sleep(time.Second) // each check costs real time
			if state, err := c.nodes["n1"].ClusterState(t.Context()); err == nil {
				for _, w := range state.Open {
					reported = reported || strings.Contains(w.Why, "were not copied within 2s")
				}
			}
			return c.checkSettled()
		})

		if n := c.leader(3).Store().State().Slots.Len(); n < slot.Count/5 || !reported {
			t.Errorf("shard 3 has %d slots; the reason was told: %t", n, reported)
		}
		if n := tooLarge.Load(); n > 20 {
			t.Errorf("%d hand-overs were too large", n)
		}
	})
}

// TestHandOverGrowsAgain: hand-overs fail until each has only a few slots. Once the cause is gone, they get larger
// again, so few more are needed.
func TestHandOverGrowsAgain(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		var transfers atomic.Int64
		inner := c.configure
		c.configure = func(cfg *Config) {
			inner(cfg)
			cfg.Logger = countingLogger(cfg.Logger, "took ownership of slots", &transfers)
			cfg.OnTxnStep = func(step TxnStep) {
				if step == replica.StepCopied && transfers.Load() == 0 && c.countUnownedSlots() > 300 {
					time.Sleep(2 * slotsTimeout)
				}
			}
		}
		c.start()
		c.awaitReady()

		if _, _, err := c.nodes["n1"].SetShards(t.Context(), &peerpb.ShardChange{Add: 1}); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Minute)
		c.waitUntil(time.Minute, c.checkSettled)
		if n := transfers.Load(); n > 10 {
			t.Errorf("%d hand-overs were needed", n)
		}
	})
}

// TestBusyShardGivesSlots: a new shard gets its slots although clients write to the old one nearly as fast as a move can
// copy their changes.
func TestBusyShardGivesSlots(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		inner := c.configure
		c.configure = func(cfg *Config) {
			inner(cfg)
			cfg.Shards = 1
		}
		disks := c.useTestDisks()
		c.start()
		c.awaitReady()
		for _, disk := range disks {
			disk.SetSyncDelay(30 * time.Millisecond)
		}

		busy := c.leader(1)
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		var writes sync.WaitGroup
		writes.Go(func() {
			for i := 0; ctx.Err() == nil; i++ {
				writes.Go(func() { _, _ = busy.Propose(ctx, newPutGroup(fmt.Append(nil, i), make([]byte, 100<<10))) })
				time.Sleep(15 * time.Millisecond)
			}
		})

		c.addShard()
		c.waitUntil(15*time.Second, c.checkSettled)
		cancel()
		writes.Wait()
	})
}

// TestHandOverOnSlowDisks: if slots cannot move because all disks are slow for long, the plan says so, and does not blame
// their leases. They move once the disks are fast again.
func TestHandOverOnSlowDisks(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		disks := c.useTestDisks()
		c.start()
		c.awaitReady()
		for _, disk := range disks {
			disk.SetSyncDelay(2500 * time.Millisecond)
		}

		c.addShard()
		time.Sleep(13 * time.Minute)
		c.waitUntil(time.Minute, func() error { // each attempt takes up to 20 s, and the plan does not say this meanwhile
			time.Sleep(time.Second) // each check costs real time
			state, err := c.nodes["n1"].ClusterState(t.Context())
			if err == nil && !strings.Contains(fmt.Sprint(state.Open), "commit latency to drop") {
				err = fmt.Errorf("open is %v", state.Open)
			}
			return err
		})

		for _, disk := range disks {
			disk.SetSyncDelay(0)
		}
		c.waitUntil(10*time.Minute, c.checkSettled)
	})
}

// TestHandOverInPartsOnSlowDisks: log entries always take a little too long to move all slots together. The slots move in
// parts.
func TestHandOverInPartsOnSlowDisks(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		inner := c.configure
		c.configure = func(cfg *Config) {
			inner(cfg)
			cfg.Replicas = 1
			cfg.OnTxnStep = func(step TxnStep) {
				if step == replica.StepCopied && c.countUnownedSlots() > slot.Count/10 {
					time.Sleep(2 * slotsTimeout)
				}
			}
		}
		disks := c.useTestDisks()
		c.start()
		c.awaitReady()
		for _, disk := range disks {
			disk.SetSyncDelay(550 * time.Millisecond)
		}

		c.addShard()
		c.waitUntil(time.Hour, func() error {
			time.Sleep(10 * time.Second) // each check costs real time
			if owned := c.leader(3).Store().State().Slots; owned == nil || owned.Len() == 0 {
				return errors.New("no slots have moved")
			}
			return nil
		})
	})
}

// makeFirstSlotSlow makes the first slot that moves have too many leases to be handed over within the time that writers may
// wait. slow is this slot; -1: none has moved yet; -2: the leases are gone. tries counts the attempts to hand over only
// this slot.
func (c *cluster) makeFirstSlotSlow() (slow, tries *atomic.Int64) {
	slow, tries = new(atomic.Int64), new(atomic.Int64)
	slow.Store(-1)

	inner := c.configure
	c.configure = func(cfg *Config) {
		inner(cfg)
		cfg.OnTxnStep = func(step TxnStep) {
			if step != replica.StepCopied {
				return
			}
			left := c.unownedSlots()
			for s := range left.All() {
				slow.CompareAndSwap(-1, int64(s))
				break
			}
			if slowSlot := slow.Load(); slowSlot >= 0 && left.Has(uint16(slowSlot)) {
				if left.Len() == 1 {
					tries.Add(1)
				}
				time.Sleep(2 * singleSlotTimeout)
			}
		}
	}
	return slow, tries
}

// addShard adds a shard, which gets slots from all others.
func (c *cluster) addShard() {
	c.t.Helper()
	if _, _, err := c.nodes["n1"].SetShards(c.t.Context(), &peerpb.ShardChange{Add: 1}); err != nil {
		c.t.Fatal(err)
	}
}

// checkSlotStays returns an error unless the plan says that a slot cannot move, and what helps.
func (c *cluster) checkSlotStays(slot int64) error {
	time.Sleep(5 * time.Second) // each check costs real time
	state, err := c.nodes["n1"].ClusterState(c.t.Context())
	if err != nil {
		return err
	}
	for _, w := range state.Open {
		if strings.Contains(w.Why, fmt.Sprintf("1 of the slots cannot move yet. Slot %d: ", slot)) && strings.Contains(w.Why, "will move once there are fewer") {
			return nil
		}
	}
	return fmt.Errorf("open is %v", state.Open)
}

// TestSlowSlot: a slot that cannot be handed over stays with its owner, is seldom tried again, and the plan says what
// helps. All others move. Once it has fewer leases, it moves, too.
func TestSlowSlot(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		slow, tries := c.makeFirstSlotSlow()
		c.start()
		c.awaitReady()

		c.addShard()
		c.waitUntil(time.Hour, func() error { return c.checkSlotStays(slow.Load()) })
		time.Sleep(10 * time.Minute)
		if err := c.checkSlotStays(slow.Load()); err != nil {
			t.Error(err)
		}
		if n := tries.Load(); n < 2 || n > 5 {
			t.Errorf("the slot was tried %d times", n)
		}

		slow.Store(-2)
		c.waitUntil(time.Hour, func() error {
			time.Sleep(5 * time.Second)
			return c.checkSettled()
		})
		if n := c.leader(3).Store().State().Slots.Len(); n < slot.Count/5 {
			t.Errorf("shard 3 has %d slots", n)
		}
	})
}

// TestSlowSlotLetsOthersPass: while a slot cannot be handed over, the two shards of its move still give a new shard its
// share.
func TestSlowSlotLetsOthersPass(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		slow, tries := c.makeFirstSlotSlow()
		c.start()
		c.awaitReady()
		c.addShard()
		c.waitUntil(time.Hour, func() error { return c.checkSlotStays(slow.Load()) })

		c.addShard()
		c.waitUntil(10*time.Minute, func() error {
			if n := c.leader(4).Store().State().Slots.Len(); n < slot.Count/6 {
				time.Sleep(5 * time.Second)
				return fmt.Errorf("shard 4 has %d slots", n)
			}
			return c.checkSlotStays(slow.Load())
		})

		before := tries.Load()
		time.Sleep(3 * time.Minute)
		if n := tries.Load() - before; n > 2 {
			t.Errorf("nothing else moves, and the slot was tried %d times", n)
		}
	})
}

// countUnownedSlots returns the number of slots without an owner.
func (c *cluster) countUnownedSlots() int { return c.unownedSlots().Len() }

func (c *cluster) unownedSlots() *slot.Set {
	left := slot.FullSet()
	for _, node := range c.runningNodes() {
		for _, r := range node.replicas.all() {
			if owned := r.Store().State().Slots; r.ID() != MetaShard && owned != nil && r.IsLeader() {
				left.Subtract(owned)
			}
		}
	}
	return left
}
