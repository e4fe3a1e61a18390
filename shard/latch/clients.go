package latch

import "github.com/kvd-io/kvd/fsm/conflict"

// HasClientLatches reports whether there are any client latches, granted or waiting.
func (t *Table) HasClientLatches() bool { return t.clientLatches.Load() > 0 }

// ConflictsWithClientLatch reports whether a granted client latch conflicts with the accesses. The one
// numbered except is ignored.
func (t *Table) ConflictsWithClientLatch(except uint64, accesses ...conflict.Access) bool {
	if t.clientLatches.Load() == 0 {
		return false
	}
	harmless := func(l *latch) bool {
		otherClient := l.ID.ClientLatch != 0 && l.ID.ClientLatch != except
		return !otherClient || l.blockerCount > 0
	}

	t.mu.Lock()
	defer t.mu.Unlock()
	for _, a := range accesses {
		if !t.conflicts.Conflicts(a, harmless) {
			return true
		}
	}
	return false
}

// YoungestClientLatch returns the highest Age.Revision that a client latch on the accesses was requested with, whether it is granted
// or waiting. It returns 0 if there is none.
func (t *Table) YoungestClientLatch(accesses []conflict.Access) (revision uint64) {
	if !t.HasClientLatches() {
		return 0
	}
	note := func(l *latch) bool {
		if l.ID.ClientLatch != 0 {
			revision = max(revision, l.since)
		}
		return true
	}

	t.mu.Lock()
	defer t.mu.Unlock()
	for _, a := range accesses {
		t.conflicts.Conflicts(a, note)
	}
	return revision
}
