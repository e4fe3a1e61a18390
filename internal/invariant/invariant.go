// Package invariant asserts the relations that the protocols rely on. The checks run in builds with the tag "invariants" or the race
// detector, as used by CI and by "make test". Other builds compile them out.
//
// The compiler still evaluates arguments that call functions, so guard an expensive check with Enabled. An assertion is for
// what the code itself guarantees, never for input from a client, a peer of another release, or a disk.
package invariant

import (
	"cmp"
	"fmt"
	"slices"
)

// Check panics if a condition is false. claim states what must be true, after its number if docs/internals lists it.
func Check(condition bool, claim string) {
	if Enabled && !condition {
		panic("invariant violation: " + claim)
	}
}

// Ordered panics unless each value is at most the next one.
func Ordered[T cmp.Ordered](values ...T) {
	if Enabled && !slices.IsSorted(values) {
		panic(fmt.Sprint("invariant violation: values are not in ascending order: ", slices.Clone(values))) // the copy keeps values off the heap
	}
}
