// Package kvdpb defines the messages and services of kvd's gRPC API.
//
// This package is not a stable API; see docs/internals/formats.md.
package kvdpb
