package concurrency

import (
	"context"
	"errors"
	"math"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/notify"
)

// A settle is one transaction, which waits while a prepared transaction locks any of its deliveries. That can stay in doubt for as long as
// another shard is unavailable. So a worker has two lanes. The first sends one batch at a time. In the second, each job has requests of its
// own, and occupies no slot. A job takes it once its handler has tried to settle it, or after its batch has stalled: a worker cannot
// tell which job another client has locked.
//
// Nor can it tell a lock from a slow cluster, in which the second lane would not keep up. So a stalled batch stays in flight until its
// request times out, and its success makes the remaining single requests unnecessary. At most one batch per shard stalls per stallTimeout.

const (
	// stallTimeout is how long a settle occupies the first lane. It exceeds an election.
	stallTimeout = 2 * time.Second
	// maxSingleSettles limits the requests of the second lane, which all jobs take in an outage.
	maxSingleSettles = 16
)

// lane has the settles of some of a worker's jobs.
type lane struct {
	unsent      []*heldJob // the jobs whose outcome has to be sent
	renewalsDue bool

	requests         int  // in flight
	outcomesInFlight int  // apart from renewals
	hasFailed        bool // the last settle
}

func (l *lane) isBusy() bool      { return l.requests > 0 || len(l.unsent) > 0 }
func (l *lane) hasOutcomes() bool { return l.outcomesInFlight > 0 || len(l.unsent) > 0 }

func (w *worker) laneOf(job *heldJob) *lane {
	if job.mayBeGone.Load() || job.hasStalled {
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
	maxRequests, maxJobs := 1, math.MaxInt
	if l == &w.inDoubt {
		maxRequests, maxJobs = maxSingleSettles, 1
	}
	for l.requests < maxRequests {
		renewing := w.takeDueRenewals(l, maxJobs)
		finished := l.unsent[:min(len(l.unsent), maxJobs-len(renewing))]
		if len(finished)+len(renewing) == 0 {
			l.hasFailed = false
			return
		}
		l.unsent = slices.Clone(l.unsent[len(finished):])
		w.sendByShard(l, finished, renewing)
	}
}

// sendByShard starts a settle for each shard of a batch, so that only the jobs of an unavailable shard stall.
func (w *worker) sendByShard(l *lane, finished, renewing []*heldJob) {
	shardOf := func(job *heldJob) uint32 { return w.queue.shardOf(job.Queue) }
	finishedIn, renewingIn := groupBy(finished, shardOf), groupBy(renewing, shardOf)
	for shard, jobs := range finishedIn {
		w.send(l, jobs, renewingIn[shard])
		delete(renewingIn, shard)
	}
	for _, jobs := range renewingIn {
		w.send(l, nil /* finished */, jobs)
	}
}

// takeDueRenewals returns up to limit jobs of a lane that the caller must renew.
func (w *worker) takeDueRenewals(l *lane, limit int) (due []*heldJob) {
	if !l.renewalsDue {
		return nil
	}
	now := w.queue.shared.now()
	for job := range w.held {
		if len(due) == limit {
			return due
		}
		if now.Sub(job.renewedAt) >= w.queue.visibility/renewalsPerTTL && !job.gone && !job.isRenewing && w.laneOf(job) == l {
			job.isRenewing = true
			due = append(due, job)
		}
	}
	l.renewalsDue = false
	return due
}

// send starts one settle.
func (w *worker) send(l *lane, finished, renewing []*heldJob) {
	jobs := slices.Concat(finished, renewing)
	outcomes := make([]Outcome, len(jobs))
	for i, job := range jobs {
		outcomes[i] = Outcome{ID: job.ID, Action: ActionRenew}
		if i < len(finished) {
			outcomes[i] = job.outcome
		}
		outcomes[i].Queue = job.Queue
	}

	sentAt := w.queue.shared.now()
	l.requests++
	l.outcomesInFlight += len(finished)
	isInLane := true // until it ends or stalls; only the loop uses this
	leaveLane := func() {
		isInLane = false
		l.requests--
		l.outcomesInFlight -= len(finished)
		for _, job := range renewing {
			job.isRenewing = false
		}
	}

	w.request(func(ctx context.Context, q *Queue) func() {
		stall := time.AfterFunc(stallTimeout, func() {
			w.post(func() {
				if isInLane && l == &w.main && q.lifetime.err() == nil {
					leaveLane()
					w.resendSingly(finished, jobs)
				}
			})
		})
		results := q.settleEach(ctx, outcomes)
		stall.Stop()
		var err error
		if i := slices.IndexFunc(results, func(d *delivery) bool { return d.state == unsettled && !q.failsOnlyItsQueue(d) }); i >= 0 {
			err = results[i].errorOf(results[i].Action)
		}
		if err != nil && !isPermanent(err) {
			_ = notify.Pause(ctx, min(retryPause, q.visibility/marginFraction))
		}

		return func() {
			hasStalled := !isInLane
			if !hasStalled {
				leaveLane()
				l.hasFailed = err != nil
			}
			if !hasStalled && err != nil {
				w.requestFailed(err)
			}

			for i, job := range jobs {
				switch d := results[i]; {
				case d.state != unsettled:
					w.confirm(job, d, sentAt)
				case hasStalled: // the second lane has it
				case q.failsOnlyItsQueue(d):
					w.giveUp(job, d)
				case !isPermanent(d.err):
					w.retry(l, job, d)
				}
			}
			if hasStalled && err == nil {
				w.withdraw(finished)
			}
		}
	})
}

// resendSingly moves all jobs of a stalled batch to the second lane.
func (w *worker) resendSingly(finished, all []*heldJob) {
	for _, job := range all {
		job.hasStalled = true
	}
	for _, job := range finished {
		job.isResent = true
		w.enqueue(job)
	}
	w.inDoubt.renewalsDue = true
}

// withdraw removes the outcomes that a stalled batch has applied from the second lane. The jobs that it has renewed return to the first.
func (w *worker) withdraw(applied []*heldJob) {
	unsent := w.inDoubt.unsent
	w.inDoubt.unsent = nil
	for _, job := range unsent {
		if !slices.Contains(applied, job) {
			w.enqueue(job)
		}
	}
}

// failsOnlyItsQueue reports whether the queue of a set has rejected an outcome, which must not affect the worker.
func (q *Queue) failsOnlyItsQueue(d *delivery) bool { return q.set != nil && isRejection(d.err) }

// giveUp leaves a job to its visibility timeout. Only a renewal that was not denied is sent again, with the next ones.
func (w *worker) giveUp(job *heldJob, d *delivery) {
	err := d.errorOf(d.Action)
	if d.Action != ActionRenew || !errors.Is(err, client.ErrDenied) {
		w.report(job.Message, err)
		return
	}
	job.gone = true
	w.abort(job, err)
}

// retry keeps the outcome of a failed settle for the next one. Timers stand still during an outage, so even a late ack can succeed.
func (w *worker) retry(l *lane, job *heldJob, d *delivery) {
	l.renewalsDue = true
	// A job that cannot be requeued, as in a full quota, must not keep the worker from draining the queue. It will expire.
	// Like an ack, a release with Alone needs no space.
	if d.Action != ActionRenew && (d.Action == ActionAck || d.Alone || !isRejection(d.err)) {
		job.isResent = true
		w.enqueue(job)
	}
}

// confirm processes the result of a job that was settled, or is gone.
func (w *worker) confirm(job *heldJob, d *delivery, sentAt time.Time) {
	isLost := d.state == gone && !job.mayBeGone.Load()
	switch {
	case d.Action != ActionRenew:
		if isLost && !job.isResent && !job.isAborted() {
			w.report(job.Message, d.queue.notTaken(job.ID))
		}
	case d.state == gone:
		job.gone = true
		if isLost || job.isAborted() {
			w.abort(job, d.queue.notTaken(job.ID))
		}
	case sentAt.After(job.renewedAt): // a stalled batch can be overtaken
		job.renewedAt = sentAt
		job.hasStalled = false
	}
}
