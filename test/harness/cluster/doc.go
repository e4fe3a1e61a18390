// Package cluster starts real kvd processes for tests, which use real sockets, disks and signals. Start returns a
// cluster that serves. Its processes are killed when the test ends.
//
// The programs are built from the working tree, once per test process. With Options.Faults, they are built with the tag
// "faults". Tests can then change a node's clock, pause its process in the middle of a transaction, and put proxies
// between nodes.
//
// This package is not a stable API; see docs/internals/formats.md.
package cluster
