// Package bounded checks that code allocates no more memory than a limit, for decoders of untrusted input.
//
// This package is not a stable API; see docs/internals/formats.md.
package bounded

import (
	"runtime/metrics"
	"testing"
)

// CheckAllocation fails the test if f allocates more than limit bytes. It counts all allocations of the process, and small
// objects only roughly. So the limit should be at least 1 MiB higher than f needs.
func CheckAllocation(t testing.TB, limit int, f func()) {
	t.Helper()
	before := allocated()
	f()
	if n := allocated() - before; n > uint64(limit) {
		t.Fatalf("%d bytes were allocated, want at most %d", n, limit)
	}
}

func allocated() uint64 {
	sample := []metrics.Sample{{Name: "/gc/heap/allocs:bytes"}}
	metrics.Read(sample)
	return sample[0].Value.Uint64()
}
