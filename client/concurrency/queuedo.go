package concurrency

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/notify"
)

// Do runs fn to process a message that was just delivered, and keeps the message hidden for as long as fn runs. It
// calls Ack if fn succeeds, and otherwise Fail with a delay (see Backoff) and fn's error. fn may use AckTx, and return
// Snooze or GiveUp. It is for a consumer with its own loop; others use Work.
//
// The context of fn is canceled if the message cannot be renewed. A failure uses up no attempt if ctx was canceled, which a deadline
// does not do, or if it is the consumer's fault, as described for Work.
//
// If the queue comes from a session, the context also ends with that, and a failure then uses up no attempt either. Session.Close waits
// for fn and for the acknowledgment. If the session has already ended, fn does not run, and Do calls Release.
//
// Do joins the errors of fn and Ack. ErrNotTaken means that another consumer has received the message.
func (q *Queue) Do(ctx context.Context, m Message, fn func(ctx context.Context) error) (err error) {
	fnCtx, endFunction, err := q.lifetime.beginFunction(ctx)
	if err != nil {
		cleanupCtx, done := context.WithTimeout(context.WithoutCancel(ctx), cleanUpTimeout)
		defer done()
		_ = q.settleOne(cleanupCtx, releaseOf(m)) // if this fails, the message returns after its visibility timeout
		return fmt.Errorf("queue %q: %w", q.name, err)
	}
	defer endFunction()

	// Once fn has tried to settle the message, its absence is expected.
	var own presence
	isFailure := func(err error) bool { return !own.mayBeGone.Load() || !errors.Is(err, ErrNotTaken) }
	fnCtx, cancelFn := context.WithCancelCause(context.WithValue(fnCtx, presenceKey{m.ID}, &own))
	defer cancelFn(nil)

	// In a cluster that has replaced this one, the ID can belong to another delivery.
	var isReplaced atomic.Bool
	defer q.client.Internal().OnReplaced(func() {
		isReplaced.Store(true)
		cancelFn(client.ErrClusterReplaced)
	})()

	// The message has to stay hidden until fn returns, which may be long after its context has ended.
	renewCtx, stopRenewing := context.WithCancel(context.WithoutCancel(ctx))
	var renewing sync.WaitGroup
	renewing.Go(func() {
		if err := q.keepHidden(renewCtx, m.ID); isFailure(err) {
			cancelFn(err)
		}
	})

	// Requeue the message unless fn succeeds. This also covers a panic in fn, and runtime.Goexit.
	result := errHandlerExited
	defer func() {
		fault := q.consumerFault(ctx, result)
		stopRenewing()
		renewing.Wait()
		if isReplaced.Load() {
			err = errors.Join(err, fmt.Errorf("queue %q: %w", q.name, client.ErrClusterReplaced))
			return
		}
		if own.isSettled.Load() {
			return
		}
		cleanupCtx, done := context.WithTimeout(context.WithoutCancel(ctx), cleanUpTimeout)
		defer done()
		stopping := fault != nil || errors.Is(ctx.Err(), context.Canceled) || q.lifetime.err() != nil
		if endErr := q.settleOne(cleanupCtx, q.outcomeOf(m, result, stopping)); isFailure(endErr) {
			err = errors.Join(err, endErr)
		}
	}()

	result = fn(fnCtx)
	return result
}

// keepHidden renews a message until ctx ends, or until others may have taken it. It returns the reason.
func (q *Queue) keepHidden(ctx context.Context, id string) error {
	validFor := q.visibility - q.visibility/marginFraction
	deadline := q.shared.now().Add(validFor)
	pause := q.visibility / renewalsPerTTL
	for {
		if notify.Pause(ctx, pause) != nil {
			return context.Cause(ctx)
		}

		requestedAt := q.shared.now()
		renewCtx, cancel := context.WithTimeout(ctx, deadline.Sub(requestedAt))
		err := q.Renew(renewCtx, id)
		cancel()

		switch {
		case err == nil:
			deadline = requestedAt.Add(validFor)
			pause = q.visibility / renewalsPerTTL
		case errors.Is(err, ErrNotTaken) || q.shared.pollExpired(deadline):
			return err
		default:
			pause = min(retryPause, q.visibility/marginFraction)
		}
	}
}
