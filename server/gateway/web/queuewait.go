package web

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client/concurrency"
)

// consumerLines orders the requests that wait for a message. Only the first in each line watches and reads its queue, with
// its own credentials, so the cost of a push does not depend on the number of waiters. The zero value is ready for use.
type consumerLines struct {
	mu       sync.Mutex // guards byPrefix and the lengths of the lines
	byPrefix map[string]*consumerLine
}

// consumerLine is the line of requests that wait on one queue.
type consumerLine struct {
	length int
	turn   chan struct{} // capacity 1: full while a request has its turn
}

// join adds a request to the line of a queue. The request sends to turn to await its turn, and receives to end it.
func (l *consumerLines) join(queue string) (turn chan struct{}, leave func()) {
	prefix := concurrency.QueuePrefix(queue)
	l.mu.Lock()
	defer l.mu.Unlock()

	if l.byPrefix == nil {
		l.byPrefix = make(map[string]*consumerLine)
	}
	line := l.byPrefix[prefix]
	if line == nil {
		line = &consumerLine{turn: make(chan struct{}, 1)}
		l.byPrefix[prefix] = line
	}
	line.length++

	return line.turn, func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		line.length--
		if line.length == 0 {
			delete(l.byPrefix, prefix)
		}
	}
}

// awaitMessage takes the next message of a queue that was empty. It returns ErrQueueEmpty if the wait ends first.
func (c *call) awaitMessage(q concurrency.PriorityQueue, wait time.Duration) (concurrency.Message, error) {
	ctx, endWait, err := c.beginWait(c.waitCtx, wait, queueWaitBytes)
	if err != nil {
		return concurrency.Message{}, err
	}
	defer endWait()

	turn, leave := c.consumers.join(q.Name())
	defer leave()
	select {
	case turn <- struct{}{}:
		defer func() { <-turn }()
	case <-ctx.Done():
		return concurrency.Message{}, concurrency.ErrQueueEmpty
	}

	reservation := c.memory.Watches.For(c.Host)
	reservation.ForceResize(watchBytes) // the request has been admitted
	defer reservation.Release()

	for ctx.Err() == nil {
		msg, err := c.tryPop(q)
		if !errors.Is(err, concurrency.ErrQueueEmpty) {
			return msg, err
		}
		if err := q.Wait(ctx); err != nil && ctx.Err() == nil {
			return msg, err
		}
	}
	return concurrency.Message{}, concurrency.ErrQueueEmpty
}

// tryPop makes one attempt for a waiting request. The end of the wait does not cancel it, because it may have taken a message.
func (c *call) tryPop(q concurrency.PriorityQueue) (concurrency.Message, error) {
	if err := c.recheckLogin(); err != nil {
		return concurrency.Message{}, err
	}

	ctx, cancel := context.WithTimeout(c.request.Context(), c.timeout)
	defer cancel()
	if err := c.AcquireSlot(ctx); err != nil {
		return concurrency.Message{}, err
	}
	defer c.Release()
	return q.TryPop(c.once(ctx))
}
