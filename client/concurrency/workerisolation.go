package concurrency

import "time"

// A crash costs each job of a worker an attempt, so a suspect (see Message.Alone) runs without others. Waiting for those to end would
// idle the free handlers for as long as the longest job takes. So a job counts only during its probation, which is its first half
// visibility timeout:
//
//   - A worker with a job on probation gives a suspect back, and pops again when it has none. A suspect that starts is on probation too.
//   - A suspect never starts next to another one, or next to a last attempt. The worker postpones it, and continues with other jobs.
//     A job that has lost all its attempts to one poison job reaches its last attempt no earlier than that job, so it survives.
//   - Suspects precede all other jobs. Once they have followed each other for a visibility timeout, the worker postpones them too.

// isolation is the state of these rules. Its times come from hostClock.
type isolation struct {
	isPaused  bool      // the worker pops only once it is quiet
	resumedAt time.Time // when the last pause ended
	turnBegan time.Time // since when suspects have followed each other
}

func (w *worker) probation() time.Duration { return w.queue.visibility / 2 }

// admit reports whether a job that has just arrived may start. If not, it returns the outcome that gives the job back: a suspect that
// waited here would lose its last attempt in a crash of another job.
func (w *worker) admit(m Message) (release Outcome, mayStart bool) {
	release = releaseOf(m)
	if w.stopping || !m.Alone {
		return release, !w.stopping
	}

	now, state := w.queue.shared.now(), &w.isolation
	if now.Sub(state.resumedAt) >= w.probation() {
		state.turnBegan = now
	}
	if now.Sub(state.turnBegan) >= w.queue.visibility || w.hasLongJobAtRisk(now) {
		release.Delay = w.probation()
		return release, false
	}
	state.isPaused = true
	return release, w.isQuiet(now)
}

// isIsolating reports whether pops are paused for a suspect. The checks of the held jobs wake the loop when a probation ends.
func (w *worker) isIsolating() bool {
	state := &w.isolation
	if !state.isPaused {
		return false
	}
	if now := w.queue.shared.now(); w.isQuiet(now) {
		state.isPaused = false
		state.resumedAt = now
	}
	return state.isPaused
}

// isQuiet reports whether no job is on probation, and a crash would lose no outcome.
func (w *worker) isQuiet(now time.Time) bool {
	for job := range w.held {
		if now.Sub(job.startedAt) < w.probation() {
			return false
		}
	}
	return !w.main.hasOutcomes()
}

// hasLongJobAtRisk reports whether a suspect or a last attempt has outlasted its probation.
func (w *worker) hasLongJobAtRisk(now time.Time) bool {
	for job := range w.held {
		isLast := w.queue.maxAttempts > 0 && job.Attempts >= w.queue.maxAttempts
		if (job.Alone || isLast) && now.Sub(job.startedAt) >= w.probation() {
			return true
		}
	}
	return false
}
