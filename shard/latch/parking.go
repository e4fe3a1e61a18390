package latch

import "slices"

// A read may cover a whole shard. If it took its place in the long queue of a hot key, the writers of all other keys would wait for
// that queue too. So a read is parked while older requests wait for its keys: it blocks no writer, and is linked only to the last
// of them. When that one stops waiting, the read takes the place that its age gives it.

func (l *latch) canBeParked() bool { return l.protectsReads() && !l.writes() && !l.GoesFirst }

// parkingPlace returns the marked latch behind which l has to be parked, or nil. The caller holds mu.
func (t *Table) parkingPlace(l *latch) (last *latch) {
	if !l.canBeParked() {
		return nil
	}
	for _, other := range t.marked {
		// There is no end to the requests that go first.
		isAhead := other.relation == blocksNew && other.canBeOvertaken() && !other.GoesFirst && other.Age.Older(l.Age)
		if isAhead && (last == nil || !other.Age.Older(last.Age)) {
			last = other
		}
	}
	return last
}

// evictReadsBehind evicts the reads that a new waiter has overtaken, so that they queue again and are parked. The caller holds mu.
func (t *Table) evictReadsBehind(added *latch) {
	if !added.canBeOvertaken() || added.GoesFirst {
		return
	}
	var reads []*latch
	for _, waiter := range added.waiters {
		if !waiter.removed && !waiter.parked && waiter.canBeParked() {
			waiter.evicted = true
			reads = append(reads, waiter)
		}
	}
	t.releaseAll(reads)
}

// unparkBehind queues the reads that are parked behind a latch, which no longer waits. The caller holds mu.
func (t *Table) unparkBehind(ahead *latch) {
	var reads []*latch
	ahead.waiters = slices.DeleteFunc(ahead.waiters, func(l *latch) bool {
		if l.parked && !l.removed {
			reads = append(reads, l)
		}
		return l.parked
	})

	for _, read := range reads {
		if t.links > maxLinks { // addOrShare enforces that limit
			read.evicted = true
			t.remove(read)
			continue
		}
		read.blockerCount--
		t.links--
		t.forConflicts(&read.Request, nil, func(other *latch) bool {
			t.markByOrder(&read.Request, other)
			return true
		})
		t.enqueue(read)
		if !read.waits() {
			close(read.granted)
		}
	}
}
