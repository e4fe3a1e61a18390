package concurrency

import (
	"context"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/revision"
)

// JobInfo describes the job that has a name. If State is JobNone, all other fields are zero.
type JobInfo struct {
	State    JobState
	PushID   string // empty for a next job that has not joined the queue yet
	Value    []byte
	Attempts int // deliveries so far
	Priority int
	Since    time.Time // when it was last pushed, taken or given back
	Due      time.Time // when its delay ends; zero unless it is delayed
	Worker   string    // that has taken it, if that is known
	Reason   string    // why its last attempt has failed
	FailedBy string    // the worker of that attempt, if that is known
	Next     *NextJob  // only for a taken job; see PutJob

	// ModRevision changes whenever the job or its next job does, and perhaps with a renewal. See JobCompare.WithModRevision.
	ModRevision uint64
}

// NextJob is the job that follows a taken one.
type NextJob struct {
	Value    []byte
	Priority int
	Due      time.Time // zero if it has no delay
}

// GetJob returns the job that has a name, as of one point in time. It returns the same errors as PushJob.
func (q *Queue) GetJob(ctx context.Context, name string) (info JobInfo, err error) {
	if err := q.JobStateOp(name).check(); err != nil {
		return info, err
	}
	_, err = q.client.Transact(ctx, func(tx *client.Tx) (err error) {
		info, err = q.readJob(txStore{tx}, name)
		return err
	})
	if err != nil {
		return JobInfo{}, err
	}
	return info, nil
}

// GetJobTx is GetJob in a transaction, which runs again if the job changes before the commit. It fails with client.ErrInvalid if the
// transaction has pushed, replaced or put that job, whose times only the commit decides.
func (q *Queue) GetJobTx(tx *client.Tx, name string) (JobInfo, error) {
	if err := q.JobStateOp(name).check(); err != nil {
		return JobInfo{}, tx.Reject(err)
	}
	info, err := q.readJob(txStore{tx}, name)
	if err != nil {
		return JobInfo{}, tx.Reject(err)
	}
	return info, nil
}

// modRevision returns JobInfo.ModRevision for a result of findJob. Unlike a push ID, it also identifies a next job.
func (job foundJob) modRevision(location queue.Entry) uint64 {
	if job.state == JobNone {
		return 0
	}
	return max(location.ModRevision, job.next.ModRevision)
}

// isOwnWrite reports whether a transaction has got an entry from its buffered writes.
func isOwnWrite(e queue.Entry) bool { return e.Key != "" && e.ModRevision == 0 }

func (q *Queue) readJob(s txStore, name string) (JobInfo, error) {
	location, err := s.get(q.prefix.LocationKey(name))
	if err != nil {
		return JobInfo{}, err
	}
	job, err := q.findJob(s, name, location)
	info := JobInfo{State: job.state, PushID: q.pushIDOf(job, location), ModRevision: job.modRevision(location)}
	if job.state == JobNone || err != nil {
		return info, err
	}
	if isOwnWrite(location) || isOwnWrite(job.next) {
		return info, fmt.Errorf("queue %q: %w: the transaction has changed the job %.64q: get it before that", q.name, client.ErrInvalid, name)
	}

	next, err := q.readNext(s, name, job, location)
	if err != nil {
		return info, err
	}
	if next != nil && job.state == JobPending {
		since := revision.Time(job.next.ModRevision)
		return JobInfo{State: JobPending, Value: next.Value, Priority: next.Priority, Due: next.Due, Since: since, ModRevision: info.ModRevision}, nil
	}
	if job.message.Key == "" { // the record of the next job is invalid
		return info, nil
	}
	info.Next = next

	stored, err := s.get(job.message.Key)
	if stored.Key == "" {
		return info, err
	}
	m, _ := q.prefix.Parse(stored)
	info.Value = m.Payload
	info.Attempts = m.Attempts
	info.Priority = queue.PriorityOf(queue.PositionOf(job.message.ID))
	info.Since = revision.Time(m.ModRevision)
	info.Due = m.Due()

	_, state, _ := queue.StateOf(stored.Key)
	_, reason, timer := q.detailKeys(job.message.ID, state)
	if reason != "" {
		record, err := s.get(reason)
		if err != nil {
			return info, err
		}
		failure := queue.DecodeFailure(record.Value)
		info.Reason = failure.Reason
		info.FailedBy = failure.Worker
	}
	if timer == "" {
		return info, nil
	}
	record, err := s.get(timer)
	info.Worker = string(record.Value)
	return info, err
}

// readNext returns nil unless a name has a next job that the leader will promote.
func (q *Queue) readNext(s txStore, name string, job foundJob, location queue.Entry) (*NextJob, error) {
	next, ok := queue.DecodeNext(job.next.Value)
	isOvertaken := job.message.Key != "" && next.After != q.pushIDOf(job, location)
	if !ok || isOvertaken {
		return nil, nil
	}
	_, key := q.prefix.NextKeys(name)
	stored, err := s.get(key)
	_, value, _ := queue.Decode(stored.Value)
	return &NextJob{Value: value, Priority: next.Priority, Due: next.DueAt(job.next.ModRevision)}, err
}
