package concurrency

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/limits"
	"github.com/kvd-io/kvd/proto/queue"
)

// A shard cannot take messages from a queue whose keys are in several slots, or whose name leaves no space for the longest key. Such
// a queue accepts no pushes, but stored data may hold its messages. Its consumers poll, and take them with transactions.

// onlyDrains reports whether the queue has such a name.
func (q *Queue) onlyDrains() bool {
	_, oneSlot := q.prefix.Slot()
	return !oneSlot || len(q.name) > limits.MaxQueueNameBytes
}

// checkAcceptsMessages is check for operations that add a message or use a job name.
func (q *Queue) checkAcceptsMessages() error {
	if q.onlyDrains() {
		return fmt.Errorf("queue %.64q: %w: the name must have at most %d bytes and not begin with '}': use another name",
			q.name, client.ErrInvalid, limits.MaxQueueNameBytes)
	}
	return q.check()
}

// drain is take for a queue that onlyDrains.
func (q *Queue) drain(ctx context.Context, count int) (deliveries, error) {
	if q.maxInFlight > 0 {
		return deliveries{}, fmt.Errorf("%w: a queue with this name does not support MaxInFlight", client.ErrInvalid)
	}
	found, err := q.findAvailable(ctx, count)
	if err != nil {
		return deliveries{}, err
	}

	// The messages share a bucket. Its name is no longer than a lease ID, with which the queue's keys are known to fit.
	bucket := fmt.Sprintf("%012x", rand.Uint64()>>16)
	timer := q.prefix.Key(queue.Timers, bucket)
	txn := client.Txn{Then: []client.Op{opPutRecord(timer, nil /* value */, client.WithTTL(q.visibility+q.slack()))}}
	d := deliveries{usableUntil: q.shared.now().Add(q.slack())}
	for i := range found {
		m := &found[i]
		txn.If = append(txn.If, client.IfModRevision(m.Key, client.Equal, m.ModRevision))
		if m.Bucket() != "" {
			txn.If = append(txn.If, client.IfLease(q.prefix.Key(queue.Timers, m.Bucket()), client.Equal, 0)) // no consumer has renewed it
		}
		if queue.IsDelayed(m.Bucket()) {
			txn.Then = append(txn.Then, client.OpDelete(q.prefix.Key(queue.Timers, m.Bucket()))) // it may exist without a lease
		}

		moved, _ := q.prefix.Deliver(m, bucket, q.maxAttempts)
		txn.Then = append(txn.Then, client.OpDelete(m.Key), opPutRecord(moved.Key, moved.Value))
		if taken, _ := q.prefix.Parse(moved); taken.Bucket() != "" {
			delivered := newMessage(taken.ID, taken.Attempts, taken.Payload)
			delivered.Queue = q.name
			d.messages = append(d.messages, delivered)
		}
	}

	res, err := q.client.Txn(ctx, txn)
	if err != nil || !res.Succeeded {
		return deliveries{}, err
	}
	return d, nil
}

// findAvailable returns up to count messages: those whose visibility timeout has expired, or else waiting ones, or else delayed
// ones that are due. Errors: ErrQueueEmpty.
func (q *Queue) findAvailable(ctx context.Context, count int) ([]queue.Message, error) {
	read := q.reader(ctx)
	expired, err := q.prefix.ExpiredBuckets(read, count)
	if err != nil {
		return nil, err
	}
	found, err := q.prefix.Available(read, expired, count, 0 /* maxInFlight */)

	_, end := q.prefix.Range(queue.Taken)
	for from := q.prefix.Key(queue.Taken, queue.Delayed); len(found) == 0 && err == nil; {
		if from >= end {
			return nil, ErrQueueEmpty
		}
		found, from, err = q.prefix.EndedMessages(read, from, end)
		found = slices.DeleteFunc(found, func(m queue.Message) bool {
			_, early := m.EndedEarly(time.Now())
			return early
		})
	}
	return found[:min(len(found), count)], err
}
