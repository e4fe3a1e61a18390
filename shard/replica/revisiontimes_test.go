package replica

import (
	"testing"
	"time"
)

// TestRevisionTimes: however long a transaction has been prepared, its age is known to a fraction.
func TestRevisionTimes(t *testing.T) {
	var m revisionTimes
	start := time.Now()
	timeOf := func(revision int) time.Time { return start.Add(time.Duration(revision) * revisionTimeInterval) }
	const newest = 1_000_000 // more than an hour
	for i := range newest + 1 {
		m.add(revisionTime{asOf: timeOf(i), revision: uint64(i)})
		if len(m) > maxRevisionTimes {
			t.Fatalf("%d marks after %d", len(m), i)
		}
	}

	for revision := 1; revision <= newest; revision += 1 + revision/100 {
		entry, ok := m.lastBelow(uint64(revision))
		age, maxAge := timeOf(newest).Sub(timeOf(revision)), timeOf(newest).Sub(entry.asOf)
		if !ok || maxAge < age || maxAge > age+age/revisionTimeSpacing+2*revisionTimeInterval {
			t.Errorf("%d is at most %v old, %v; it is %v", revision, maxAge, ok, age)
		}
	}
	if _, ok := m.lastBelow(0); ok {
		t.Error("there is a mark below the first one")
	}
}
