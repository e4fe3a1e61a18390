// Package slot maps keys to slots. Slots are the fixed parts of the hash space that are placed on
// shards. [Of] gives the slot of a key, and [Set] is a set of slots. The mapping is part of the wire
// and disk formats, so it must never change.
//
// This package is not a stable API; see docs/internals/formats.md.
package slot
