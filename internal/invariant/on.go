//go:build invariants || race

package invariant

// Enabled reports whether this build checks assertions.
const Enabled = true
