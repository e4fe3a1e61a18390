package etcd

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/backoff"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/internal/notify"
)

// grantTimeout is how long memory stays reserved for a watch to read its update again. The delivery cannot release it while
// it is blocked by a client that does not read.
const grantTimeout = 3 * time.Second

// maxGrantTimeout bounds that time for a watch that has waited repeatedly.
const maxGrantTimeout = 10 * grantTimeout

// memoryWaits queues the watches of a stream that are waiting for memory for their next update. They wait one at a time in
// the background, so that other watches are not blocked. Only the delivery goroutine uses it.
//
// A wait proceeds as follows:
//
//  1. add pauses the watch and queues its request.
//  2. startNext makes it the current wait. Its goroutine reserves the memory and resumes the watch.
//  3. The delivery goroutine claims the reservation with finish. If that takes longer than its timeout, the wait
//     releases the memory and expires, and startNext discards it.
type memoryWaits struct {
	current *memoryWait // nil if no wait is in progress
	queue   []*memoryWait
}

// memoryWait is one watch's request for memory.
type memoryWait struct {
	watch       *watch
	bytes       int
	timeout     time.Duration // see grantTimeout
	cancel      context.CancelFunc
	running     sync.WaitGroup
	reservation memory.Reservation // owned by run until it returns
	expired     atomic.Bool
}

// add pauses a watch until bytes are reserved for it. If an earlier wait was in vain, the watch gets more memory and more time.
// Otherwise the watches of a large revision could take the memory from each other forever.
func (q *memoryWaits) add(w *watch, bytes int) {
	w.waitCount++
	if w.waitCount > 1 {
		bytes = min(2*bytes, w.stream.memory.Responses.Max())
	}

	w.paused.Store(true)
	q.queue = append(q.queue, &memoryWait{
		watch:       w,
		bytes:       bytes,
		timeout:     min(time.Duration(w.waitCount)*grantTimeout, maxGrantTimeout),
		reservation: w.stream.memory.Responses.For(w.stream.host),
	})
}

// remove cancels the wait of a watch, if it has one.
func (q *memoryWaits) remove(w *watch) {
	if q.isCurrent(w) {
		unused := q.finish()
		unused.Release()
	}
	if w.paused.Load() {
		q.queue = slices.DeleteFunc(q.queue, func(m *memoryWait) bool { return m.watch == w })
	}
}

func (q *memoryWaits) isCurrent(w *watch) bool { return q.current != nil && q.current.watch == w }

// finish ends the current wait, and returns its reservation, which may be empty.
func (q *memoryWaits) finish() memory.Reservation {
	m := q.current
	q.current = nil
	m.cancel()
	m.running.Wait()
	return m.reservation
}

// startNext starts the first wait in the queue, unless another one is in progress.
func (q *memoryWaits) startNext(ctx context.Context) {
	if q.current != nil && q.current.expired.Load() {
		q.finish()
	}
	if q.current != nil || len(q.queue) == 0 {
		return
	}

	m := q.queue[0]
	q.current = m
	q.queue = q.queue[1:]
	waitCtx, cancel := context.WithCancel(ctx)
	m.cancel = cancel
	m.running.Go(func() { m.run(waitCtx) })
}

// run reserves the memory and resumes the watch. It releases the memory if the delivery does not claim it in time.
func (m *memoryWait) run(ctx context.Context) {
	// Resize fails immediately if too many requests are waiting.
	for m.reservation.Resize(ctx, m.bytes) != nil {
		if notify.Pause(ctx, backoff.Jitter(reopenBackoff.Max)) != nil {
			return
		}
	}

	m.watch.resume()
	if notify.Pause(ctx, m.timeout) == nil {
		m.reservation.Release()
		m.expired.Store(true)
		m.watch.schedule()
	}
}
