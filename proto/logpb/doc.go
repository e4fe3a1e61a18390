// Package logpb defines the commands of the replicated log, and the records that they store.
//
// This package is not a stable API; see docs/internals/formats.md.
package logpb
