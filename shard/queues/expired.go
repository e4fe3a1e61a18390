package queues

import (
	"cmp"
	"context"
	"maps"
	"slices"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/queue"
)

// expiredBuckets tracks the buckets whose visibility timeout has expired. Their names are hashes, so finding them in the store
// takes a scan of all messages in flight.
type expiredBuckets struct {
	byName map[string]expiredBucket
	// incomplete is set if there may be others. None is added then, so that the tracked ones run out and a scan finds the oldest.
	incomplete bool
}

// expiredBucket describes the messages in a bucket.
type expiredBucket struct {
	position string // of the first
	attempts int    // likewise
	count    int
}

// update records the available messages of a bucket, unless that would track more than limit buckets.
func (e *expiredBuckets) update(bucket string, found []queue.Message, limit int) {
	_, known := e.byName[bucket]
	switch {
	case len(found) == 0:
		delete(e.byName, bucket)
	case !known && (e.incomplete || len(e.byName) >= limit):
		e.incomplete = true
	default:
		e.byName[bucket] = expiredBucket{position: queue.PositionOf(found[0].ID), attempts: found[0].Attempts, count: len(found)}
	}
}

// scanExpired finds further buckets once the tracked ones are used up.
func (q *Queue) scanExpired(ctx context.Context) error {
	if !q.expired.incomplete || len(q.takableBuckets()) > 0 {
		return nil
	}
	buckets, err := q.prefix.ExpiredBuckets(q.queues.reader(ctx), q.queues.maxBuckets)
	if err != nil {
		return err
	}

	clear(q.expired.byName)
	q.expired.incomplete = false
	err = q.checkSuspects(ctx, buckets)
	q.expired.incomplete = err != nil || len(buckets) == q.queues.maxBuckets
	return err
}

// takableBuckets returns the expired buckets that would not block a take, in any order.
func (q *Queue) takableBuckets() []string {
	return q.queues.withoutLocked(q.prefix, slices.Collect(maps.Keys(q.expired.byName)))
}

// countExpired counts the messages in the takable buckets.
func (q *Queue) countExpired() (count int) {
	for _, bucket := range q.takableBuckets() {
		count += q.expired.byName[bucket].count
	}
	return count
}

// withoutLocked removes the buckets that a prepared transaction writes. It may be an ack that stays in doubt for a long time.
func (qs *Queues) withoutLocked(prefix queue.Prefix, buckets []string) []string {
	isLocked := func(part string) bool {
		return qs.replica.HasConflict(0 /* upTo */, fsm.QueueAccess(prefix, part, false /* write */))
	}
	if len(buckets) == 0 || !isLocked(queue.Taken) {
		return buckets
	}
	return slices.DeleteFunc(slices.Clone(buckets), func(bucket string) bool { return isLocked(queue.Taken + bucket + "/") })
}

// chooseBuckets returns up to n expired buckets. It skips as many as the takes in progress probably empty.
func (q *Queue) chooseBuckets(skip, n int) []string {
	buckets := q.takableBuckets()
	if len(buckets) == 0 {
		return nil
	}
	slices.SortFunc(buckets, func(a, b string) int { return cmp.Compare(q.expired.byName[a].position, q.expired.byName[b].position) })
	skip %= len(buckets)
	return slices.Concat(buckets[skip:], buckets[:skip])[:min(n, len(buckets))]
}

// chooseExpired sets the expired buckets of a take. A message that may have crashed its consumer gets a take of its own, so that it
// cannot use up the attempts of others.
func (q *Queue) chooseExpired(op *logpb.Take, skip int) (isAlone bool) {
	needsIsolation := func(bucket string) bool {
		return queue.NeedsIsolation(q.expired.byName[bucket].attempts, int(op.MaxAttempts))
	}
	buckets := q.chooseBuckets(skip, int(op.Count))
	if len(buckets) > 0 && needsIsolation(buckets[0]) {
		op.Count = 1
		op.EndedBuckets = buckets[:1]
		return true
	}
	op.EndedBuckets = slices.DeleteFunc(buckets, needsIsolation)
	return false
}
