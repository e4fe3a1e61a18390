package concurrency

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/notify"
)

// Consumers take messages optimistically, without a lock. Concurrent pops on one Queue form a batch, which popSome serves:
//
//  1. findMessages reads up to one candidate per caller.
//  2. currentBucket provides a bucket: a key prefix whose messages are hidden until its lease expires (see queue.go).
//  3. One transaction moves the candidates into the bucket, provided that they are unchanged and the bucket has not expired.
//     If two consumers race for a message, the compare of one fails, and it starts over.
//  4. extendBucket renews the lease if these steps took too long. Only then do the callers receive their messages.
//
// Buckets save a lease per message. With a visibility timeout of 40 s, a bucket's lease lasts 50 s and the bucket accepts
// messages for the first 10 s, so each is hidden for 40 to 50 s.

// popRequest is one caller's request for a message.
type popRequest struct{ message Message }

// TryPop takes the next message. Errors: ErrQueueEmpty if there is none, ErrSessionLost, ErrSessionClosed, ctx.Err(),
// and any error from client.Txn. It may return up to a second after the end of ctx, because it may already have taken a
// message.
func (q *Queue) TryPop(ctx context.Context) (Message, error) {
	if err := q.check(); err != nil {
		return Message{}, err
	}
	req := &popRequest{}
	if err := q.popBatcher.submit(ctx, req); err != nil {
		return Message{}, err
	}
	return req.message, nil
}

// Pop blocks until a message is available and returns it. If ctx is done first, the error matches both ErrQueueEmpty
// and ctx.Err(). See TryPop for other errors.
func (q *Queue) Pop(ctx context.Context) (Message, error) {
	for attempt := 0; ; attempt++ {
		m, err := q.TryPop(ctx)
		retryCanceled := attempt > 0 && ctx.Err() != nil && err != nil
		if !errors.Is(err, ErrQueueEmpty) {
			if retryCanceled && !errors.Is(err, client.ErrOutcomeUnknown) {
				return m, fmt.Errorf("%w: %w", ErrQueueEmpty, err) // it was empty at the last attempt
			}
			return m, err
		}

		if waitErr := q.Wait(ctx); waitErr != nil {
			if q.session.Err() != nil {
				return Message{}, waitErr
			}
			return Message{}, fmt.Errorf("%w: %w", err, waitErr)
		}
	}
}

// Wait blocks, after TryPop has returned ErrQueueEmpty, until another attempt may succeed. It is for consumers that need to
// acquire a resource before each attempt; others use Pop. Errors: ErrSessionLost, ErrSessionClosed and ctx.Err().
func (q *Queue) Wait(ctx context.Context) error {
	ctx, stop := q.session.withSession(ctx)
	defer stop()

	q.mu.Lock()
	search := q.lastEmpty
	q.mu.Unlock()
	timeout := rescanInterval
	if search.scanned {
		timeout = idleRescanInterval
	}
	watchCtx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	// The watched range covers the waiting messages and the bucket timers.
	updates := q.session.client.Watch(watchCtx,
		client.Prefix(q.prefix), client.From(q.prefix+waitingPart), client.FromRevision(search.revision+1))
	for update, err := range updates {
		if err != nil {
			break
		}
		for _, event := range update.Events {
			leaseGone := event.Deleted || event.KV.Lease == 0
			if strings.HasPrefix(event.KV.Key, q.prefix+leasePart) && leaseGone {
				q.forceScan()
				return nil
			}
			if strings.HasPrefix(event.KV.Key, q.prefix+waitingPart) && !event.Deleted {
				return nil
			}
		}
	}
	_ = notify.Pause(watchCtx, rescanInterval) // if the watch has failed, delay the next attempt
	return context.Cause(ctx)
}

// popAll takes messages for the callers of a batch until it has one for each, or the queue is empty.
func (q *Queue) popAll(ctx context.Context, batch []*batchedRequest[*popRequest]) {
	for {
		batch = slices.DeleteFunc(batch, func(r *batchedRequest[*popRequest]) bool {
			if r.ctx.Err() == nil {
				return false
			}
			r.done <- context.Cause(r.ctx) // the caller is gone and would not process a message
			return true
		})
		if len(batch) == 0 {
			return
		}

		n, err := q.popSome(ctx, batch)
		if err != nil {
			finishAll(batch, fmt.Errorf("pop from queue %q: %w", q.name, err))
			return
		}
		batch = batch[n:]
	}
}

// popSome takes messages for the first callers of a batch, and returns their number. If there are no messages, it
// returns ErrQueueEmpty.
func (q *Queue) popSome(ctx context.Context, batch []*batchedRequest[*popRequest]) (int, error) {
	found, rev, err := q.findMessages(ctx, len(batch))
	if err != nil {
		return 0, err
	}
	if len(found) == 0 {
		return 0, ErrQueueEmpty
	}

	b, err := q.currentBucket(ctx)
	if err != nil {
		return 0, err
	}

	timer := q.prefix + leasePart + b.id
	txn := takeTxn{queue: q, bucket: b}
	txn.If = []client.Compare{client.IfExists(timer)}
	txn.Else = []client.Op{client.OpGet(timer)}
	txn.add(found, rev)
	res, err := q.session.client.Txn(ctx, txn.Txn)
	if err != nil {
		return 0, err
	}
	if !res.Succeeded {
		// Other consumers took some of the messages, or the bucket has expired.
		bucketAlive := res.Results[0].KV != nil
		q.searchAgain(b, bucketAlive)
		return 0, nil
	}

	q.advanceCursors(found[:txn.takenCount])
	if alive, err := q.extendBucket(ctx, b); !alive || err != nil {
		return 0, err
	}
	for i, m := range txn.messages {
		batch[i].op.message = m
		batch[i].done <- nil
	}
	return len(txn.messages), nil
}

// takeTxn is a transaction that takes messages.
type takeTxn struct {
	client.Txn
	queue      *Queue
	bucket     bucket
	takenCount int // number of candidates in the transaction
	messages   []Message
}

// add adds the first candidates to the transaction, up to maxBatchBytes. rev is the revision at which the waiting ones
// were read.
func (t *takeTxn) add(found []candidate, rev uint64) {
	size := 0
	for _, c := range found {
		size += len(c.kv.Value)
		if t.takenCount > 0 && size > maxBatchBytes {
			break
		}
		t.moveMessage(c)
		t.takenCount++
	}

	// Expired messages come first. Each must be unchanged, and its bucket must still have no lease.
	ended := make(map[string]bool)
	rest := found[:t.takenCount]
	for len(rest) > 0 && rest[0].expiredBucket != "" {
		c := rest[0]
		if !ended[c.expiredBucket] {
			ended[c.expiredBucket] = true
			t.If = append(t.If, client.IfLease(t.queue.prefix+leasePart+c.expiredBucket, client.Equal, 0))
		}
		t.If = append(t.If, client.IfModRevision(c.kv.Key, client.Equal, c.kv.ModRevision))
		t.Then = append(t.Then, client.OpDelete(c.kv.Key))
		rest = rest[1:]
	}

	for len(rest) > 0 {
		n := t.queue.countConsecutive(rest)
		// There are no other keys between the first and the last message, so one compare and one delete are enough.
		span := []client.SelectOption{client.From(rest[0].kv.Key), client.To(rest[n-1].kv.Key + "\x00")}
		t.If = append(t.If, client.IfNoneNewer(rev, span...).Exactly(uint64(n)))
		t.Then = append(t.Then, client.OpDeleteRange(span...))
		rest = rest[n:]
	}
}

// moveMessage adds a put that stores the message as taken, or as a dead letter if it has used up its attempts.
func (t *takeTxn) moveMessage(c candidate) {
	q := t.queue
	m := c.message
	id := positionFromID(m.ID)
	if q.maxAttempts > 0 && m.Attempts >= q.maxAttempts {
		t.Then = append(t.Then, client.OpPut(q.prefix+deadPart+id, c.kv.Value))
		return
	}

	m.Attempts++
	m.ID = fmt.Sprintf("%s-%s.%d", t.bucket.id, id, m.Attempts)
	t.Then = append(t.Then, client.OpPut(q.takenKey(m.ID), encodeMessage(m.Attempts, m.Value)))
	t.messages = append(t.messages, m)
}

// countConsecutive returns how many of the first messages have the same priority, and no unrelated keys between them.
func (q *Queue) countConsecutive(candidates []candidate) int {
	n := 1
	for n < len(candidates) {
		next := &candidates[n]
		if next.message.Priority != candidates[0].message.Priority || next.followsOtherKey {
			break
		}
		n++
	}
	return n
}

// currentBucket returns a bucket for messages that are taken now. They are hidden for at least the visibility
// timeout.
func (q *Queue) currentBucket(ctx context.Context) (bucket, error) {
	q.mu.Lock()
	b := q.bucket
	q.mu.Unlock()
	now := q.session.now()
	if b.id != "" && now.Before(b.usableUntil) {
		return b, nil
	}

	usableFor := q.visibility / 4
	lease, err := q.session.client.Grant(ctx, q.visibility+usableFor, client.ForLock(q.prefix))
	if err != nil {
		return b, err
	}
	b = bucket{id: strconv.FormatUint(lease, 16), lease: lease, usableUntil: now.Add(usableFor)}
	if _, err := q.session.client.Put(ctx, q.prefix+leasePart+b.id, nil, client.WithLease(lease)); err != nil {
		return b, err
	}

	q.mu.Lock()
	defer q.mu.Unlock()
	q.bucket = b
	return b, nil
}

// extendBucket ensures that the messages just taken into b stay hidden for a full visibility timeout, which a slow request
// or a suspended host may have cut short. An extended bucket is retired, because its messages now stay hidden for longer.
// extendBucket returns false if the bucket has expired, which makes its messages available again.
func (q *Queue) extendBucket(ctx context.Context, b bucket) (alive bool, err error) {
	for q.session.pollExpired(b.usableUntil) {
		requestedAt := q.session.now()
		_, err := q.session.client.KeepAlive(ctx, b.lease)
		switch {
		case errors.Is(err, client.ErrLeaseNotFound):
			q.searchAgain(b, false /* alive */)
			return false, nil
		case err != nil:
			return false, err
		}
		b.usableUntil = requestedAt.Add(q.visibility / 4)
		q.mu.Lock()
		q.bucket = bucket{}
		q.mu.Unlock()
	}
	return true, nil
}

// searchAgain makes the next search start at the beginning of the queue, with a new bucket if this one has ended.
func (q *Queue) searchAgain(b bucket, alive bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if !alive && q.bucket.id == b.id {
		q.bucket = bucket{}
	}
	clear(q.cursors)
}

// ackOrNackRequest acknowledges or requeues a message.
type ackOrNackRequest struct {
	id      string
	requeue bool
	delay   time.Duration
	// lostResult is the error of a delete that was executed, and may have found the message.
	lostResult error
}

// Ack acknowledges a message, so that it is not delivered again. Errors: ErrNotTaken if others have taken the message
// after its visibility timeout, client.ErrInvalid, ErrSessionLost, ErrSessionClosed, and any error from client.Txn.
// After client.ErrAnswerLost, the delivery is over, but it is unknown whether others had taken the message.
func (q *Queue) Ack(ctx context.Context, id string) error {
	return q.endDelivery(ctx, &ackOrNackRequest{id: id})
}

// Nack returns a message to its original position in the queue for redelivery. It returns the same errors as Ack.
func (q *Queue) Nack(ctx context.Context, id string) error {
	return q.NackAfter(ctx, id, 0)
}

// NackAfter is like Nack, but a positive delay hides the message as PushDelay does, so that others are delivered first.
func (q *Queue) NackAfter(ctx context.Context, id string, delay time.Duration) error {
	if err := q.checkDelay(delay); err != nil {
		return err
	}
	return q.endDelivery(ctx, &ackOrNackRequest{id: id, requeue: true, delay: delay})
}

func (q *Queue) endDelivery(ctx context.Context, req *ackOrNackRequest) error {
	if err := q.checkID(req.id); err != nil {
		return err
	}
	return q.ackOrNackBatcher.submit(ctx, req)
}

func (q *Queue) checkID(id string) error {
	lease, delivery, ok := strings.Cut(id, "-")
	hasBothParts := ok && lease != "" && delivery != ""
	if !hasBothParts || strings.Contains(id, "/") {
		return fmt.Errorf("queue %q: %w: %q is not the ID of a popped message", q.name, client.ErrInvalid, id)
	}
	return q.check()
}

// takenKey returns the key of a message in the bucket in which it was taken.
func (q *Queue) takenKey(id string) string {
	return q.prefix + takenPart + strings.Replace(id, "-", "/", 1)
}

// ackOrNackBatch acknowledges or requeues the messages of a batch.
func (q *Queue) ackOrNackBatch(ctx context.Context, batch []*batchedRequest[*ackOrNackRequest]) {
	var acks, nacks, duplicates []*batchedRequest[*ackOrNackRequest]
	seen := make(map[string]bool)
	for _, r := range batch {
		switch {
		case seen[r.op.id]: // a transaction can write a key only once
			duplicates = append(duplicates, r)
		case r.op.requeue:
			nacks = append(nacks, r)
		default:
			acks = append(acks, r)
		}
		seen[r.op.id] = true
	}

	if len(acks) > 0 {
		q.ackAll(ctx, acks)
	}
	for _, r := range nacks {
		r.done <- q.withTimer(ctx, r.op.delay, func(timer client.PutOption) error {
			return q.nack(ctx, r.op.id, r.op.delay, timer)
		})
	}
	if len(duplicates) > 0 {
		q.ackOrNackBatch(ctx, duplicates)
	}
}

// ackAll acknowledges messages by deleting them: first from their original buckets, then from the buckets that Renew uses.
func (q *Queue) ackAll(ctx context.Context, batch []*batchedRequest[*ackOrNackRequest]) {
	for keyIndex := range 2 {
		ops := make([]client.Op, len(batch))
		for i, r := range batch {
			ops[i] = client.OpDelete(q.takenKeys(r.op.id)[keyIndex])
		}
		res, err := q.session.client.Txn(ctx, client.Txn{Then: ops})
		if err != nil {
			finishAll(batch, fmt.Errorf("acknowledge message in queue %q: %w", q.name, err))
			return
		}

		var missing []*batchedRequest[*ackOrNackRequest]
		for i, r := range batch {
			if res.Results[i].Count == 0 {
				r.op.lostResult = cmp.Or(r.op.lostResult, res.Results[i].Err)
				missing = append(missing, r)
			} else {
				r.done <- nil
			}
		}
		batch = missing
		if len(batch) == 0 {
			return
		}
	}

	for _, r := range batch {
		r.done <- fmt.Errorf("queue %q: message %q: %w", q.name, r.op.id, cmp.Or(r.op.lostResult, ErrNotTaken))
	}
}

// nack requeues a message.
func (q *Queue) nack(ctx context.Context, id string, delay time.Duration, timer client.PutOption) error {
	position := positionFromID(id)
	_, err := q.session.client.Transact(ctx, func(tx *client.Tx) error {
		kv, err := q.getTaken(tx, id)
		if err != nil {
			return err
		}
		attempts, _, err := decodeMessage(kv.Value)
		if err != nil {
			return err
		}

		if err := tx.Delete(kv.Key); err != nil {
			return err
		}
		switch {
		case q.maxAttempts > 0 && attempts >= q.maxAttempts:
			return tx.Put(q.prefix+deadPart+position, kv.Value)
		case delay > 0:
			return q.delayedPuts(position, kv.Value, delay, timer).addTo(tx)
		}
		return tx.Put(q.prefix+waitingPart+position, kv.Value)
	})

	q.resetCursors()
	return err
}
