package leases

import (
	"time"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/internal/timing"
	"github.com/kvd-io/kvd/proto/logpb"
)

const (
	// minCheckpointTTL is the shortest TTL of a long lease. Shorter leases get no checkpoint, so their renewals do not
	// write to the log. Only one that takes over the TTL of a key, or of another cluster's lease, begins with one.
	minCheckpointTTL = timing.MinCheckpointTTL
	// The clock is logged every fastCheckpointInterval while a lease with a TTL below slowCheckpointTTL has a checkpoint,
	// and otherwise every slowCheckpointInterval.
	fastCheckpointInterval = 10 * time.Second
	slowCheckpointInterval = time.Minute
	slowCheckpointTTL      = time.Hour
	// maxRenewalGap is how long a renewed lease stays without a checkpoint, unless half of its TTL is shorter. Clients
	// renew after a third of the TTL, so sessions with TTLs below 15 minutes write to the log only before their first
	// renewal with each leader.
	maxRenewalGap = 5 * time.Minute
)

// checkpointState is what the timers know about the checkpoints in the log. timers.mu guards it.
//
// A checkpoint records how much of a lease's TTL has elapsed, so that a new leader need not restart the TTL. It is "aging"
// while it is current: logging the shard's lease clock then advances it without a write per lease. A long lease cycles
// through these states:
//
//  1. Unlogged. After checkpointDelay, dueCheckpoints selects the lease.
//  2. In flight. beginCheckpoint sets mayBeLogged first, because even a command that fails may have been applied.
//  3. Aging, once endCheckpoint has seen the command succeed. If it failed, or the shard's slots changed meanwhile, the
//     lease returns to state 1 with mayBeLogged still set.
//  4. Outdated, after a renewal while mayBeLogged is set. A new leader would expire the lease too early, so the renewal
//     waits until a command has cleared the checkpoint. The lease is then back in state 1.
//
// A lease that is inherited with a checkpoint starts with mayBeLogged set, in state 3 if the checkpoint is aging. The
// unlogged set holds the leases of every state except 3.
//
// Invariant: if the log has a checkpoint of a lease, or will have one from a command in flight, timer.mayBeLogged is set.
type checkpointState struct {
	// unlogged holds the long leases that have no aging checkpoint.
	unlogged map[*timer]struct{}
	// fastCount and slowCount count the remaining long leases by checkpoint interval.
	fastCount, slowCount int
	// outdated holds the leases that were renewed while mayBeLogged was set. A renewal blocks until its lease leaves the set.
	outdated      map[*timer]struct{}
	clockLoggedAt time.Duration
}

// checkpointBatch is a command in flight, with the timers of its leases.
type checkpointBatch struct {
	op      *logpb.LeaseCheckpoint
	set     []*timer
	cleared []*timer
}

func (l *timer) isLong() bool { return l.ttl >= minCheckpointTTL }

// checkpointDelay returns how much of the TTL elapses before the lease gets a checkpoint.
func (l *timer) checkpointDelay() time.Duration {
	switch {
	case l.renewed:
		return min(l.ttl/2, maxRenewalGap)
	case l.ttl < slowCheckpointTTL:
		return fastCheckpointInterval
	}
	return slowCheckpointInterval
}

// elapsed returns how much of the TTL has elapsed at the given lease clock time.
func (l *timer) elapsed(now time.Duration) time.Duration { return now + l.ttl - l.expiresAt }

// setAging records whether a long lease has a current checkpoint that ages with the clock.
func (s *checkpointState) setAging(l *timer, aging bool) {
	if !l.isLong() {
		return
	}

	count := &s.slowCount
	if l.ttl < slowCheckpointTTL {
		count = &s.fastCount
	}

	if l.aging {
		*count--
	}
	l.aging = aging
	if aging {
		*count++
		delete(s.unlogged, l)
	} else {
		s.unlogged[l] = struct{}{}
	}
}

// forgetCheckpoint drops the checkpoint state of a timer that is removed. The caller holds mu.
func (t *timers) forgetCheckpoint(l *timer) {
	t.checkpoints.setAging(l, false /* aging */)
	delete(t.checkpoints.unlogged, l)
	if _, waiting := t.checkpoints.outdated[l]; waiting {
		delete(t.checkpoints.outdated, l)
		t.changed.Notify()
	}
}

// outdateCheckpoint schedules a renewed lease's checkpoint to be cleared. The caller holds mu.
func (t *timers) outdateCheckpoint(l *timer) {
	t.checkpoints.setAging(l, false /* aging */)
	t.checkpoints.outdated[l] = struct{}{}
	notify.Wake(t.clearWanted)
}

// uncleared returns the renewed leases whose checkpoints are not cleared yet, and a channel that is closed when that may
// have changed. Once the term's timers have stopped, the result is empty.
func (t *timers) uncleared(renewed []*timer) (remaining []*timer, changed <-chan struct{}) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, l := range renewed {
		if _, waiting := t.checkpoints.outdated[l]; waiting {
			remaining = append(remaining, l)
		}
	}
	return remaining, t.changed.Wait()
}

// dueCheckpoints returns the leases that need a checkpoint, and whether the clock has to be logged. If force is set, it
// ignores the delays and intervals.
func (t *timers) dueCheckpoints(force bool) (due []*timer, clockDue bool) {
	t.mu.Lock()
	defer t.mu.Unlock()

	state := &t.checkpoints
	now := t.now()
	for l := range state.unlogged { // any order
		delay := l.checkpointDelay()
		if force {
			delay = time.Millisecond
		}
		if l.elapsed(now) >= delay {
			l.checkpointDue = true
			due = append(due, l)
		}
	}

	interval := slowCheckpointInterval
	if state.fastCount > 0 {
		interval = fastCheckpointInterval
	}
	// The ticks that call this are not exactly checkpointTick apart on the clock, so round to the nearest one.
	intervalOver := now-state.clockLoggedAt >= interval-checkpointTick/2
	anyAging := state.fastCount+state.slowCount > 0
	return due, anyAging && (force || intervalOver)
}

// beginCheckpoint returns the next command. It sets the checkpoints of the due leases that were not renewed since
// dueCheckpoints, and clears outdated ones. The caller has to call endCheckpoint before the next call.
func (t *timers) beginCheckpoint(due []*timer) checkpointBatch {
	t.mu.Lock()
	defer t.mu.Unlock()

	now := t.now()
	// All times are rounded down, so that a checkpoint never shortens a lease.
	batch := checkpointBatch{
		op: &logpb.LeaseCheckpoint{Layout: t.layoutRevision, ClockMs: uint64(now.Milliseconds())},
	}
	for l := range t.checkpoints.outdated { // any order
		if len(batch.cleared) == maxLeasesPerCheckpoint {
			break
		}
		batch.cleared = append(batch.cleared, l)
		batch.op.Clear = append(batch.op.Clear, l.id)
	}

	for _, l := range due {
		_, outdated := t.checkpoints.outdated[l]
		if !l.checkpointDue || outdated || t.leases[l.id] != l {
			continue
		}
		l.mayBeLogged = true
		batch.set = append(batch.set, l)
		elapsed := max(l.elapsed(now.Truncate(time.Millisecond)), 0)
		batch.op.Set = append(batch.op.Set, &logpb.LeaseElapsed{Lease: l.id, ElapsedMs: uint64(elapsed.Milliseconds())})
	}
	return batch
}

// endCheckpoint records the result of a command. If it has not succeeded, it may or may not have been applied.
func (t *timers) endCheckpoint(batch checkpointBatch, succeeded bool) {
	t.mu.Lock()
	defer t.mu.Unlock()

	state := &t.checkpoints
	if succeeded {
		state.clockLoggedAt = milliseconds(batch.op.ClockMs)
		for _, l := range batch.cleared {
			l.mayBeLogged = false
			delete(state.outdated, l)
		}

		// The state machine skips new checkpoints if the shard's slots have changed. They stay due then.
		_, layout := t.state.Slots()
		for _, l := range batch.set {
			stillDue := l.checkpointDue && t.leases[l.id] == l
			if stillDue && layout == batch.op.Layout {
				state.setAging(l, true /* aging */)
			}
		}
		t.changed.Notify()
	}

	if len(state.outdated) > 0 {
		notify.Wake(t.clearWanted)
	}
}
