// Package peerpb defines the messages that nodes exchange.
//
// This package is not a stable API; see docs/internals/formats.md.
package peerpb
