package concurrency

import (
	"context"
	"errors"
	"fmt"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/grant"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/slot"
)

// QueueSet consumes all queues whose names begin with a prefix, such as one for each tenant. It includes those that are created later, and
// omits those that its user may not consume. The queues that have a message take turns, and so do their shards. A prefix that contains a
// {tag} involves only that tag's shard.
//
// Message.Queue says where a message is from. Use NewQueue with that name for everything that concerns one queue, such as AckTx. A QueueSet
// requires feature level 10, and is safe for concurrent use.
type QueueSet struct{ queue *Queue }

// NewQueueSet returns the queues under a prefix, which must not be empty. The options apply to each of them. It sends no request.
func NewQueueSet(c *client.Client, prefix string, opts ...QueueOption) *QueueSet {
	q := NewQueue(c, prefix, opts...)
	q.name = prefix // DeadLetters has changed it
	q.set = &kvdpb.QueueSet{Prefix: []byte(prefix), Dead: q.consumesDead}
	return &QueueSet{q}
}

// Prefix returns the prefix of the names of the queues.
func (s *QueueSet) Prefix() string { return s.queue.name }

// Work is Queue.Work for all queues of the set. The Concurrency applies to all together; MaxInFlight limits each. A queue that is paused,
// full or denied does not stop it. It fails with client.ErrDenied only if its user may consume no queue under the prefix.
func (s *QueueSet) Work(ctx context.Context, handle func(context.Context, Message) error, opts ...WorkOption) error {
	return s.queue.Work(ctx, handle, opts...)
}

// member returns the queue in which a message with that Message.Queue is settled. A member of a set has no batchers.
func (q *Queue) member(name string) *Queue {
	if q.set == nil {
		return q
	}
	return &Queue{
		client:        q.client,
		shared:        q.shared,
		lifetime:      q.lifetime,
		name:          name,
		prefix:        queue.PrefixOf(name),
		visibility:    q.visibility,
		maxAttempts:   q.maxAttempts,
		backoff:       q.backoff,
		wallClock:     q.wallClock,
		worker:        q.worker,
		hasVisibility: q.hasVisibility,
	}
}

// Source stands for a shard that has had a message for a QueueSet. Any process can use it, for any time. It is below MaxSource.
//
// Experimental: intended for the gateways. It may change in any release.
type Source uint16

// MaxSource exceeds every valid Source.
//
// Experimental: see [Source].
const MaxSource = slot.Count

// TryPopFrom takes 1 to n messages from the queues of one shard, with a single request. Errors: ErrQueueEmpty if it gets none, although
// Wait may then return the same source immediately, and any error from client.Txn.
//
// With a context from client.IdempotentRequest.Bind, all runs that use the same source get the same result, and need no TakeOver. A later
// run renews the messages, omits those that are not in flight any more, and fails with ErrNotTaken if none is.
//
// Experimental: see [Source].
func (s *QueueSet) TryPopFrom(ctx context.Context, from Source, n int) ([]Message, error) {
	q := s.queue
	if err := q.check(); err != nil {
		return nil, err
	}
	if n < 1 || from >= MaxSource {
		return nil, fmt.Errorf("queue %q: %w: cannot pop %d messages from source %d: the count must be at least 1, and the source below %d",
			q.name, client.ErrInvalid, n, from, MaxSource)
	}
	messages, _, err := q.popFromSet(ctx, from, n)
	return messages, err
}

// popFromSet is TryPopFrom for valid arguments. The response is nil if the take has failed.
func (q *Queue) popFromSet(ctx context.Context, from Source, n int) ([]Message, *kvdpb.QueueTakeResponse, error) {
	// As in popAll.
	graceCtx, stop := q.withGrace(ctx)
	defer stop()
	isIdempotent, takeCtx := client.IsIdempotent(ctx), grant.Carry(graceCtx, ctx)
	if isIdempotent {
		takeCtx = ctx
	}

	taken, resp, err := q.sendTake(takeCtx, &kvdpb.QueueTakeRequest{Set: q.set, Slot: uint32(from), Count: uint32(min(n, queue.MaxBatch))})
	if err != nil {
		return nil, resp, fmt.Errorf("pop from the queues under %q: %w", q.name, err)
	}
	if isIdempotent && resp.Repeated {
		messages, err := q.renewRetried(graceCtx, taken.messages)
		if isRejection(err) || errors.Is(err, client.ErrOverloaded) { // these would promise that the request has had no effect
			err = fmt.Errorf("%w: another attempt has taken messages, but this one cannot renew them: %s", client.ErrOutcomeUnknown, err.Error())
		}
		return messages, resp, err
	}

	messages, err := q.ensureHidden(graceCtx, taken, func() int { return n })
	switch {
	case err != nil && !isIdempotent: // otherwise a retry gets the messages
		q.releaseAll(messages)
	case err == nil && len(messages) == 0:
		err = ErrQueueEmpty
	}
	if err != nil {
		return nil, resp, fmt.Errorf("pop from the queues under %q: %w", q.name, err)
	}
	return messages, resp, nil
}

// Settle is Queue.Settle for outcomes that name their Queue, with one transaction per shard. It has a result for each outcome: nil,
// ErrNotTaken, or why that could not be applied, as because its shard is unavailable, or its queue is full or denied. It is safe to repeat
// the call, which then reports those that were applied as ErrNotTaken. Errors: client.ErrInvalid, and then nothing was applied.
//
// Experimental: see [Source]. ctx must not come from client.IdempotentRequest.Bind, whose writes cannot go to several shards.
func (s *QueueSet) Settle(ctx context.Context, outcomes ...Outcome) (results []error, _ error) {
	q := s.queue
	if err := q.check(); err != nil {
		return nil, err
	}
	if client.IsIdempotent(ctx) {
		return nil, fmt.Errorf("queue %q: %w: a settle of many queues cannot have an idempotency key", q.name, client.ErrInvalid)
	}
	selector := queue.Selector{NamePrefix: q.name, Dead: q.set.Dead}
	for i := range outcomes {
		owner := q.member(outcomes[i].Queue)
		if !selector.Contains(owner.prefix) {
			return nil, fmt.Errorf("message %q: %w: queue %q is not in the set %q: use the queue that the pop has named",
				outcomes[i].ID, client.ErrInvalid, owner.name, q.name)
		}
		if err := owner.checkOutcome(&outcomes[i]); err != nil {
			return nil, err
		}
	}

	results = make([]error, len(outcomes))
	for i, d := range q.settleEach(ctx, outcomes) {
		switch d.state {
		case gone:
			results[i] = d.queue.notTaken(d.ID)
		case unsettled:
			results[i] = d.errorOf(outcomes[i].Action)
		}
	}
	return results, nil
}
