package queues

import (
	"time"

	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/revision"
)

// This file decides the status of a queue, for the depth and for the metrics. Workers do not register or send heartbeats, so it relies
// only on what every consumer does anyway, and on two sources:
//
//   - The store has the available messages, the timers of the running ones, and the last errors, whose versions count the failures.
//   - The activity (activity.go) says when a delivery last ended, and how. It keeps a worker that is between two jobs from seeming absent,
//     and a few bad jobs among good ones from making the queue seem to fail. Without it, the store decides after arrivalGrace.
//
// A worker for a prefix may be busy with other queues for longer than lateAfter. So a request for its set counts as a delivery of each.

const (
	// lateAfter is how long a message can be available before its queue is behind, and how long a worker can be idle meanwhile.
	lateAfter = time.Minute
	// failingAfter is the number of consecutive failures at which a queue is failing.
	failingAfter = 3
	// failingFor is how long a queue remains failing without a further failure, or a last error that shows a pending retry. It exceeds
	// the default backoff.
	failingFor = 10 * time.Minute
	// lastErrorSample is how many last errors of each priority are read.
	lastErrorSample = 16
)

// Health says whether a queue is late, and why.
type Health struct {
	Status        queue.Status
	NoWorkerSince time.Time     // only with StatusNoWorker
	FailingFor    time.Duration // from the first to the latest failure; only with StatusFailing

	// LastError comes from a job that will be retried. In a failing queue, it can also be the reason of a dead letter.
	LastError queue.Failure
	FailedAt  time.Time // zero if there is no such error
}

// symptoms is what decides the status of a queue.
type symptoms struct {
	prefix       queue.Prefix
	read         queue.Reader // keeps to one revision
	now          time.Time
	paused       bool
	waitingSince time.Time // see queue.Prefix.WaitingSince

	recent         recentDeliveries
	hasJustArrived bool
	hasWaiters     bool
}

// diagnose returns the health of a queue. It sets the symptoms that are in memory.
func (qs *Queues) diagnose(s *symptoms) (h Health, err error) {
	qs.mu.Lock()
	s.recent = qs.activity.of(s.prefix)
	s.hasJustArrived = qs.activity.hasJustArrived(s.prefix, s.now)
	q := qs.byPrefix[s.prefix]
	s.hasWaiters = q != nil && q.waiters.Len() > 0
	s.recent.endedAt = max(s.recent.endedAt, qs.lastSetUse(s.prefix))
	qs.mu.Unlock()

	lastErrors, err := s.sampleLastErrors()
	if err != nil {
		return Health{}, err
	}
	span, isFailing, err := s.failureSpan(lastErrors)
	if err != nil {
		return Health{}, err
	}
	h.LastError, h.FailedAt, err = s.newestError(lastErrors, isFailing)
	if err != nil {
		return Health{}, err
	}
	noWorkerSince, err := s.noWorkerSince()
	if err != nil {
		return Health{}, err
	}

	switch {
	case s.paused:
		h.Status = queue.StatusPaused
	case !noWorkerSince.IsZero():
		h.Status = queue.StatusNoWorker
		h.NoWorkerSince = noWorkerSince
	case isFailing:
		h.Status = queue.StatusFailing
		h.FailingFor = span
	case s.isLate():
		h.Status = queue.StatusBehind
	default:
		h.Status = queue.StatusOK
	}
	return h, nil
}

func (s *symptoms) isLate() bool {
	return !s.waitingSince.IsZero() && s.now.Sub(s.waitingSince) >= lateAfter
}

// noWorkerSince returns since when a message has been available while none was in flight, or the zero time unless that is lateAfter ago.
func (s *symptoms) noWorkerSince() (time.Time, error) {
	since := s.waitingSince
	if ended := revision.Time(s.recent.endedAt); ended.After(since) {
		since = ended
	}
	if !s.isLate() || s.now.Sub(since) < lateAfter || s.hasWaiters || s.hasJustArrived {
		return time.Time{}, nil
	}

	// A worker whose handlers are all busy only renews its timers.
	if inFlight, err := s.prefix.CountInFlight(s.read, 1); inFlight > 0 || err != nil {
		return time.Time{}, err
	}
	return since, nil
}

// isLastError reports whether a key is the last error of a message that is not dead.
func isLastError(p queue.Prefix, key string) bool {
	owner, part, _, ok := queue.Split(key)
	return ok && owner == p && part == queue.Reasons && queue.RevisionOf(key[len(key)-queue.PositionLength:]) == 0
}

// sampleLastErrors returns the first last errors of each priority, without their values. They precede the reasons of its dead letters.
func (s *symptoms) sampleLastErrors() (found []queue.Entry, _ error) {
	p := s.prefix
	for from, to := p.Key(queue.Reasons, "0"), p.Key(queue.Reasons, ":"); from < to; { // a position begins with a digit
		page, more, err := s.read(from, to, lastErrorSample, false /* withValues */)
		if err != nil {
			return nil, err
		}
		for _, e := range page {
			if isLastError(p, e.Key) {
				found = append(found, e)
			}
		}
		if !more {
			break
		}
		priority := page[len(page)-1].Key[len(p)+len(queue.Reasons)]
		from = p.Key(queue.Reasons, string(priority+1))
	}
	return found, nil
}

// failureSpan reports whether the queue is failing, and the time from the first to the latest of its consecutive failures.
func (s *symptoms) failureSpan(lastErrors []queue.Entry) (span time.Duration, isFailing bool, _ error) {
	first, last := s.recent.firstFailure, s.recent.lastFailure
	isFailing = s.recent.failures >= failingAfter
	if isFailing && len(lastErrors) == 0 {
		// The jobs have become dead letters, were deleted, or fail without a record.
		from, to := s.prefix.Range("")
		keys, _, err := s.read(from, to, 1 /* limit */, false /* withValues */)
		if len(keys) == 0 || s.now.Sub(revision.Time(last)) >= failingFor {
			return 0, false, err
		}
	}

	for _, e := range lastErrors {
		if e.Version >= failingAfter && e.CreateRevision > s.recent.succeededAt && !s.hasJustArrived {
			isFailing = true
			if first == 0 || e.CreateRevision < first {
				first = e.CreateRevision
			}
			last = max(last, e.ModRevision)
		}
	}
	return revision.Time(last).Sub(revision.Time(first)), isFailing, nil
}

// newestError returns Health.LastError and its time.
func (s *symptoms) newestError(lastErrors []queue.Entry, isFailing bool) (_ queue.Failure, at time.Time, err error) {
	var newest queue.Entry
	if key := s.recent.lastErrorKey; key != "" && (isFailing || isLastError(s.prefix, key)) {
		newest, err = s.read.Get(key)
		if err != nil {
			return queue.Failure{}, at, err
		}
	}
	for _, e := range lastErrors {
		if e.ModRevision > newest.ModRevision {
			newest = e
		}
	}
	if newest.Key == "" {
		return queue.Failure{}, at, nil
	}

	if newest.Value == nil {
		newest, err = s.read.Get(newest.Key)
	}
	return queue.DecodeFailure(newest.Value), revision.Time(newest.ModRevision), err
}
