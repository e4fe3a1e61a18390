package revision

import "time"

// CounterBits is the number of low bits that hold the logical counter.
const CounterBits = 12

// epochMillis is 2020-01-01 UTC in Unix milliseconds.
const epochMillis = 1577836800000

// FromTime returns the first revision in t's millisecond, or 0 for times before 2020.
func FromTime(t time.Time) uint64 {
	ms := t.UnixMilli() - epochMillis
	if ms < 0 {
		return 0
	}
	return uint64(ms) << CounterBits
}

// Time returns the wall-clock time of rev, to the millisecond.
func Time(rev uint64) time.Time {
	return time.UnixMilli(int64(rev>>CounterBits) + epochMillis).UTC()
}

// FromDuration returns the difference of two revisions that are d apart in time.
func FromDuration(d time.Duration) uint64 {
	if d < 0 {
		return 0
	}
	return uint64(d.Milliseconds()) << CounterBits
}

// SuccessorMargin is how far a cluster continues ahead of the clock after a restore or failover. Clients may have seen
// revisions that the cluster knows nothing about.
const SuccessorMargin = time.Minute
