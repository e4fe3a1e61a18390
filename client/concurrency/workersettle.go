package concurrency

import (
	"context"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
)

// A settle is one transaction, which waits while a prepared transaction locks any of its deliveries. A handler's own ack can stay in
// doubt for as long as another shard is unavailable. So a worker has two lanes: once a handler has tried to settle its job, the job's
// renewals and outcome take the second, and occupy no slot.

// lane has one settle in flight.
type lane struct {
	unsent      []*heldJob // the jobs whose outcome has to be sent
	renewalsDue bool

	isSending        bool
	outcomesInFlight int  // apart from renewals
	hasFailed        bool // the last settle
}

func (l *lane) isBusy() bool      { return l.isSending || len(l.unsent) > 0 }
func (l *lane) hasOutcomes() bool { return l.outcomesInFlight > 0 || len(l.unsent) > 0 }

func (w *worker) laneOf(job *heldJob) *lane {
	if job.mayBeGone.Load() {
		return &w.inDoubt
	}
	return &w.main
}

// isBackedUp reports whether the outcomes of further jobs would only pile up.
func (w *worker) isBackedUp() bool { return w.main.hasFailed || len(w.inDoubt.unsent) >= maxSettled }

// enqueue adds the outcome of a job to the next settle.
func (w *worker) enqueue(job *heldJob) {
	l := w.laneOf(job)
	l.unsent = append(l.unsent, job)
}

// settle sends the outcomes of a lane, and its renewals that are due.
func (w *worker) settle(l *lane) {
	if l.isSending {
		return
	}
	if len(l.unsent) == 0 && !l.renewalsDue {
		l.hasFailed = false
		return
	}

	sentAt := w.queue.shared.now()
	jobs := l.unsent
	outcomes := make([]Outcome, 0, len(jobs))
	for _, job := range jobs {
		outcomes = append(outcomes, job.outcome)
	}
	if l.renewalsDue {
		l.renewalsDue = false
		for job := range w.held {
			if sentAt.Sub(job.renewedAt) >= w.queue.visibility/renewalsPerTTL && !job.gone && w.laneOf(job) == l {
				jobs = append(jobs, job)
				outcomes = append(outcomes, Outcome{ID: job.ID, Action: ActionRenew})
			}
		}
	}
	if len(jobs) == 0 {
		l.hasFailed = false
		return
	}

	l.isSending = true
	l.outcomesInFlight = len(l.unsent)
	l.unsent = nil
	w.request(func(ctx context.Context, q *Queue) func() {
		missing, err := q.settleAlone(ctx, outcomes)
		if err != nil && !isPermanent(err) {
			_ = notify.Pause(ctx, min(retryPause, q.visibility/marginFraction))
		}
		return func() {
			l.isSending = false
			l.outcomesInFlight = 0
			l.hasFailed = err != nil
			if err != nil {
				w.retry(l, jobs, outcomes, err)
			} else {
				w.confirm(jobs, outcomes, missing, sentAt)
			}
		}
	})
}

// retry keeps the outcomes of a failed settle for the next one. Timers stand still during an outage, so even a late ack can succeed.
func (w *worker) retry(l *lane, jobs []*heldJob, outcomes []Outcome, err error) {
	w.requestFailed(err)
	if isPermanent(err) {
		return
	}
	l.renewalsDue = true
	for i, job := range jobs {
		// A job that cannot be requeued, as in a full quota, must not keep the worker from draining the queue. It will expire.
		// Like an ack, a release with Alone and no delay only frees space.
		switch sent := outcomes[i]; {
		case sent.Action == ActionRenew:
			continue
		case sent.Action == ActionAck || !isRejection(err):
		case sent.Alone:
			job.outcome.Delay = 0
		default:
			continue
		}
		job.isResent = true
		w.enqueue(job)
	}
}

// confirm processes the response to a settle.
func (w *worker) confirm(jobs []*heldJob, outcomes []Outcome, missing []string, sentAt time.Time) {
	slices.Sort(missing)
	for i, job := range jobs {
		_, isMissing := slices.BinarySearch(missing, job.ID)
		isLost := isMissing && !job.mayBeGone.Load()
		switch {
		case outcomes[i].Action != ActionRenew:
			if isLost && !job.isResent && !job.isAborted() {
				w.report(job.Message, w.queue.notTaken(job.ID))
			}
		case isMissing:
			job.gone = true
			if isLost || job.isAborted() {
				w.abort(job, w.queue.notTaken(job.ID))
			}
		default:
			job.renewedAt = sentAt
		}
	}
}
