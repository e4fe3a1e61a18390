package replica

import (
	"slices"
	"time"
)

// revisionTimes is an index of the earliest time at which revisions can have been committed. It uses the monotonic
// clock, because revisions may be ahead of the time of day.
type revisionTimes []revisionTime

// revisionTime means that all higher revisions were committed after asOf.
type revisionTime struct {
	asOf     time.Time
	revision uint64
	// oldestIntent is the prepare revision of the oldest unresolved transaction, or math.MaxUint64 if there was none.
	oldestIntent uint64
}

const (
	// revisionTimeInterval is the minimum time between two entries. A busy leader could otherwise add thousands a second.
	revisionTimeInterval = 5 * time.Millisecond
	// maxRevisionTimes is the maximum number of entries. Old entries are thinned out until their distance is about
	// 1/revisionTimeSpacing of their age, so fewer than 200 cover years.
	maxRevisionTimes    = 256
	revisionTimeSpacing = 8
)

// isDue reports whether the last entry is old enough to add another.
func (m revisionTimes) isDue(asOf time.Time) bool {
	return len(m) == 0 || asOf.Sub(m[len(m)-1].asOf) >= revisionTimeInterval
}

// add adds an entry, which must be due.
func (m *revisionTimes) add(entry revisionTime) {
	entries := *m
	if len(entries) == maxRevisionTimes {
		entries = entries.thin()
	}
	*m = append(entries, entry)
}

// thin drops entries whose neighbours are close enough to each other.
func (m revisionTimes) thin() revisionTimes {
	last := m[len(m)-1]
	kept := m[:1]
	for i := 1; i < len(m)-1; i++ {
		entry, next := m[i], m[i+1]
		gapIfDropped := next.asOf.Sub(kept[len(kept)-1].asOf)
		age := last.asOf.Sub(next.asOf)
		if gapIfDropped > age/revisionTimeSpacing {
			kept = append(kept, entry)
		}
	}
	return append(kept, last)
}

// lastBelow returns the last entry below a revision.
func (m revisionTimes) lastBelow(revision uint64) (entry revisionTime, ok bool) {
	for _, candidate := range slices.Backward(m) {
		if candidate.revision < revision {
			return candidate, true
		}
	}
	return entry, false
}
