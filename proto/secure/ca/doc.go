// Package ca issues certificates for package secure: for "kvctl cert", for nodes that share a cluster key, and for tests.
//
// This package is not a stable API; see docs/internals/formats.md.
package ca
