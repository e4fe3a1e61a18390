package latch

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// TestRandomStepsKeepInvariants: the wait graph is consistent after every step, and releasing the granted latches serves all others.
func TestRandomStepsKeepInvariants(t *testing.T) {
	rng := seeded.Rand(t)
	for round := range 200 {
		table := newTable()
		var added []*latch
		for step := uint64(1); step <= 60 || len(table.latches) > 0; step++ {
			added = slices.DeleteFunc(added, func(l *latch) bool { return l.removed })
			some := &latch{}
			if len(added) > 0 {
				some = added[rng.IntN(len(added))]
			}
			switch n := rng.IntN(12); {
			case step > 60 || n < 2:
				if i := slices.IndexFunc(added, func(l *latch) bool { return !l.waits() }); i >= 0 {
					table.Release(added[i].ID)
				} else if len(added) > 0 {
					t.Fatalf("round %d, step %d: got %d waiters, want a granted latch", round, step, len(added))
				}
			case n == 2:
				table.ReleaseShare(some.ID)
			case n == 3:
				table.Expire(some.ID)
			case n == 4 && len(added) > 0:
				_, _ = table.addOrShare(some.Request) // sharing never fails
			default:
				if l, err := table.addOrShare(randomRequest(rng, step, some)); err == nil {
					added = append(added, l)
				}
			}
			if err := checkTable(table); err != nil {
				t.Fatalf("round %d, step %d: %v", round, step, err)
			}
		}
	}
}

// randomRequest returns a request with a new ID, which may take the place of own.
func randomRequest(rng *rand.Rand, n uint64, own *latch) Request {
	q := Request{ID: ID{ClientLatch: n}, Age: fsm.Age{Revision: rng.Uint64N(20)}, Waits: rng.IntN(8) > 0}
	kind, mode := rng.IntN(20), "write:"
	switch {
	case kind < 7:
		mode, q.JoinsSlice, q.GoesFirst = "read:", kind < 2, kind == 2
	case kind < 10:
		q.IsTurn = kind == 9
	case kind < 16:
		q.ID, q.GoesFirst, q.EndsLease = ID{WriteNumber: n}, kind < 12, kind == 10
	case kind < 19:
		q.ID, q.OwnClientLatch = ID{Txn: fsm.TxnID{Term: n}}, own.ID.ClientLatch
	default:
		return Request{ID: ID{Txn: fsm.TxnID{Term: n}}, Age: q.Age, MovesSlots: true, Waits: rng.IntN(2) == 0, Accesses: conflict.Everything()}
	}
	for _, mode := range []string{mode, mode, "read:"}[:1+rng.IntN(3)] {
		q.Accesses = append(q.Accesses, parseAccess(mode+[]string{"a", "a", "b", "c", "d", "a..c", "a..z"}[rng.IntN(7)]))
	}
	return q
}

// checkTable returns an invariant that the table violates.
func checkTable(t *Table) error {
	var all conflict.Table[*latch]
	blockers := make(map[*latch][]*latch)
	links, clients, listed := 0, int64(0), make(map[*latch]bool)
	t.conflicts.Conflicts(conflict.Everything()[0], func(l *latch) bool { listed[l] = true; return true })
	for _, l := range t.latches {
		all.Add(l, l.Accesses)
		for _, waiter := range l.waiters {
			if !waiter.removed {
				blockers[waiter] = append(blockers[waiter], l)
				links++
			}
		}
		if l.protectsReads() {
			clients++
		}
	}
	for _, l := range t.latches {
		if problem := checkLatch(l, blockers[l], listed[l], &all); problem != "" {
			return fmt.Errorf("%+v %s", l.ID, problem)
		}
		delete(listed, l)
	}
	if links != t.links || clients != t.clientLatches.Load() || len(listed)+len(t.marked) > 0 {
		return fmt.Errorf("got %d links, %d client latches and %d leftovers, want %d, %d and 0",
			t.links, t.clientLatches.Load(), len(listed)+len(t.marked), links, clients)
	}
	return nil
}

// checkLatch says what is wrong with a latch, if anything.
func checkLatch(l *latch, blockers []*latch, isListed bool, all *conflict.Table[*latch]) string {
	isGranted := false
	select {
	case <-l.granted:
		isGranted = true
	default:
	}
	isOlderWaiter := func(b *latch) bool { return b.canBeOvertaken() && !b.GoesFirst && b.Age.Older(l.Age) }
	isYoungerWaiter := func(b *latch) bool { return l.canBeOvertaken() && l.goesBefore(b) }
	isOrdered := func(other *latch) bool {
		isOwn := other.ID == ID{ClientLatch: l.OwnClientLatch} || l.ID == ID{ClientLatch: other.OwnClientLatch}
		endsLease := (l.EndsLease && other.ID.ClientLatch != 0) || (other.EndsLease && l.ID.ClientLatch != 0)
		isLinked := slices.Contains(blockers, other) || slices.Contains(l.waiters, other)
		return other == l || l.parked || other.parked || isOwn || endsLease || isLinked
	}
	switch {
	case l.removed || l.evicted || l.dismissed || l.relation != unrelated || isListed == l.parked:
		return "has a wrong flag"
	case l.blockerCount != len(blockers) || isGranted == l.waits():
		return "has a wrong count of blockers, or a wrong grant"
	case l.parked && (!l.canBeParked() || len(blockers) != 1 || len(l.waiters) > 0):
		return "is parked, but is no read with a single link"
	case l.canBeParked() && l.parked != slices.ContainsFunc(blockers, isOlderWaiter):
		return "must be parked if and only if it is behind an older waiter"
	case slices.ContainsFunc(blockers, isYoungerWaiter):
		return "is behind a younger waiter"
	case slices.ContainsFunc(l.Accesses, func(a conflict.Access) bool { return !all.Conflicts(a, isOrdered) }):
		return "is not linked to a conflicting latch, so both can be granted"
	}
	return ""
}
