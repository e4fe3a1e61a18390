// Package operator manages the nodes of a cluster while a test injects faults: an Operator removes nodes, brings them back,
// and decides whether the cluster can afford to lose a disk.
//
// This package is not a stable API; see docs/internals/formats.md.
package operator
