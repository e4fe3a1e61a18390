package store

import (
	"fmt"
	"sync/atomic"
	"time"
)

// stuckTimeout is how long work may run without progress. One step can take minutes if the file is on a slow disk and not in
// the page cache.
const stuckTimeout = 10 * time.Minute

// progressTracker detects when work that others depend on has stopped making progress.
type progressTracker struct {
	busy      atomic.Bool   // the work is running, and not waiting for a write to disk
	stepCount atomic.Uint64 // increases with each step

	lastStepCount uint64    // steps when Store.CheckProgress last found progress or no running work
	lastProgress  stopwatch // time of that call
}

func (t *progressTracker) begin() {
	t.advance()
	t.busy.Store(true)
}

func (t *progressTracker) advance() { t.stepCount.Add(1) }

func (t *progressTracker) end() {
	t.advance()
	t.busy.Store(false)
}

// isStuck reports whether the work has made no progress for stuckTimeout.
func (t *progressTracker) isStuck() bool {
	steps := t.stepCount.Load()
	if !t.busy.Load() || steps != t.lastStepCount {
		t.lastStepCount = steps
		t.lastProgress = startStopwatch()
		return false
	}
	return t.lastProgress.elapsed() >= stuckTimeout
}

// CheckProgress returns an error if the store's work has made no progress for so long that only a restart helps.
// Waiting for a write to disk does not count. It must be called regularly, by one goroutine.
func (s *Store) CheckProgress() error {
	activity := ""
	if s.applyProgress.isStuck() {
		activity = "applying an entry"
	}
	if s.writeProgress.isStuck() {
		activity = "writing the data file"
	}
	if activity == "" {
		return nil
	}
	return fmt.Errorf("shard %d: %s has made no progress for %v: capture /debug/pprof/goroutine?debug=2 to see where it is stuck, "+
		"then restart the node", s.config.Shard, activity, stuckTimeout)
}
