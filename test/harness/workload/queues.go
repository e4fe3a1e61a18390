package workload

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/harness/history"
)

// Queues has clients push messages and take them. They acknowledge some messages, return some, and forget the rest.
// Some clients are slow, and renew their message. A message that fails too often becomes a dead letter, which is put
// back or deleted. The queue has to keep these promises:
//
//   - No message is lost.
//   - An acknowledged or deleted message is not delivered again.
//   - Other messages are delivered again only after they were returned or their visibility timeout has ended. A renewal
//     starts this timeout again.
//   - If a message is waiting, a client that pops gets one.
//   - A message that has waited for a second is delivered before those that were pushed later.
type Queues struct {
	Recorder    *history.Recorder
	Visibility  time.Duration
	Pause       time.Duration // maximum pause between two calls of a client
	CallTimeout time.Duration

	mu              sync.Mutex // guards the fields below
	err             error      // the first broken promise
	messages        map[string]*message
	pushedCount     int
	lastState       queueState
	failedPops      []time.Duration // when they ended; see blameFailedPop
	redelivered     int             // deliveries that were not the first
	renewedCount    int
	deadLetterCount int // dead letters that were put back or deleted
}

// message is what the clients know about a message. Times use the recorder's clock.
type message struct {
	pushBegan, pushEnded time.Duration // pushEnded is 0 if the push may have failed
	deliveries           []callTimes   // calls that have delivered or renewed the message
	mayBeReturned        bool          // the message may have been returned, so it can be delivered at any time
	ackedAt              time.Duration // when a client got the confirmation of an acknowledgement; 0: none has
}

type callTimes struct{ began, ended time.Duration }

// queueState is what clients have seen of the queue so far.
type queueState struct {
	takenUpTo time.Duration // no message that was pushed before may still wait
	emptyAt   time.Duration // start of the last call that found the queue empty
}

// reorderWindow is how long after a push a later message may still be delivered first.
const reorderWindow = time.Second

const (
	queuesWorkName = "queues"
	// maxAttempts is how often a message is delivered before it becomes a dead letter.
	maxAttempts = 3
)

func (w *Queues) openQueue(cl *client.Client) *concurrency.Queue {
	return concurrency.NewQueue(cl, "queue", concurrency.Visibility(w.Visibility), concurrency.MaxAttempts(maxAttempts))
}

// Run is the work of one client until ctx ends.
func (w *Queues) Run(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
	q := w.openQueue(cl)
	var pops repeatLimiter
	for pauseRandomly(ctx, rng, w.Pause) {
		if pops.limitRepeats(rng.IntN(4) > 0) {
			w.Recorder.RecordCall(queuesWorkName, number, history.CallPop, w.pop(ctx, q, rng))
		} else {
			w.Recorder.RecordCall(queuesWorkName, number, history.CallPush, w.push(ctx, q))
		}
	}
}

func (w *Queues) push(ctx context.Context, q *concurrency.Queue) error {
	m := &message{pushBegan: w.Recorder.Elapsed()}
	w.mu.Lock()
	if w.messages == nil {
		w.messages = make(map[string]*message)
	}
	w.pushedCount++
	value := fmt.Sprint(w.pushedCount)
	w.messages[value] = m
	w.mu.Unlock()
	ctx, cancel := context.WithTimeout(ctx, w.CallTimeout)
	defer cancel()
	err := q.Push(ctx, []byte(value))
	w.mu.Lock()
	defer w.mu.Unlock()
	if err == nil {
		m.pushEnded = w.Recorder.Elapsed()
	}
	return err
}

// pop takes a message, and acknowledges, returns or forgets it. Sometimes it processes dead letters instead.
func (w *Queues) pop(ctx context.Context, q *concurrency.Queue, rng *rand.Rand) error {
	runCtx := ctx
	ctx, cancel := context.WithTimeout(ctx, w.CallTimeout)
	defer cancel()
	if rng.IntN(8) == 0 {
		return w.processDead(ctx, q, func() bool { return rng.IntN(2) == 0 })
	}

	w.mu.Lock()
	before := w.lastState
	w.mu.Unlock()
	call := callTimes{began: w.Recorder.Elapsed()}
	got, err := q.TryPop(ctx)
	call.ended = w.Recorder.Elapsed()
	if errors.Is(err, concurrency.ErrQueueEmpty) {
		w.mu.Lock()
		w.lastState.emptyAt = max(w.lastState.emptyAt, call.began)
		w.mu.Unlock()
	} else if err != nil {
		w.mu.Lock()
		w.failedPops = append(w.failedPops, call.ended)
		w.mu.Unlock()
	}
	if err != nil {
		return err
	}

	m := w.checkDelivery(got, call, before)
	switch {
	case m == nil:
	case rng.IntN(16) == 0:
		w.workSlowly(runCtx, q, rng, got, m, call)
	case rng.IntN(4) > 0:
		_ = w.acknowledge(ctx, q, got, m, call) // if this fails, the visibility timeout ends
	case rng.IntN(2) == 0:
		w.mu.Lock()
		m.mayBeReturned = true
		w.mu.Unlock()
		_ = q.Nack(ctx, got.ID) // if this fails, the visibility timeout ends
	}
	return nil
}

// checkDelivery checks that this call could deliver the message. `before` is what was known about the queue when the
// call began.
func (w *Queues) checkDelivery(got concurrency.Message, call callTimes, before queueState) *message {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.checkDeliveryLocked(got, call, before)
}

// checkDeliveryLocked is checkDelivery for callers that hold mu.
func (w *Queues) checkDeliveryLocked(got concurrency.Message, call callTimes, before queueState) *message {
	value := string(got.Value)
	m := w.messages[value]
	if m == nil {
		w.failf("message %s was delivered, but never pushed", value)
		return nil
	}

	if m.ackedAt != 0 && call.began > m.ackedAt {
		w.failf("message %s was delivered at %v, but had been acknowledged by %v", value, call.began, m.ackedAt)
	}
	for _, other := range m.deliveries {
		if apart := max(call.ended-other.began, other.ended-call.began); apart < w.Visibility && !m.mayBeReturned {
			w.failf("message %s was delivered twice within %v: %v and %v", value, apart, other, call)
		}
	}
	passedOver := m.pushEnded != 0 && m.pushEnded < max(before.takenUpTo, before.emptyAt)
	if got.Attempts == 1 && passedOver && !m.mayBeReturned && !w.blameFailedPop(m) { // the message has waited since its push
		if m.pushEnded < before.takenUpTo {
			w.failf("message %s was pushed before %v, but one that was pushed after %v was delivered first", value, m.pushEnded, before.takenUpTo)
		}
		if m.pushEnded < before.emptyAt {
			w.failf("message %s was pushed before %v, but at %v the queue was empty", value, m.pushEnded, before.emptyAt)
		}
	}

	if len(m.deliveries) > 0 {
		w.redelivered++
	}
	m.deliveries = append(m.deliveries, call)
	w.lastState.takenUpTo = max(w.lastState.takenUpTo, min(m.pushBegan, call.began-reorderWindow))
	return m
}

// blameFailedPop reports whether a failed pop may have taken and released a message, which leaves no trace in its attempts. Each
// such pop accounts for one message. Its take can outlast it by the client's timeout. The caller holds mu.
func (w *Queues) blameFailedPop(m *message) bool {
	for i, ended := range w.failedPops {
		if m.pushBegan < ended+max(client.DefaultTimeout, 4*w.CallTimeout) {
			w.failedPops = slices.Delete(w.failedPops, i, i+1)
			return true
		}
	}
	return false
}

// workSlowly renews a message several times, and then acknowledges or forgets it.
func (w *Queues) workSlowly(ctx context.Context, q *concurrency.Queue, rng *rand.Rand, got concurrency.Message, m *message, call callTimes) {
	ctx, cancel := context.WithTimeout(ctx, w.CallTimeout+3*w.Visibility)
	defer cancel()

	for range 1 + rng.IntN(4) {
		if !pauseRandomly(ctx, rng, w.Visibility) {
			return
		}
		renewal := callTimes{began: w.Recorder.Elapsed()}
		err := q.Renew(ctx, got.ID)
		renewal.ended = w.Recorder.Elapsed()

		w.mu.Lock()
		switch {
		case err == nil:
			m.deliveries, call = append(m.deliveries, renewal), renewal
			w.renewedCount++
		case errors.Is(err, concurrency.ErrNotTaken) && renewal.ended-call.began < w.Visibility:
			w.failf("message %s was taken at %v, but could not be renewed at %v", got.Value, call, renewal)
		}
		w.mu.Unlock()
		if err != nil {
			return
		}
	}

	if rng.IntN(4) > 0 {
		_ = w.acknowledge(ctx, q, got, m, call) // if this fails, the visibility timeout ends
	}
}

// processDead puts dead letters back into the queue, or deletes them if drop returns true. Several clients may do this
// at the same time.
func (w *Queues) processDead(ctx context.Context, q *concurrency.Queue, drop func() bool) error {
	call := callTimes{began: w.Recorder.Elapsed()}
	letters, err := q.Dead(ctx, 10)
	call.ended = w.Recorder.Elapsed()
	if err != nil {
		return err
	}

	for _, got := range letters {
		w.mu.Lock()
		m := w.checkDeliveryLocked(got, call, queueState{})
		if m != nil {
			m.mayBeReturned = true
		}
		if got.Attempts != maxAttempts {
			w.failf("message %s is a dead letter after %d deliveries", got.Value, got.Attempts)
		}
		w.mu.Unlock()
		if m == nil {
			continue
		}

		finish, dropped := q.RetryDead, drop()
		if dropped {
			finish = q.DropDead
		}
		n, err := finish(ctx, got.ID)
		if err != nil {
			return err
		}

		w.mu.Lock()
		w.deadLetterCount += n
		if dropped && n > 0 {
			m.ackedAt = w.Recorder.Elapsed()
		}
		w.mu.Unlock()
	}
	return nil
}

// acknowledge acknowledges a message. call is the last call that has delivered or renewed it.
func (w *Queues) acknowledge(ctx context.Context, q *concurrency.Queue, got concurrency.Message, m *message, call callTimes) error {
	err := q.Ack(ctx, got.ID)
	now := w.Recorder.Elapsed()
	w.mu.Lock()
	defer w.mu.Unlock()
	switch {
	case err == nil:
		m.ackedAt = now
	case errors.Is(err, concurrency.ErrNotTaken) && now-call.began < w.Visibility:
		w.failf("message %s was taken at %v, but could not be acknowledged at %v", got.Value, call, now)
	}
	return err
}

// failf records a broken promise, if it is the first one. The caller holds mu.
func (w *Queues) failf(format string, args ...any) {
	if w.err == nil {
		w.err = fmt.Errorf(format, args...)
	}
}

// checkConsumers is how many messages Check takes at a time, because each takes several round trips.
const checkConsumers = 8

// Check takes the remaining messages, and returns the first broken promise of the whole run. Each pushed message must
// have been delivered by then.
func (w *Queues) Check(ctx context.Context, cl *client.Client) error {
	q := w.openQueue(cl)
	for {
		depth, err := q.Depth(ctx)
		if err != nil {
			return err
		}
		if depth == (concurrency.Depth{}) {
			break
		}

		if err := w.processDead(ctx, q, func() bool { return false }); err != nil {
			return err
		}
		if depth.Waiting == 0 { // the remaining messages are taken or dead
			time.Sleep(w.Visibility / 4)
		}

		errs := make([]error, checkConsumers)
		var consumers sync.WaitGroup
		for i := range errs {
			consumers.Go(func() { errs[i] = w.takeWaiting(ctx, q) })
		}
		consumers.Wait()
		if err := errors.Join(errs...); err != nil {
			return fmt.Errorf("take the messages from a queue with %+v: %w", depth, err)
		}
	}

	if err := waitForNoLeases(ctx, cl, 2*w.Visibility); err != nil {
		return err
	}

	w.mu.Lock()
	defer w.mu.Unlock()
	for value, m := range w.messages {
		if m.pushEnded != 0 && len(m.deliveries) == 0 {
			w.failf("message %s was pushed before %v, but never delivered", value, m.pushEnded)
		}
	}
	return w.err
}

// takeWaiting takes and acknowledges messages until none waits.
func (w *Queues) takeWaiting(ctx context.Context, q *concurrency.Queue) error {
	for {
		call := callTimes{began: w.Recorder.Elapsed()}
		got, err := q.TryPop(ctx)
		if errors.Is(err, concurrency.ErrQueueEmpty) && ctx.Err() == nil {
			return nil
		}
		if err != nil {
			return err
		}
		call.ended = w.Recorder.Elapsed()
		m := w.checkDelivery(got, call, queueState{})
		if m == nil {
			return fmt.Errorf("message %s was never pushed", got.Value)
		}
		// After the visibility timeout, the message is delivered again. acknowledge records a rejection before that.
		if err := w.acknowledge(ctx, q, got, m, call); err != nil && !errors.Is(err, concurrency.ErrNotTaken) {
			return err
		}
	}
}

func (w *Queues) String() string {
	w.mu.Lock()
	defer w.mu.Unlock()
	return fmt.Sprintf("%d messages were pushed, %d deliveries were not the first, %d messages were renewed, and %d dead letters were put back or deleted",
		w.pushedCount, w.redelivered, w.renewedCount, w.deadLetterCount)
}
