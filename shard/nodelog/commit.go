package nodelog

import (
	"errors"
	"fmt"
	"runtime/debug"
	"slices"
	"time"
)

// maxBatchBytes limits the size of a group commit. A single request may exceed it.
const maxBatchBytes = 4 << 20

const (
	// After a commit that took slowCommitTime or longer, the next one waits a little for more requests: the shards that
	// have just committed write again immediately, and would otherwise wait for that commit and for their own.
	slowCommitTime = 20 * time.Millisecond
	// That wait is 1/batchDelayDivisor of the duration of the last commit, but at most maxBatchDelay.
	batchDelayDivisor = 20
	maxBatchDelay     = 20 * time.Millisecond
)

// BatchDelay returns how long a log waits for more requests after a commit that took the given time.
func BatchDelay(took time.Duration) time.Duration {
	if took < slowCommitTime {
		return 0
	}
	return min(took/batchDelayDivisor, maxBatchDelay)
}

// errEntriesMoved fails a move whose entries have been dropped or moved meanwhile.
var errEntriesMoved = errors.New("the entries have moved")

// request is a frame to be written.
type request struct {
	shard     uint32
	kind      kind
	payload   []byte
	closesLog bool // reject all requests after this one
	// For kindMoved: the entries' current location, and the first entry that is needed.
	moves       []entryRun
	firstNeeded uint64

	turn chan struct{} // receives once: when its caller must commit, or when done is set
	done bool          // the request is on disk, or err says why not
	err  error
}

// submit returns when the request is on disk. It implements group commit: requests queue up while a write is in progress.
// One caller commits at a time, for all waiting requests. When it is done it wakes them, and passes the turn to the first
// request that arrived meanwhile.
//
// For example, A finds the log idle and commits alone. B and C arrive during A's sync and wait. A passes the turn to B,
// which writes both requests with one sync, and wakes C with done set. The caller that has the turn is always first in the
// queue, so its own request is always in its batch.
func (l *Log) submit(req *request) error {
	req.turn = make(chan struct{}, 1)
	l.queueMu.Lock()
	l.queue = append(l.queue, req)
	mustWait := l.committing
	l.committing = true
	l.queueMu.Unlock()

	if mustWait {
		<-req.turn
		if req.done {
			return req.err
		}
	}

	// It is this caller's turn to commit.
	time.Sleep(time.Until(l.nextCommitAt))
	batch := l.takeBatch()
	began := time.Now()
	l.commit(batch)
	l.nextCommitAt = time.Now().Add(BatchDelay(time.Since(began)))

	// Pass the turn on, and wake the other requests in the batch.
	l.queueMu.Lock()
	if len(l.queue) > 0 {
		l.queue[0].turn <- struct{}{}
	} else {
		l.committing = false
	}
	l.queueMu.Unlock()

	for _, other := range batch {
		other.done = true
		if other != req {
			other.turn <- struct{}{}
		}
	}
	return req.err
}

// takeBatch dequeues the requests for the next write, up to maxBatchBytes but at least one.
func (l *Log) takeBatch() []*request {
	l.queueMu.Lock()
	defer l.queueMu.Unlock()

	n := 1
	size := len(l.queue[0].payload)
	for n < len(l.queue) && size+len(l.queue[n].payload) <= maxBatchBytes {
		size += len(l.queue[n].payload)
		n++
	}

	batch := l.queue[:n:n]
	l.queue = l.queue[n:]
	if len(l.queue) == 0 {
		l.queue = nil
	}
	return batch
}

// commit writes requests and applies them, and sets their errors.
func (l *Log) commit(batch []*request) {
	err := l.commitOrFail(batch)
	for _, r := range batch {
		if r.err == nil {
			r.err = err
		}
		if r.closesLog {
			l.rejectLaterRequests()
		}
	}
}

// commitOrFail commits a batch, unless the log has failed or is closed. An error fails the log permanently.
func (l *Log) commitOrFail(batch []*request) error {
	if err := l.failure(); err != nil {
		return err
	}
	if err := l.commitOrRecover(batch); err != nil {
		return l.fail(err)
	}
	return nil
}

// rejectLaterRequests makes all later requests fail with ErrClosed.
func (l *Log) rejectLaterRequests() {
	l.queueMu.Lock()
	defer l.queueMu.Unlock()
	if l.err == nil {
		l.err = ErrClosed
	}
}

func (l *Log) failure() error {
	l.queueMu.Lock()
	defer l.queueMu.Unlock()
	return l.err
}

// fail makes all later requests fail, and returns their error (ARCHITECTURE, invariant 9).
func (l *Log) fail(err error) error {
	l.queueMu.Lock()
	defer l.queueMu.Unlock()
	if l.err == nil {
		l.err = fmt.Errorf("%w: %w", ErrFailed, err)
		l.cfg.Logger.Error("node log has failed", "error", err)
	}
	return l.err
}

// commitOrRecover is commitAll, but returns panics as errors, because other callers wait for their turn.
func (l *Log) commitOrRecover(batch []*request) (err error) {
	defer func() {
		if r := recover(); r != nil {
			err = fmt.Errorf("panic: %v\n%s", r, debug.Stack())
		}
	}()
	return l.commitAll(batch)
}

// commitAll writes requests in one write with one sync, and applies them. If it fails, all of
// them have failed.
func (l *Log) commitAll(batch []*request) error {
	size := int64(0)
	for _, r := range batch {
		size += frameSize(len(r.payload))
	}

	seg := l.currentSegment
	hasFrames := seg.lastFrameEnd > seg.firstFrameEnd
	if hasFrames && seg.lastFrameEnd+size > seg.fileBytes {
		if err := l.startSegment(); err != nil {
			return err
		}
		seg = l.currentSegment
	}

	l.buf = l.buf[:0]
	runs := make([]entryRun, len(batch))
	for i, r := range batch {
		if r.kind == kindMoved && !l.movable(r, batch) {
			r.err = errEntriesMoved
			continue
		}
		runs[i] = entryRun{segment: seg, offset: seg.lastFrameEnd + int64(len(l.buf)), size: int64(len(r.payload))}
		l.buf = appendFrame(l.buf, seg.salt, seg.lastFrameEnd, r.shard, r.kind, r.payload)
	}
	if len(l.buf) == 0 {
		return nil
	}

	start := time.Now()
	if err := l.writeAndSync(seg, l.buf); err != nil {
		return err
	}
	l.cfg.Metrics.observeSync(batch, len(l.buf), time.Since(start))
	if cap(l.buf) > 2*maxBatchBytes {
		l.buf = nil
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	l.currentEnd = seg.lastFrameEnd
	for i, r := range batch {
		if runs[i].segment == nil {
			continue // a stale move
		}
		f := frame{shard: r.shard, kind: r.kind, payload: r.payload}
		if err := l.applyFrame(f, runs[i]); err != nil {
			return err
		}
	}
	return nil
}

// movable reports whether the entries of a move are still where they were, and are not dropped in the same write. A move
// is the cleaner's copy of live entries from an old segment. If the shard has replaced these entries since the cleaner
// read them, writing the copy would bring the old ones back.
func (l *Log) movable(r *request, batch []*request) bool {
	for _, other := range batch {
		mayDropEntries := other.kind != kindEntries && other.kind != kindStableValue
		if other != r && other.shard == r.shard && mayDropEntries {
			return false
		}
	}

	c := l.shards[r.shard]
	if c == nil {
		return false
	}
	start := c.find(r.firstNeeded)
	end := start + len(r.moves)
	sameRuns := end <= len(c.runs) && slices.Equal(c.runs[start:end], r.moves)
	return sameRuns && max(c.first, r.moves[0].first) == r.firstNeeded
}
