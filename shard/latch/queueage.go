package latch

import (
	"time"

	"github.com/kvd-io/kvd/fsm/conflict"
)

// YoungestClient returns the latest Request.Began of the client latches that conflict with the accesses, granted or waiting. It returns
// the zero time if there are none.
func (t *Table) YoungestClient(accesses []conflict.Access) (began time.Time) {
	if !t.HasClientLatches() {
		return began
	}
	note := func(l *latch) bool {
		if l.Began.After(began) {
			began = l.Began
		}
		return true
	}

	t.mu.Lock()
	defer t.mu.Unlock()
	for _, a := range accesses {
		t.conflicts.Conflicts(a, note)
	}
	return began
}
