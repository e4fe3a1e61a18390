package concurrency

import (
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"time"
)

// This file runs and aborts the handlers of a worker.
//
// The outcome of a named job lets the next run of that name start. So the job of an aborted handler stays held until the handler has
// returned, for up to a visibility timeout. A shutdown cannot wait that long, and leaves the rest of the wait to the cluster.

var errHandlerExited = errors.New("the handler panicked, or exited its goroutine")

// heldJob is a delivery that a worker has received. Its times come from hostClock.
type heldJob struct {
	Message
	cancel    context.CancelCauseFunc // of its handler
	startedAt time.Time
	renewedAt time.Time // when its visibility timeout began at the earliest
	abortedAt time.Time // zero unless its handler was aborted
	outcome   Outcome   // set once it is decided
	gone      bool      // it is known to be missing, so it needs no further request
	isResent  bool      // a failed settle may have applied its outcome

	isRenewing bool // a renewal is in flight
	hasStalled bool // its last batch has stalled; see workersettle.go
	presence
}

func (job *heldJob) isAborted() bool { return !job.abortedAt.IsZero() }

// start holds a job, and runs its handler in a new goroutine, which calls begun first.
func (w *worker) start(values context.Context, job *heldJob, begun func()) {
	ctx, cancel := context.WithCancelCause(context.WithValue(values, presenceKey{job.ID}, &job.presence))
	job.cancel = cancel
	w.held[job] = struct{}{}
	w.handlers++

	go func() {
		if w.timeout > 0 {
			// Unlike a deadline, this revokes the delivery before the handler can notice.
			exceeded := func() { w.abort(job, fmt.Errorf("%w of %v", ErrTimeLimit, w.timeout)) }
			defer time.AfterFunc(w.timeout, func() { w.post(exceeded) }).Stop()
		}

		err := errHandlerExited
		defer func() {
			if value := recover(); value != nil {
				err = fmt.Errorf("the handler panicked: %v\n%s", value, debug.Stack())
			}
			if ctx.Err() != nil {
				w.source.shared.revoked.Delete(job.ID) // the loop may have exited
			}
			cancel(nil)
			w.post(func() { w.handlerReturned(job, err) })
		}()
		begun()
		err = w.handle(ctx, job.Message)
		if ctx.Err() != nil { // the abort has decided its outcome
			return
		}
		if fault := w.source.consumerFault(ctx, err); fault != nil {
			w.post(func() { w.stop(fmt.Errorf("queue %q: %w", w.source.name, fault)) })
		}
	}()
}

func (w *worker) handlerReturned(job *heldJob, err error) {
	w.handlers--
	if job.isAborted() {
		w.source.shared.revoked.Delete(job.ID)
	} else {
		w.decide(job, err)
	}
	w.finish(job)
}

// decide gives a job the outcome for a handler's result.
func (w *worker) decide(job *heldJob, err error) {
	job.outcome = w.source.outcomeOf(job.Message, err, w.stopping)
	if job.outcome.Action == ActionFail {
		w.report(job.Message, err)
	}
}

func (w *worker) isHeld(job *heldJob) bool {
	_, ok := w.held[job]
	return ok
}

// finish ends the renewals of a job and sends its outcome, unless that has happened before.
func (w *worker) finish(job *heldJob) {
	if w.isHeld(job) && !job.gone && !job.isSettled.Load() {
		w.enqueue(job)
	}
	delete(w.held, job)
}

// abort cancels the handler of a job and gives it the outcome for cause, unless it already has one.
func (w *worker) abort(job *heldJob, cause error) {
	if w.isHeld(job) && !job.isAborted() {
		// In this order: a handler that reacts to its context must already be unable to settle the job.
		w.source.shared.revoked.Store(job.ID, struct{}{})
		job.cancel(cause)
		job.abortedAt = w.queue.shared.now()
		w.decide(job, cause)
	}
	if job.Name == "" || job.gone {
		w.finish(job)
	}
}

func (w *worker) abortAll(cause error) {
	for job := range w.held {
		w.abort(job, cause)
	}
}

// abandonAll releases the jobs of the aborted handlers that outlive a shutdown. They stay in flight for another visibility timeout.
func (w *worker) abandonAll() {
	for job := range w.held {
		job.outcome = Outcome{ID: job.ID, Action: ActionRelease, Alone: true, Delay: w.queue.visibility}
		w.finish(job)
	}
}

// scheduleCheck keeps one timer running while jobs are held. It fires twice within the margin of a visibility timeout.
func (w *worker) scheduleCheck() {
	if w.checkDue == nil && len(w.held) > 0 {
		w.checkDue = time.After(min(w.queue.visibility/marginFraction/2, clockCheckInterval))
	}
}

// checkHeld aborts the jobs that other workers may soon receive, stops waiting for handlers that ignore their abort, and lets the next
// settles look for due renewals.
func (w *worker) checkHeld() {
	w.main.renewalsDue = true
	w.inDoubt.renewalsDue = true
	validFor := w.queue.visibility - w.queue.visibility/marginFraction
	now := w.queue.shared.pollClock()
	for job := range w.held {
		job.gone = job.gone || job.isSettled.Load()
		if now.Sub(job.renewedAt) >= validFor && !job.gone {
			w.abort(job, errors.New("the job could not be renewed within its visibility timeout"))
		}
		if job.isAborted() && now.Sub(job.abortedAt) >= w.queue.visibility {
			w.finish(job)
		}
	}
}
