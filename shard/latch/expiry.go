package latch

import (
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/timing"
)

// A client latch expires, because its holder may be lost. So may the clients that wait behind it, and if each were granted its
// latch in turn, each would block the keys until it expires too. An expiry therefore dismisses them. Those that are alive come
// back with their ages, one round trip later, and the others have cost nothing.

// ExpireAfter expires a latch after d, but no later than after timing.LockedKeyWait, unless it already has an expiry.
func (t *Table) ExpireAfter(id ID, d time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	l := t.latches[id]
	if l == nil || l.expiry != nil {
		return
	}
	l.expiry = time.AfterFunc(min(d, timing.LockedKeyWait), func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		if !l.removed {
			t.expire(l)
		}
	})
}

// Expire expires a latch now. Without such a latch it does nothing.
func (t *Table) Expire(id ID) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if l := t.latches[id]; l != nil {
		t.expire(l)
	}
}

// expire releases a latch that its holder has not used, and dismisses the clients behind it. The caller holds mu.
func (t *Table) expire(expired *latch) {
	dismissed := expired.suspects()
	for _, l := range dismissed {
		l.dismissed = true
	}
	t.releaseAll(append(dismissed, expired))
}

// suspects returns the waiters that the expiry of l dismisses. Older ones stay, so the oldest request never leaves its queue. The
// caller holds the table's mu.
func (l *latch) suspects() []*latch {
	if !l.protectsReads() {
		return nil // the coordinator of a turn is a node, whose loss its peers notice by themselves
	}
	younger := slices.DeleteFunc(l.allWaiters(), func(waiter *latch) bool { return !waiter.protectsReads() || waiter.isOlder(&l.Request) })
	if l.writes() {
		return younger
	}

	// The short latches of reads also expire while their holders are alive, so they spare the writers and the next reader.
	readers := slices.DeleteFunc(younger, (*latch).writes)
	return readers[min(1, len(readers)):]
}

// allWaiters returns the latches that wait for l, directly or behind others. The caller holds the table's mu.
func (l *latch) allWaiters() []*latch {
	found := []*latch{l}
	seen := map[*latch]bool{l: true}
	for i := 0; i < len(found); i++ {
		for _, waiter := range found[i].waiters {
			if !waiter.removed && !seen[waiter] {
				seen[waiter] = true
				found = append(found, waiter)
			}
		}
	}
	return found[1:]
}
