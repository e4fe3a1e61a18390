package client

import "testing"

// TestHoldAsReplacesOwnHold: a restarted process replaces its own hold, and no other one.
func TestHoldAsReplacesOwnHold(t *testing.T) {
	id := func(owner string) uint64 {
		h := new(HistoryHold)
		HoldAs(owner)(h)
		return h.id
	}
	first, same := id("a"), id("a")
	other := id("b")
	if first == 0 || first != same || first == other {
		t.Errorf("ids %d, %d and %d", first, same, other)
	}
}
