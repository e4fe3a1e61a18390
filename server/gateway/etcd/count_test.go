package etcd

import (
	"runtime"
	"strings"
	"testing"
)

// TestCountCacheSize: the cache stays below 256 KiB, however many ranges are counted and however long their keys are.
func TestCountCacheSize(t *testing.T) {
	const maxBytes = 256 << 10
	var cache remainingCounts
	before := liveHeap()
	for revision := range uint64(10 * maxRemainingCounts) {
		cache.put(keyRange{strings.Repeat("a", 1000), strings.Repeat("b", 1000), revision}.digest(), revision)
	}
	if got := liveHeap() - before; got > maxBytes {
		t.Errorf("the cache takes %d bytes, want at most %d", got, maxBytes)
	}
	if got := len(cache.counts); got != maxRemainingCounts {
		t.Errorf("the cache has %d entries, want %d", got, maxRemainingCounts)
	}
}

func liveHeap() int64 {
	// The second collection empties each sync.Pool.
	runtime.GC()
	runtime.GC()
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc)
}

// TestRangeDigest: ranges that differ in a bound or in their revision do not share a count.
func TestRangeDigest(t *testing.T) {
	seen := make(map[rangeDigest]keyRange)
	for _, r := range []keyRange{{"a", "bc", 1}, {"ab", "c", 1}, {"a", "bc", 2}, {"a", "bd", 1}, {"b", "bc", 1}} {
		if other, ok := seen[r.digest()]; ok {
			t.Errorf("%v and %v have the same digest", r, other)
		}
		seen[r.digest()] = r
	}
}
