package conflict

import (
	"slices"
	"testing"
)

// A table reports a conflict with an owner exactly if one of its accesses conflicts by itself, whichever access follows it.
func TestAccessesDoNotHideEachOther(t *testing.T) {
	var all []Access
	for _, write := range []bool{false, true} {
		a, b := []byte("a"), []byte("b")
		all = append(all, Key(a, write), Key(b, write), Lock(a, write), Range(a, a, write), Range(a, b, write))
	}
	conflicts := func(table *Table[int], a Access) bool { return !table.Conflicts(a, func(int) bool { return false }) }

	for _, first := range all {
		for _, second := range all {
			var together, apart Table[int]
			both := []Access{first, second}
			together.Add(1, both)
			apart.Add(1, both[:1])
			apart.Add(2, both[1:])
			for _, a := range all {
				if got, want := conflicts(&together, a), conflicts(&apart, a); got != want {
					t.Errorf("%+v conflicts with %+v: got %v, want %v", a, both, got, want)
				}
			}

			together.Remove(1, both)
			if slices.ContainsFunc(all, func(a Access) bool { return conflicts(&together, a) }) {
				t.Errorf("got a conflict after the removal of %+v, want none", both)
			}
		}
	}
}
