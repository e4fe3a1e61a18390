package queues

import (
	"context"
	"slices"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/limits"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/revision"
)

// delayedBuckets tells where delayed messages may be due. They are stored in the order of their due times, so two ranges describe
// a backlog of any size. Each shrinks from its start as it is read.
type delayedBuckets struct {
	// elapsed spans the timers that were seen to run out. See hasElapsed.
	elapsed keyRange
	// unchecked spans the timers that may be gone for an unknown reason: they ran out under another leader, or a restore lost them.
	unchecked keyRange

	due          []string // the first batch of buckets without a running timer, sorted
	lastRevision uint64   // in the position of the last message that was enqueued

	// See deadlines.go.
	pages   []deadlinePage
	overdue []string // the first batch of buckets whose deadlines have passed, sorted
}

// hasDue reports whether a take would find delayed messages to enqueue.
func (d *delayedBuckets) hasDue() bool { return len(d.due)+len(d.overdue) > 0 }

// keyRange is the range [from, to). The zero value is empty.
type keyRange struct{ from, to string }

func (r *keyRange) isEmpty() bool { return r.from >= r.to }

func (r *keyRange) contains(key string) bool { return r.from <= key && key < r.to }

// cover extends the range to include another one.
func (r *keyRange) cover(other keyRange) {
	switch {
	case r.isEmpty():
		*r = other
	case !other.isEmpty():
		*r = keyRange{min(r.from, other.from), max(r.to, other.to)}
	}
}

// keysOf returns the range of a bucket's messages.
func (q *Queue) keysOf(bucket string) keyRange {
	from, to := q.prefix.Range(queue.Taken + bucket + "/")
	return keyRange{from, to}
}

// firstRange returns the range to read next, which is empty only if both are.
func (d *delayedBuckets) firstRange() *keyRange {
	if d.elapsed.isEmpty() || (!d.unchecked.isEmpty() && d.unchecked.from < d.elapsed.from) {
		return &d.unchecked
	}
	return &d.elapsed
}

// findDue finds the next batch of due messages. Of the unchecked ones whose due time is in the future, it reads only one page per
// call, so that a new leader does not delay its first pop by reading them all.
func (q *Queue) findDue(ctx context.Context) error {
	d := &q.delayed
	for r := d.firstRange(); len(d.due) == 0 && !r.isEmpty(); r = d.firstRange() {
		found, next, err := q.prefix.EndedMessages(q.queues.reader(ctx), r.from, r.to)
		if err != nil {
			return err
		}
		if len(found) > 0 {
			next = found[0].Key // they stay in the range until they are gone
		}
		r.from = next
		for i := range found {
			d.due = append(d.due, found[i].Bucket())
		}

		present := q.prefix.Key(queue.Taken, queue.DelayedUntil(revision.Time(q.queues.now())))
		if d.elapsed.isEmpty() && d.unchecked.from > present {
			break
		}
	}
	return nil
}

// enqueueDue moves the batches of due messages to the end of the queue, so that they overtake neither higher priorities nor messages
// that have not failed. If a compare fails, because a client was first, findDue finds the remaining ones again.
func (q *Queue) enqueueDue(ctx context.Context, commit committer) error {
	overdue, due := q.delayed.overdue, q.delayed.due
	q.delayed.overdue = nil
	q.delayed.due = nil
	if err := q.enqueue(ctx, commit, overdue); err != nil {
		return err
	}
	return q.enqueue(ctx, commit, due)
}

func (q *Queue) enqueue(ctx context.Context, commit committer, buckets []string) error {
	due, err := q.prefix.InBuckets(q.queues.reader(ctx), buckets)
	if len(due) == 0 || err != nil {
		return err
	}

	// A transaction can write a timer only once. Only a foreign writer puts several messages into such a bucket.
	due = slices.CompactFunc(due, func(a, b queue.Message) bool { return a.Bucket() == b.Bucket() })
	if err := q.prefix.SetNames(q.queues.reader(ctx), due); err != nil {
		return err
	}

	slot, _ := q.prefix.Slot()
	txn := &logpb.Txn{Slot: new(uint32(slot))}
	for i := range due {
		q.addDueMessage(txn, &due[i])
	}
	_, err = commit(ctx, txn)
	return err
}

// hasElapsed reports whether a message's missing timer is known to have run out, which makes it due whatever any clock says. Where
// the ranges overlap, lost timers can lie between the elapsed ones.
func (q *Queue) hasElapsed(m *queue.Message) bool {
	d := &q.delayed
	isLast := q.keysOf(m.Bucket()).to == d.elapsed.to
	return d.elapsed.contains(m.Key) && (isLast || !d.unchecked.contains(m.Key))
}

// timeLeft returns how long a message has to wait that has no running timer and is not overdue, or 0 if it is due.
func (q *Queue) timeLeft(m *queue.Message, now uint64) time.Duration {
	if m.Timing() == queue.AtTime {
		return max(m.Due().Sub(revision.Time(now)), limits.MinLeaseTTL)
	}

	// Even if all clocks were set back, no more than the whole delay remains.
	delayedAt := min(queue.RevisionOf(queue.PositionOf(m.ID)), m.ModRevision)
	left, early := m.EndedEarly(revision.Time(max(now, delayedAt)))
	if early && !q.hasElapsed(m) {
		return left
	}
	return 0
}

// addDueMessage adds the writes that enqueue a delayed message, or that restart its timer if it is not due yet.
func (q *Queue) addDueMessage(txn *logpb.Txn, m *queue.Message) {
	timer := []byte(q.prefix.Key(queue.Timers, m.Bucket()))
	txn.Compares = append(txn.Compares,
		&logpb.Compare{Key: []byte(m.Key), Relation: logpb.Relation_RELATION_EQUAL, Target: &logpb.Compare_ModRevision{ModRevision: m.ModRevision}})

	var left time.Duration
	if now := q.queues.now(); m.Deadline().After(revision.Time(now)) {
		txn.Compares = append(txn.Compares, &logpb.Compare{Key: timer, Relation: logpb.Relation_RELATION_EQUAL, Target: &logpb.Compare_Lease{}})
		left = q.timeLeft(m, now)
	}
	if left > 0 {
		ttl := &logpb.KeyTTL{TtlMs: uint64(min(left, limits.MaxLeaseTTL).Milliseconds()) + 1}
		txn.Then = append(txn.Then, &logpb.Write{Op: &logpb.Write_Put{Put: &logpb.Put{Key: timer, Ttl: ttl}}})
		return
	}

	waiting := []byte(q.prefix.Key(queue.Waiting, q.lastPosition(queue.PositionOf(m.ID))))
	// Sequence numbers are not certain to be unique, so another message may have this position.
	txn.Compares = append(txn.Compares,
		&logpb.Compare{Key: waiting, Relation: logpb.Relation_RELATION_EQUAL, Target: &logpb.Compare_ModRevision{}})
	txn.Then = append(txn.Then,
		&logpb.Write{Op: &logpb.Write_Delete{Delete: &logpb.Delete{Key: []byte(m.Key)}}},
		&logpb.Write{Op: &logpb.Write_Delete{Delete: &logpb.Delete{Key: timer}}}, // it may still exist
		&logpb.Write{Op: &logpb.Write_Put{Put: &logpb.Put{Key: waiting, Value: m.Value}}})
	txn.Then = append(txn.Then, fsm.NameWrites(q.prefix, m, string(waiting))...)
}

// lastPosition returns the position of a message at the end of the queue. It keeps its sequence number, so only the revisions can
// order a batch.
func (q *Queue) lastPosition(position string) string {
	q.delayed.lastRevision = max(q.delayed.lastRevision+1, q.queues.replica.Store().State().Revision)
	return queue.WithRevision(position, q.delayed.lastRevision)
}
