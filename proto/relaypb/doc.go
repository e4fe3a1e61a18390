// Package relaypb is the protocol with which the Go client reaches one node through another. A relay only copies bytes, so TLS,
// authentication and write deduplication stay end to end.
//
// This package is not a stable API; see docs/internals/formats.md.
package relaypb
