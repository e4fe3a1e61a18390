// Package loopback chooses free addresses for tests. Tests of several packages run at the same time, and some restart a
// server at its old address. So each test gets a host address of its own, and no other test can take the port
// meanwhile.
//
// This package is not a stable API; see docs/internals/formats.md.
package loopback
