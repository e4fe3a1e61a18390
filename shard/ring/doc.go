// Package ring places the slots on the shards by consistent hashing (Karger et al., "Consistent
// Hashing and Random Trees", 1997). Each shard has many points on a circle, its virtual nodes. A
// slot belongs to the shard with the next point. So a new shard takes slots from all others, and
// no slot moves between those.
//
// Every node computes the placement from the list of shards ([New]). So the algorithm must never
// change.
//
// This package is not a stable API; see docs/internals/formats.md.
package ring
