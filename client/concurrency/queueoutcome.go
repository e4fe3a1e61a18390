package concurrency

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/client"
)

// This file turns the result of a handler into the outcome of its delivery, for Work and Do.

// maxCauses limits how many of the errors that an error wraps are inspected. They may form a cycle.
const maxCauses = 10_000

// Snooze returns an error with which a handler postpones its job by d, without using up an attempt. It may be wrapped. The delay is
// limited to the range of PushDelay.
func Snooze(d time.Duration) error { return snoozeError{min(max(d, 0), client.MaxLeaseTTL)} }

type snoozeError struct{ delay time.Duration }

func (e snoozeError) Error() string { return fmt.Sprint("snoozed for ", e.delay) }

// GiveUp returns an error with which a handler makes its job a dead letter immediately, with err as the reason. It may be wrapped.
func GiveUp(err error) error {
	if err == nil {
		err = errors.New("the handler gave up")
	}
	return giveUpError{err}
}

type giveUpError struct{ cause error }

func (e giveUpError) Error() string { return fmt.Sprint(e.cause) }
func (e giveUpError) Unwrap() error { return e.cause }

// presence is what Work or Do knows about a delivery that its handler may settle itself.
type presence struct {
	// mayBeGone is set once its handler has tried to settle it, so that its absence is no news.
	mayBeGone atomic.Bool
	// isSettled is set once the handler has succeeded in that. Another outcome would cost two transactions and a read.
	isSettled atomic.Bool
}

// presenceKey is the key of a *presence in the context of a handler.
type presenceKey struct{ id string }

// expectGone tells Work or Do whether a handler is about to settle its own delivery, which is then not lost if it is missing.
func expectGone(ctx context.Context, id string, expected bool) {
	if p, ok := ctx.Value(presenceKey{id}).(*presence); ok {
		p.mayBeGone.Store(expected)
	}
}

// confirmGone tells Work or Do that a handler has ended its own delivery.
func confirmGone(ctx context.Context, id string) {
	if p, ok := ctx.Value(presenceKey{id}).(*presence); ok {
		p.isSettled.Store(true)
	}
}

// outcomeOf returns the outcome of a delivery whose handler has returned err. A failure during a shutdown is not the job's fault, so
// it becomes a release.
func (q *Queue) outcomeOf(m Message, err error, stopping bool) Outcome {
	if err == nil {
		return Outcome{ID: m.ID, Action: ActionAck, deliveredName: m.Name}
	}

	maxAttempts := 0                 // that of the queue
	for cause := range causes(err) { // errors.As would not return from a cycle
		if snooze, ok := cause.(snoozeError); ok { //nolint:errorlint // see above
			return Outcome{ID: m.ID, Action: ActionRelease, Delay: snooze.delay}
		}
		if _, ok := cause.(giveUpError); ok { //nolint:errorlint // see above
			maxAttempts = 1
			break
		}
	}
	if stopping {
		return releaseOf(m)
	}
	return Outcome{ID: m.ID, Action: ActionFail, Delay: q.backoffAfter(m.Attempts), Reason: describe(err), MaxAttempts: maxAttempts}
}

// consumerFault returns the cause of a handler's error if every job would fail in the same way: a session is lost, or a lock around the
// consumer is gone. Otherwise it returns nil.
func (q *Queue) consumerFault(ctx context.Context, handlerErr error) error {
	isFenced, isVerdict := false, false
	for cause := range causes(handlerErr) { // errors.Is would not return from a cycle
		if cause == ErrSessionLost { //nolint:errorlint // see above
			return handlerErr
		}
		isFenced = isFenced || cause == client.ErrFenced //nolint:errorlint // see above
		switch cause.(type) {                            //nolint:errorlint // see above
		case snoozeError, giveUpError:
			isVerdict = true
		}
	}

	// The error need not show the loss. For example, a put with the session's lease only finds that missing.
	if lost := q.lifetime.err(); handlerErr != nil && !isVerdict && errors.Is(lost, ErrSessionLost) {
		return fmt.Errorf("%w, and a handler has failed: %s", lost, describe(handlerErr))
	}
	if !isFenced || client.LockScopeOf(ctx) == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanUpTimeout)
	defer cancel()
	return q.client.Internal().ScopeLoss(ctx)
}

// describe returns the text of an error, followed by that of each cause that it omits, within MaxReasonSize.
func describe(err error) string {
	var text string
	for cause := range causes(err) {
		switch part := fmt.Sprint(cause); { // unlike a call of Error, this survives a nil pointer
		case text == "":
			text = part
		case !strings.Contains(text, part):
			text += ": " + part
		}
		if len(text) >= MaxReasonSize {
			break
		}
	}
	return storedReason(text)
}

// causes returns err and the errors that it wraps, depth first.
func causes(err error) iter.Seq[error] {
	return func(yield func(error) bool) {
		stack := []error{err}
		for visited := 1; len(stack) > 0; {
			next := stack[len(stack)-1]
			stack = stack[:len(stack)-1]
			if next == nil {
				continue
			}
			if !yield(next) {
				return
			}

			wrapped := unwrap(next)
			wrapped = wrapped[:min(len(wrapped), maxCauses-visited)]
			visited += len(wrapped)
			for _, cause := range slices.Backward(wrapped) {
				stack = append(stack, cause)
			}
		}
	}
}

// unwrap returns the errors that err wraps directly.
func unwrap(err error) []error {
	defer func() { _ = recover() }() // err may be a nil pointer, which wraps nothing
	if group, ok := err.(interface{ Unwrap() []error }); ok {
		return group.Unwrap()
	}
	return []error{errors.Unwrap(err)}
}
