package concurrency

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/backoff"
)

// A delayed message is stored like a taken one (see queue.go), in a bucket of its own:
//
//	p/BUCKET/POSITION.0  the message
//	t/BUCKET             its timer, a key whose TTL is the delay
//
// Once the timer has expired, a consumer's scan finds the bucket, and enqueueDue moves the message to the end of the queue. To
// a release without delays, it looks like a message whose visibility timeout has expired. Consumers of all releases therefore
// deliver it, and none does so early.
//
// A timer can also be missing or permanent before its time, for example during or after a restore. restartTimers then sets a
// new one.

// delayedBuckets is the prefix of such buckets, which sorts after all others. The due time follows, so that a scan can stop
// early. It comes from the client's clock, so it can postpone a message, but never makes one due.
const delayedBuckets = "ffffffffffffffff"

// dueTimeDigits is the length of the due time in a bucket's name.
const dueTimeDigits = 16

// maxDueAhead is how far ahead of the consumer's clock the due time of an expired timer may be, because of clock skew.
const maxDueAhead = client.MinLeaseTTL

func delayedBucketPrefix(due time.Time) string {
	return fmt.Sprintf("%s%016x", delayedBuckets, due.UnixNano())
}

// timeUntilDue returns the time until a delayed bucket is due by the local clock, or 0 if its name has no due time.
func timeUntilDue(bucket string) time.Duration {
	digits := strings.TrimPrefix(bucket, delayedBuckets)
	nanos, err := strconv.ParseInt(digits[:min(len(digits), dueTimeDigits)], 16, 64)
	if err != nil {
		return 0
	}
	return time.Until(time.Unix(0, nanos))
}

// Defaults of Backoff.
const (
	DefaultBackoff    = time.Second
	DefaultMaxBackoff = 5 * time.Minute
)

// Backoff sets how long Do delays a message whose function has failed: initial after the first delivery, and twice as long
// after each further one, up to limit. With an initial backoff of 0, the message returns to its position immediately.
func Backoff(initial, limit time.Duration) QueueOption {
	return func(q *Queue) { q.backoff = backoff.Policy{Min: initial, Max: limit} }
}

// backoffAfter returns the delay for a message that has been delivered the given number of times.
func (q *Queue) backoffAfter(attempts int) time.Duration {
	delay := q.backoff.Min
	for range attempts - 1 {
		if delay <= 0 || delay >= q.backoff.Max {
			break
		}
		delay = q.backoff.Next(delay)
	}
	return delay
}

// DelayKeys returns the prefixes of the keys that a push with a delay creates, for roles that may only push.
func DelayKeys(name string) (messages, timers string) {
	return QueuePrefix(name) + takenPart + delayedBuckets, QueuePrefix(name) + leasePart + delayedBuckets
}

func (q *Queue) checkDelay(delay time.Duration) error {
	if delay < 0 || delay > client.MaxLeaseTTL {
		return fmt.Errorf("queue %q: %w: delay %v, must be 0 to %v", q.name, client.ErrInvalid, delay, client.MaxLeaseTTL)
	}
	return nil
}

func timerTTL(delay time.Duration) time.Duration { return max(delay, client.MinLeaseTTL) }

// withTimer calls commit with an option that makes a key expire after the delay. Below feature level 5, transactions reject
// TTLs, so it retries with a separate lease.
func (q *Queue) withTimer(ctx context.Context, delay time.Duration, commit func(timer client.PutOption) error) error {
	err := commit(client.WithTTL(timerTTL(delay)))
	rejected := errors.Is(err, client.ErrRefused) && !errors.Is(err, client.ErrOutcomeUnknown)
	if delay == 0 || !rejected {
		return err
	}

	lease, err := q.session.client.Grant(ctx, timerTTL(delay), client.ForLock(q.prefix))
	if errors.Is(err, client.ErrOutcomeUnknown) {
		// A caller that settled the grant would mistake it for the commit.
		return fmt.Errorf("queue %q: %w: the lease for the delay was not granted in time", q.name, client.ErrUnavailable)
	}
	if err != nil {
		return err
	}

	err = commit(client.WithLease(lease))
	if errors.Is(err, client.ErrLeaseNotFound) {
		return commit(client.WithLease(0)) // the delay has already passed
	}
	return err
}

// delayedPuts returns the writes that store an encoded message until its timer expires.
func (q *Queue) delayedPuts(position string, encoded []byte, delay time.Duration, timer client.PutOption) puts {
	name := fmt.Sprintf("%s%08x", delayedBucketPrefix(time.Now().Add(delay)), rand.Uint32())
	return puts{
		{key: q.prefix + takenPart + name + "/" + position + ".0", value: encoded},
		{key: q.prefix + leasePart + name, opts: []client.PutOption{timer}},
	}
}

// restartTimers sets a new timer for each delayed bucket that has ended before its due time, and returns the other buckets.
func (q *Queue) restartTimers(ctx context.Context, ended []string) (due []string, err error) {
	for _, bucket := range ended {
		left := timeUntilDue(bucket)
		if left <= maxDueAhead {
			due = append(due, bucket)
			continue
		}

		key := q.prefix + leasePart + bucket
		err := q.withTimer(ctx, min(left, client.MaxLeaseTTL), func(timer client.PutOption) error {
			_, err := q.session.client.Txn(ctx, client.Txn{
				If:   []client.Compare{client.IfLease(key, client.Equal, 0)},
				Then: []client.Op{client.OpPut(key, nil /* value */, timer)},
			})
			return err
		})

		// A full queue must remain consumable. The message stays hidden, and a later scan tries again.
		if err != nil && !errors.Is(err, client.ErrQuota) {
			return nil, err
		}
	}
	return due, nil
}

// enqueueDue moves the messages of delayed buckets that had ended at a revision to the end of the queue, so that they
// overtake neither higher priorities nor messages that have not failed. The buckets are sorted.
func (q *Queue) enqueueDue(ctx context.Context, buckets []string, revision uint64) error {
	if len(buckets) == 0 {
		return nil
	}
	q.forceScan() // more may be due than one transaction moves

	taken := q.prefix + takenPart
	from := taken + buckets[0]
	to := taken + buckets[len(buckets)-1] + "0" // "0" follows "/"
	page, err := q.session.client.RangePage(ctx,
		client.Prefix(taken), client.From(from), client.To(to), client.Limit(expiredScanSize))
	if err != nil {
		return err
	}

	var txn client.Txn
	size := 0
	for _, c := range q.parseMessages(page.KVs) {
		name, _, _ := strings.Cut(c.message.ID, "-")
		if !slices.Contains(buckets, name) {
			continue
		}
		size += len(c.kv.Value)
		if len(txn.If) > 0 && size > maxBatchBytes {
			break
		}

		txn.If = append(txn.If, client.IfModRevision(c.kv.Key, client.Equal, c.kv.ModRevision))
		txn.Then = append(txn.Then,
			client.OpDelete(c.kv.Key),
			client.OpDelete(q.prefix+leasePart+name), // it may exist without a lease
			client.OpPut(q.prefix+waitingPart+q.newPosition(c.message.Priority, revision), c.kv.Value))
	}

	if len(txn.If) == 0 {
		return nil
	}
	_, err = q.session.client.Txn(ctx, txn) // a failed compare means that another consumer was first
	return err
}
