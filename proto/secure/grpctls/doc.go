// Package grpctls provides gRPC credentials for package secure. gRPC's own credentials only check host names, and cannot
// accept both plaintext and TLS on one port.
//
// This package is not a stable API; see docs/internals/formats.md.
package grpctls
