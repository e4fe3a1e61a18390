// Package hlc is a node's hybrid logical clock. It gives the revision for "now", by which all
// writes are ordered (Kulkarni et al., "Logical Physical Clocks", 2014).
//
// A revision is a time with a counter (package revision). [Clock.Next] returns the lowest
// revision that a write may get now. It keeps two promises:
//
//   - It is above every revision that the node knows. So a write that a client makes after
//     another one gets a higher revision, whatever the clocks show. Revisions become known from
//     logs and peers ([Clock.ObserveIssued]) and from clients ([Clock.Observe]).
//   - It follows the wall clock while that agrees with the other nodes' clocks. Heartbeats bring
//     their readings ([Clock.ObservePeerClock]). A wall clock that is more than MaxAhead off the
//     median of all is ignored, and the median is used in its place (peers.go).
//
// This package is not a stable API; see docs/internals/formats.md.
package hlc
