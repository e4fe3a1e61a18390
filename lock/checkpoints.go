package lock

import "github.com/kvd-io/kvd/proto/slot"

// A checkpoint records how much of a lease's TTL had elapsed at a reading of the shard's lease clock. The lease ages
// with the clock from then on, so one write of the clock advances all checkpoints.
//
// The clock counts milliseconds. Each leader continues it from the last replicated reading, so it never runs faster
// than real time. Readings of different shards cannot be compared.
//
// Without checkpoints, each new leader would give a lease its full TTL again. For example, a lease with a TTL of 600 s
// has a checkpoint of 200 s at reading 1,000,000. A leader that takes over at reading 1,100,000 knows that at least 300 s
// have elapsed. A checkpoint whose reading is 0 is paused, and does not age.

// Clock returns the last replicated reading of the lease clock, or 0 if there is none. Safe for concurrent use.
func (l *Leases) Clock() uint64 {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return l.clockMs
}

// AdvanceClock raises the lease clock to a reading.
func (l *Leases) AdvanceClock(ms uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if ms > l.clockMs {
		l.clockMs = ms
		l.records.Put(clockRecordKey, numberValue(ms))
	}
}

// SetCheckpoint records that elapsedMs of a lease's TTL had elapsed at the current reading of the clock.
func (l *Leases) SetCheckpoint(id, elapsedMs uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if lease, ok := l.leasesByID.Get(id); ok {
		l.setCheckpoint(id, lease, elapsedMs, l.clockMs)
	}
}

// ClearCheckpoint removes the checkpoint of a lease, so that the next leader gives the lease its full TTL.
func (l *Leases) ClearCheckpoint(id uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if lease, ok := l.leasesByID.Get(id); ok {
		l.setCheckpoint(id, lease, 0 /* elapsedMs */, 0 /* clockMs */)
	}
}

// ClearCheckpoints removes the checkpoints of all leases in slots.
func (l *Leases) ClearCheckpoints(slots *slot.Set) {
	l.updateInSlots(slots, func(id uint64, lease *lease) {
		l.setCheckpoint(id, lease, 0 /* elapsedMs */, 0 /* clockMs */)
	})
}

// PauseCheckpoints detaches the checkpoints of the leases in slots from this shard's clock, and keeps their elapsed
// time. They are then valid in any shard.
func (l *Leases) PauseCheckpoints(slots *slot.Set) {
	l.updateInSlots(slots, func(id uint64, lease *lease) {
		l.setCheckpoint(id, lease, lease.elapsedMs(l.clockMs), 0 /* clockMs */)
	})
}

// updateInSlots calls update for each lease in slots, with mu held.
func (l *Leases) updateInSlots(slots *slot.Set, update func(id uint64, lease *lease)) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.leasesByID.Scan(func(id uint64, lease *lease) bool {
		if slots.Has(slot.OfLease(id)) {
			update(id, lease)
		}
		return true
	})
}

// setCheckpoint changes the checkpoint of a lease. The caller holds mu.
func (l *Leases) setCheckpoint(id uint64, lease *lease, elapsedMs, clockMs uint64) {
	if lease.pb.ElapsedMs != elapsedMs || lease.pb.ClockMs != clockMs {
		lease.pb.ElapsedMs = elapsedMs
		lease.pb.ClockMs = clockMs
		l.save(id, lease)
	}
}

// elapsedMs returns how much of the TTL has elapsed at a reading of the clock, according to the checkpoint.
func (l *lease) elapsedMs(clockMs uint64) uint64 {
	elapsed := l.pb.ElapsedMs
	if l.pb.ClockMs != 0 && clockMs > l.pb.ClockMs {
		elapsed += clockMs - l.pb.ClockMs
	}
	return min(elapsed, l.pb.TtlMs)
}
