package store

import "time"

const (
	// maxWorkTime is how long background work runs without a pause. On a host with few processors, a request may have to
	// wait until the next pause.
	maxWorkTime = 2 * time.Millisecond

	// pauseFactor is the length of a pause, as a multiple of the time since the last pause.
	pauseFactor = 7

	// urgencyCheckInterval is how often a pause checks whether the work has become urgent.
	urgencyCheckInterval = 20 * time.Millisecond

	// historyDropDelay is the delay of a checkpoint that only drops old history, if the node is busy.
	historyDropDelay = 100 * time.Millisecond

	// smallCheckpointBytes is the size of checkpoints while few writes arrive. A checkpoint is synced as a whole, and the
	// log's syncs have to wait for that, so it should be small. Under heavy load, fewer and larger checkpoints cost less.
	smallCheckpointBytes = 16 << 20
)

// pacer throttles background work to leave disk and CPU time for requests. Only one goroutine may use it.
type pacer struct {
	store      *Store
	urgent     func() bool // reports whether the work must go on without pauses
	workTimer  stopwatch
	totalPause time.Duration // total length of all pauses
	workDone   int64         // progress of a checkpoint; see estimateWork
}

func (s *Store) newPacer(urgent func() bool) *pacer {
	return &pacer{store: s, urgent: urgent, workTimer: startStopwatch()}
}

// neverUrgent is the urgency check for work that can always be throttled.
func neverUrgent() bool { return false }

// maybePause pauses if the work has run for maxWorkTime since the last pause. Background work calls it often.
func (p *pacer) maybePause() {
	elapsed := p.workTimer.elapsed()
	p.store.writeProgress.advance()
	if elapsed < maxWorkTime {
		return
	}

	remaining := elapsed * pauseFactor
	for remaining > 0 {
		if p.urgent() || p.store.checkUsable() != nil {
			break
		}
		remaining -= p.pause(min(remaining, urgencyCheckInterval))
	}
	p.workTimer = startStopwatch()
}

// pause sleeps for d, or until the store is closed or fails. It returns the time slept.
func (p *pacer) pause(d time.Duration) time.Duration {
	watch := startStopwatch()
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-p.store.failed:
	case <-p.store.stop:
	}

	elapsed := watch.elapsed()
	p.store.writeProgress.advance()
	p.totalPause += elapsed
	return elapsed
}
