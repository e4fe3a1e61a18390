package shard

import (
	"errors"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// moveAllSlotsToShard1 removes shard 2 of two, and waits until shard 1 owns its slots.
func (c *cluster) moveAllSlotsToShard1() {
	c.t.Helper()
	c.removeShard2()
	c.awaitAllSlotsInShard1()
}

func (c *cluster) removeShard2() {
	c.t.Helper()
	if _, _, err := c.nodes["n1"].SetShards(c.t.Context(), &peerpb.ShardChange{Remove: []uint32{2}}); err != nil {
		c.t.Fatal(err)
	}
}

func (c *cluster) awaitAllSlotsInShard1() {
	c.t.Helper()
	c.waitUntil(time.Minute, func() error {
		if c.leader(1).Store().State().Slots.Len() < slot.Count {
			return errors.New("shard 1 does not own all slots")
		}
		return nil
	})
}

// TestMovedDeletionAtCompactedRevision: a move does not copy a deletion at the compacted revision. A watch from there
// fails instead of skipping it, and the error names a revision from which it works. Reads at that revision still work.
func TestMovedDeletionAtCompactedRevision(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		key := c.keyInShard(2, 0)
		c.put(2, key, []byte("first"))
		outcomes, err := c.leader(2).Propose(t.Context(), &logpb.Group{Commands: []*logpb.Command{{Op: &logpb.Command_Delete{Delete: &logpb.Delete{Key: key}}}}})
		if err != nil {
			t.Fatal(err)
		}
		deleted := outcomes[0].Revision
		c.put(2, key, []byte("second"))
		if _, err := c.leader(2).Compact(t.Context(), deleted); err != nil {
			t.Fatal(err)
		}

		changesFrom := func(shard uint32, rev uint64) (int, error) {
			selectAll := func([]byte, bool) (want, prev bool) { return true, false }
			page, err := c.leader(shard).Store().Changes(t.Context(), store.ChangesOptions{AfterRevision: rev - 1, Select: selectAll})
			return len(page.Changes), err
		}
		if n, err := changesFrom(2, deleted); n != 2 {
			t.Fatalf("before the move: got %d changes, %v, want 2", n, err)
		}

		c.moveAllSlotsToShard1()
		var compacted *store.CompactedError
		if n, err := changesFrom(1, deleted); !errors.As(err, &compacted) {
			t.Fatalf("after the move: got %d of 2 changes, %v, want ErrCompacted", n, err)
		}
		if n, err := changesFrom(1, compacted.OldestRevision); n != 1 {
			t.Errorf("from the revision in the error: got %d changes, %v, want 1", n, err)
		}
		if _, _, err := c.leader(1).Store().Get(t.Context(), key, deleted); err != nil {
			t.Errorf("read at the compacted revision: got %v, want no error", err)
		}
	})
}

// TestHoldChangesDuringRenewal: a renewal that races with another request for the same hold never succeeds with a
// revision that its caller did not request. The pages of a slot copy would then be from different revisions, and a backup
// would not learn that its hold was canceled.
func TestHoldChangesDuringRenewal(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.start()
		c.awaitReady()
		time.Sleep(10 * time.Second)
		first := c.put(1, c.keyInShard(1, 0), nil).Revision
		second := c.put(1, c.keyInShard(1, 0), nil).Revision
		net.SetDefaultLatency(10 * time.Millisecond)
		hold := func(since uint64, ttl time.Duration, renew bool) (uint64, fsm.Code) {
			held, out, err := c.leader(1).HoldHistory(t.Context(), 7, since, ttl, renew)
			if err != nil {
				t.Error(err)
				return 0, fsm.Invalid
			}
			return held, out.Code
		}
		var others sync.WaitGroup
		defer others.Wait()

		hold(first, time.Minute, false)
		others.Go(func() { hold(second, time.Minute, false) })
		time.Sleep(time.Millisecond)
		if got, _ := hold(first, time.Minute, false); got != first {
			t.Errorf("while the hold is moved: got revision %d, want %d", got, first)
		}

		if got, _ := hold(0, time.Hour, true); got != first {
			t.Errorf("with another TTL: got revision %d, want %d", got, first)
		}

		others.Go(func() { hold(0, 0, false) })
		time.Sleep(time.Millisecond)
		if _, got := hold(0, time.Hour, true); got != fsm.HistoryGone {
			t.Errorf("while the hold is canceled: got %v, want %v", got, fsm.HistoryGone)
		}
	})
}
