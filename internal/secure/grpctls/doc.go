// Package grpctls provides gRPC credentials for package secure. gRPC's own credentials only check host names, and cannot
// accept both plaintext and TLS on one port.
package grpctls
