package jsonapi

import (
	"testing"

	"github.com/kvd-io/kvd/client"
)

// TestLockSaysWhenItIsCut: the JSON of a lock has "more" exactly if it lacks tickets that it should show.
func TestLockSaysWhenItIsCut(t *testing.T) {
	for _, c := range []struct {
		holding, waiting int
		more, moreInList bool
	}{{1, 0, false, false}, {1, 1, true, false}, {2, 0, true, true}} {
		state := client.LockState{Queue: []client.LockHolder{{Granted: true}}, Holding: c.holding, Waiting: c.waiting}
		if more, moreInList := NewLock(&state, ValueForm{}).More, NewListedLock(state, ValueForm{}).More; more != c.more || moreInList != c.moreInList {
			t.Errorf("%+v: got %t, and %t in a list", c, more, moreInList)
		}
	}
}
