package consensus

import "testing"

// TestBacklogIsShared: the limit holds for all groups of a node together, and a group that keeps less leaves space for
// others.
func TestBacklogIsShared(t *testing.T) {
	limit := int64(100)
	b := NewBacklog(func() int64 { return limit })
	g1 := new(Group)
	g2 := new(Group)
	g3 := new(Group)

	for i, step := range []struct {
		group *Group
		bytes int64
		want  bool
	}{
		{g1, 60, true}, {g2, 40, true}, {g3, 1, false},
		{g1, 61, false}, // and so it keeps nothing
		{g3, 60, true}, {g2, 0, true}, {g1, 40, true}, {g2, 1, false},
	} {
		if got := b.reserve(step.group, step.bytes); got != step.want {
			t.Errorf("step %d: %v, want %v", i, got, step.want)
		}
		if got, want := b.hasReserved(step.group), step.want && step.bytes > 0; got != want {
			t.Errorf("step %d: it keeps something: %v, want %v", i, got, want)
		}
	}

	limit = 0 // the disk is nearly full
	if b.reserve(g1, 1) {
		t.Error("something is kept without space")
	}
}
