package replica

import (
	"time"

	"github.com/kvd-io/kvd/internal/shrink"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/store"
)

// A leader reports whether its shard is large, or stays busy. If it is the only shard, the planner may then split it.
const (
	// A shard is large from this size of its live keys and values, or from this number of keys. History does not count, so
	// that a peak of writes splits nothing.
	largeBytes = 4 << 30
	largeKeys  = 10_000_000
	// A leader stays busy if it has steadyRate commands and reads per second, in steadyWindows consecutive load windows.
	steadyRate    = 10_000
	steadyWindows = 5
	// Among manyKeys, nearly every write dirties another page, and counts as scatteredWriteWeight requests. So the shard is
	// split at a third of the rate at which its checkpoints throttle writes.
	manyKeys             = 1_000_000
	scatteredWriteWeight = 4
)

func isLarge(stats store.Stats, limits shrink.Divisor) bool {
	return stats.Bytes >= uint64(limits.Of(largeBytes>>10))<<10 || stats.Keys >= uint64(limits.Of(largeKeys))
}

// loadCounts are a leader's counters at the end of a load window.
type loadCounts struct {
	at                                time.Time
	requests, writes, multiSlot, keys uint64
}

// busyStreak counts the consecutive windows in which a leader was busy. A moving average would stretch a short peak.
type busyStreak struct {
	last    loadCounts
	windows int
	steady  *peerpb.SteadyLoad // nil during the first steadyWindows
}

// add ends a window. Writes that have added keys do not count: a bulk load ends, or makes the shard large.
func (b *busyStreak) add(now loadCounts) {
	before := b.last
	b.last = now
	requests := now.requests - before.requests
	writes := now.writes - before.writes
	addedKeys := now.keys - min(before.keys, now.keys)
	overwrites := writes - min(addedKeys, writes)
	if now.keys >= manyKeys {
		overwrites *= scatteredWriteWeight
	}

	rate := float64(requests-min(writes, requests)+overwrites) / now.at.Sub(before.at).Seconds()
	if before.at.IsZero() || rate < steadyRate {
		b.windows = 0
		b.steady = nil
		return
	}

	b.windows++
	if b.windows >= steadyWindows {
		b.steady = &peerpb.SteadyLoad{MultiSlotPercent: uint32(min(100*(now.multiSlot-before.multiSlot)/max(requests, 1), 100))}
	}
}
