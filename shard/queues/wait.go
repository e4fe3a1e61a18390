package queues

import (
	"container/list"
	"context"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
)

// Consumers wait in a line. The request of the first one counts the messages after each change, and wakes one consumer for each that
// is neither reserved nor meant for a consumer that was woken earlier. That request runs on the leader, so it does this even if its
// consumer is lost.
//
// A woken consumer may never send its take, and hosts lose many consumers together. So wakeups count only for one round. When it is
// over, the remaining messages wake other consumers. If not even the wakeups that began the round were followed by as many takes,
// all consumers are woken, which also removes the lost ones from the line. A message thus waits for at most two rounds.

// roundLength is far above a round trip, and two rounds leave time for a take within the 2 s that the manual promises.
const roundLength = 750 * time.Millisecond

// round counts the takes that are expected from woken consumers. Takes are anonymous, so any take counts.
type round struct {
	expected int
	owed     int // the part of expected that dates from the beginning of the round
	timer    *time.Timer
	over     bool
}

// Waiter is a consumer that waits for a message.
type Waiter struct {
	queue    *Queue
	signal   chan struct{} // capacity 1
	position *list.Element // nil once it is woken; guarded by Queues.mu
}

// Join adds a waiter to the end of the line. The caller calls Check now and after each signal, and finally Leave.
func (q *Queue) Join() *Waiter {
	q.queues.mu.Lock()
	defer q.queues.mu.Unlock()

	w := &Waiter{queue: q, signal: make(chan struct{}, 1)}
	w.position = q.waiters.PushBack(w)
	return w
}

// Signal receives a value when Check must be called again.
func (w *Waiter) Signal() <-chan struct{} { return w.signal }

// Check reports whether the consumer should send a take.
func (w *Waiter) Check(ctx context.Context) (woken bool, err error) {
	woken, first := w.state()
	if first {
		err = w.queue.dispatch(ctx)
		woken, _ = w.state()
	}
	return woken, err
}

func (w *Waiter) state() (woken, first bool) {
	q := w.queue
	q.queues.mu.Lock()
	defer q.queues.mu.Unlock()
	woken = w.position == nil
	return woken, !woken && w.position == q.waiters.Front()
}

// Leave removes the waiter from the line.
func (w *Waiter) Leave() {
	q := w.queue
	q.queues.mu.Lock()
	defer q.queues.mu.Unlock()
	if w.position != nil {
		q.waiters.Remove(w.position)
		q.signalFirst()
	}
}

// HasIdleConsumers reports whether the queue has more consumers than messages.
func (q *Queue) HasIdleConsumers() bool {
	q.queues.mu.Lock()
	defer q.queues.mu.Unlock()
	return q.takeWaits.Load() || (q.unserved && q.waiters.Len() > 0)
}

// dispatch wakes the consumers for which there are messages.
func (q *Queue) dispatch(ctx context.Context) error {
	if err := q.awaitTurn(ctx); err != nil {
		return err
	}
	defer q.endTurn()

	q.queues.mu.Lock()
	reserved := q.reserved
	enough := reserved + q.expected() + q.waiters.Len()
	q.queues.mu.Unlock()
	available, err := q.countAvailable(ctx, enough)
	if err != nil {
		return err
	}

	q.queues.mu.Lock()
	defer q.queues.mu.Unlock()
	if r := q.round; r != nil && r.over {
		q.endRound()
		if r.owed > 0 {
			q.wake(q.waiters.Len())
		}
	}

	woken := q.wake(available - reserved - q.expected())
	q.unserved = available < enough
	switch {
	case q.round != nil:
		q.round.expected += woken
	case woken > 0, len(q.expired.byName)+len(q.next.ready) > 0: // no change is reported if a transaction that locks them aborts
		q.beginRound(woken)
	}
	if len(q.delayed.due) == 0 && !q.delayed.unchecked.isEmpty() {
		q.signalFirst() // to read the next page
	}
	q.signalAtDeadline()
	return nil
}

// The callers of the following methods hold Queues.mu.

// wake wakes up to n consumers, and returns their number.
func (q *Queue) wake(n int) int {
	n = max(min(n, q.waiters.Len()), 0)
	for range n {
		w := q.waiters.Remove(q.waiters.Front()).(*Waiter)
		w.position = nil
		notify.Wake(w.signal)
	}
	if n > 0 {
		q.signalFirst() // the previous one may have had a signal pending
	}
	return n
}

func (q *Queue) signalFirst() {
	if first := q.waiters.Front(); first != nil {
		notify.Wake(first.Value.(*Waiter).signal)
	}
}

func (q *Queue) beginRound(woken int) {
	r := &round{expected: woken, owed: woken}
	r.timer = time.AfterFunc(roundLength, func() {
		q.queues.mu.Lock()
		defer q.queues.mu.Unlock()
		r.over = true
		q.signalFirst()
	})
	q.round = r
}

func (q *Queue) endRound() {
	if q.round != nil {
		q.round.timer.Stop()
		q.round = nil
	}
}

func (q *Queue) expected() int {
	if q.round == nil {
		return 0
	}
	return q.round.expected
}

func (q *Queue) expectFewer(takes int) {
	if takes >= q.expected() {
		q.endRound()
		return
	}
	q.round.expected -= takes
	q.round.owed -= takes
}
