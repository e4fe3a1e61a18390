//go:build !unix || 386 || arm || mips || mipsle

package store

// This undefined name fails the build on unsupported platforms. The data file is memory-mapped and may exceed a 32-bit
// address space, and its file lock is Unix-only. Clients run on all platforms.
var _ = kvd_needs_a_unix_system_of_64_bits
