package gateway

import "testing"

// The first batches of a stream's watches stay within the port's quota, and another stream still gets one batch at a time.
func TestBacklogBoundsFirstBatches(t *testing.T) {
	m := newTestMemory()
	stalled, accepted := m.NewBacklog("host"), 0
	for range 1000 {
		if stalled.newWatch().resize(mib) {
			accepted++
		}
	}
	if quota := m.Budget.Limit() / backlogDivisor / mib; accepted < quota || accepted > quota+2 {
		t.Errorf("a stalled stream holds %d MiB, want about %d", accepted, quota)
	}

	reader := m.NewBacklog("host").newWatch()
	for range 2 {
		if !reader.resize(mib) {
			t.Error("the first batch of another stream was denied")
		}
		if reader.resize(2 * mib) {
			t.Error("a second batch was accepted without memory")
		}
		reader.resize(0)
	}
}
