package raftlog

import (
	"fmt"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/shard/latency"
)

// writeWatch detects whether a write is overdue, and records whether one has failed.
type writeWatch struct {
	createdAt  time.Time
	stallAfter time.Duration
	latency    *latency.Window
	// writeBegan is the start of the append or vote in progress, in nanoseconds since createdAt. It is offset by 1 so that 0
	// can mean that no write is in progress.
	writeBegan     atomic.Int64
	cpuWaitBefore  atomic.Int64 // latency.CPUWait.Total at the start of that write
	lastCPUWait    atomic.Int64 // during the last completed write
	lastWasStarved atomic.Bool  // the last write spent most of its time waiting for the CPU
	failure        atomic.Pointer[error]
}

func (w *writeWatch) begin() {
	w.latency.CPUWait.BeginWrite()
	w.cpuWaitBefore.Store(int64(w.latency.CPUWait.Total()))
	w.writeBegan.Store(int64(time.Since(w.createdAt)) + 1)
}

func (w *writeWatch) end() {
	cpuWait := w.cpuWait()
	elapsed := w.elapsed()
	w.latency.RecordWithCPUWait(elapsed, cpuWait)
	w.lastCPUWait.Store(int64(cpuWait))
	w.lastWasStarved.Store(cpuWait > elapsed/2)
	w.writeBegan.Store(0)
	w.latency.CPUWait.EndWrite()
}

// cpuWait returns how long the process has waited for the CPU since the last write began.
func (w *writeWatch) cpuWait() time.Duration {
	before := time.Duration(w.cpuWaitBefore.Load())
	return w.latency.CPUWait.Total() - before
}

// elapsed returns how long the current write has been running, or 0 if there is none.
func (w *writeWatch) elapsed() time.Duration {
	began := w.writeBegan.Load()
	if began == 0 {
		return 0
	}
	return time.Since(w.createdAt) - time.Duration(began-1)
}

func (w *writeWatch) err() error {
	if p := w.failure.Load(); p != nil {
		return *p
	}
	return nil
}

// Stalled reports whether the current write is overdue or the log has failed. While Raft is blocked on the write, it
// cannot notice that another node leads.
func (l *Log) Stalled() bool {
	return l.writeWatch.elapsed() >= l.writeWatch.stallAfter || l.writeWatch.err() != nil
}

// WriteElapsed returns how long the current write has been running, or 0 if there is none.
func (l *Log) WriteElapsed() time.Duration { return l.writeWatch.elapsed() }

// DiskElapsed is WriteElapsed without the time that the process has waited for the CPU.
func (l *Log) DiskElapsed() time.Duration {
	return max(l.writeWatch.elapsed()-l.writeWatch.cpuWait(), 0)
}

// WaitsForCPU reports whether the running write, or else the last one, has spent most of its time waiting for the CPU.
func (l *Log) WaitsForCPU() bool {
	if elapsed := l.writeWatch.elapsed(); elapsed > 0 {
		return l.writeWatch.cpuWait() > elapsed/2
	}
	return l.writeWatch.lastWasStarved.Load()
}

// LastCPUWait returns how long the last completed write has waited for the CPU.
func (l *Log) LastCPUWait() time.Duration { return time.Duration(l.writeWatch.lastCPUWait.Load()) }

// LongestWrite returns how long the longest recent write to the logs of this node took, or has taken so far.
func (l *Log) LongestWrite() time.Duration {
	return l.writeWatch.latency.Summary(l.writeWatch.elapsed()).Longest
}

// LatestWrite returns how long the last write to the logs of this node took, or the running one if that is longer.
func (l *Log) LatestWrite() time.Duration {
	return max(l.writeWatch.latency.Summary(0 /* running */).LastDuration, l.writeWatch.elapsed())
}

// Hung reports whether the log has failed, or the running write has taken so long that it may never end.
func (l *Log) Hung() bool {
	hungAfter := time.Duration(hungStallFactor) * l.writeWatch.stallAfter
	return l.writeWatch.elapsed() >= hungAfter || l.writeWatch.err() != nil
}

// Err returns why the log has failed, or nil.
func (l *Log) Err() error { return l.writeWatch.err() }

// writeUnlessFailed runs a write to disk, unless one has failed before. What is on disk after a failed
// write is not known, and a later success would hide it.
func (l *Log) writeUnlessFailed(do func() error) error {
	if err := l.writeWatch.err(); err != nil {
		return fmt.Errorf("%w: %w", ErrFailed, err)
	}
	if l.closed.Load() {
		return ErrClosed
	}
	err := recoverPanic(do)
	if err != nil {
		err = fmt.Errorf("write %s: %w", l.path, err)
		l.fail(err)
	}
	return err
}

// writeTimed is writeUnlessFailed with stall detection, for Raft's main goroutine. Deletions run on another goroutine and
// are not timed, but a hung deletion blocks the next append, which is.
func (l *Log) writeTimed(do func() error) error {
	l.writeWatch.begin()
	defer l.writeWatch.end()
	return l.writeUnlessFailed(do)
}

// fail makes every later write fail.
func (l *Log) fail(err error) {
	if !l.writeWatch.failure.CompareAndSwap(nil, &err) {
		return
	}
	l.metrics.failed.Set(1)
	l.logger.Error("raft log has failed", "error", err)
	if l.onFailure != nil {
		l.onFailure(err)
	}
}

// recoverPanic turns a panic into an error, because bbolt panics when it finds corruption.
func recoverPanic(do func() error) (err error) {
	defer func() {
		if r := recover(); r != nil {
			err = fmt.Errorf("panic: %v", r)
		}
	}()
	return do()
}
