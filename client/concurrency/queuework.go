package concurrency

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/kvd-io/kvd/client"
)

// DefaultGrace is the default for Grace.
const DefaultGrace = 20 * time.Second

// ErrTimeLimit is the cause with which the context of a handler ends at the Timeout.
var ErrTimeLimit = errors.New("the job exceeded its time limit")

// WorkOption is an option for Queue.Work.
type WorkOption func(*workOptions)

type workOptions struct {
	concurrency int
	timeout     time.Duration
	grace       time.Duration
	onError     func(Message, error)
}

// Concurrency sets how many handlers run at a time. The default is 1, which runs the jobs in the order of their delivery.
func Concurrency(n int) WorkOption { return func(o *workOptions) { o.concurrency = n } }

// Timeout limits how long a handler may run. Its context then ends with the cause ErrTimeLimit, and the job fails. By default, and
// with 0, there is no limit.
func Timeout(d time.Duration) WorkOption { return func(o *workOptions) { o.timeout = d } }

// Grace sets how long running handlers have to finish after the context of Work has ended. Default: DefaultGrace.
func Grace(d time.Duration) WorkOption { return func(o *workOptions) { o.grace = d } }

// OnError sets the function that is called when a job fails or is lost. For a failed request, which the worker retries, it gets the
// zero Message. It may be called concurrently. By default, errors are logged with slog.Default.
func OnError(report func(Message, error)) WorkOption {
	return func(o *workOptions) { o.onError = report }
}

// Work runs handle for each job of the queue until ctx ends. It takes only as many jobs as it has free handlers, keeps them hidden while
// they run, and batches its requests. The result of handle decides what becomes of a job:
//
//   - nil acknowledges it.
//   - Snooze postpones it without using up an attempt, and GiveUp makes it a dead letter.
//   - Any other error, or a panic, fails the attempt; see Backoff and MaxAttempts.
//
// With the queue option DeadLetters, the jobs are the dead letters of the queue.
//
// handle may also settle the job itself, as with AckTx, if it uses the context that it was given.
//
// That context has the values of ctx. It ends when the handler is aborted: at the Timeout, if the job was canceled or could not be renewed,
// or at the end of the Grace. An aborted handler can no longer settle its job, and counts toward the Concurrency until it returns.
// If the job has a name, no other run of that name starts before the handler has returned, or has had a visibility timeout to do so.
//
// When ctx ends, Work takes no more jobs, and releases those that fail from then on. After the Grace, it releases the rest, and returns nil
// without waiting for their handlers, apart from 3 s for named jobs' handlers. If the queue comes from a session, Session.Close has the
// same effect without a grace, and Work then returns ErrSessionClosed.
//
// Work outlasts outages. It stops in the same way, and returns the error, only if a retry cannot help, as after client.ErrInvalid,
// client.ErrDenied, client.ErrUnauthenticated and client.ErrClosed. That includes a handler that fails with ErrSessionLost, with
// client.ErrFenced if a lock in the scope of ctx is gone, or with any error once the session of the queue is lost. Its job keeps its attempt.
func (q *Queue) Work(ctx context.Context, handle func(context.Context, Message) error, opts ...WorkOption) error {
	o := workOptions{concurrency: 1, grace: DefaultGrace}
	for _, opt := range opts {
		opt(&o)
	}
	if o.onError == nil {
		o.onError = q.logError
	}
	if err := q.checkWork(&o); err != nil {
		return err
	}

	if session := q.lifetime.session; session != nil {
		if !session.calls.enter() {
			return fmt.Errorf("queue %q: %w", q.name, ErrSessionClosed)
		}
		defer session.calls.leave()
	}
	return newWorker(q, handle, o).run(ctx)
}

func (q *Queue) checkWork(o *workOptions) error {
	switch {
	case o.concurrency < 1:
		return fmt.Errorf("queue %q: %w: Concurrency is %d, must be at least 1", q.name, client.ErrInvalid, o.concurrency)
	case o.timeout < 0:
		return fmt.Errorf("queue %q: %w: Timeout is %v, must be positive, or 0 for no limit", q.name, client.ErrInvalid, o.timeout)
	case o.grace < 0:
		return fmt.Errorf("queue %q: %w: Grace is %v, must not be negative", q.name, client.ErrInvalid, o.grace)
	}
	return q.check()
}

// logError is the default for OnError.
func (q *Queue) logError(m Message, err error) {
	if m.ID == "" {
		slog.Warn("kvd worker: request failed", "queue", q.name, "error", err)
		return
	}
	job := m.Name
	if job == "" {
		job = m.PushID()
	}
	slog.Warn("kvd worker: job failed", "queue", m.Queue, "job", job, "attempt", m.Attempts, "error", describe(err))
}
