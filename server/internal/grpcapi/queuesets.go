package grpcapi

import (
	"context"
	"errors"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/limits"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/server/internal/authz"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/access"
	"github.com/kvd-io/kvd/shard/queues"
	"github.com/kvd-io/kvd/store"
)

// The consumer of a prefix calls Await at each shard. The response names a slot of that shard, to whose owner it then sends takes until
// one says that no message is left. The leader chooses the queues; see shard/queues/set.go.

var (
	// errTakeScattered means that a shard cannot tell which messages a take from many queues has delivered.
	errTakeScattered = errors.New("their slots have moved or the permissions have changed since")
	// errSetChanged ends a wait whose set no longer matches its caller's permissions.
	errSetChanged = errors.New("the permissions have changed")
)

func selectorOf(set *kvdpb.QueueSet) queue.Selector {
	return queue.Selector{NamePrefix: string(set.Prefix), Dead: set.Dead}
}

// routeSet returns the replica for a request with a set, if the caller may consume any of its queues.
func (s *queueService) routeSet(
	ctx context.Context, h *kvdpb.Header, name []byte, set *kvdpb.QueueSet, maxInFlight uint32,
) (r *shard.Replica, consumer queues.Consumer, _ error) {
	switch {
	case len(set.Prefix) == 0 || len(name) > 0:
		return nil, consumer, apierr.Errorf(kvdpb.Reason_REASON_INVALID, "a request with a set requires a prefix, and must not name a queue")
	case len(set.Prefix) > limits.MaxQueueNameBytes:
		return nil, consumer, tooLargeError(kvdpb.Reason_REASON_INVALID, "queue prefix", len(set.Prefix), limits.MaxQueueNameBytes)
	}
	if err := s.requireLevel(h, level.QueueSets, "consuming the queues under a prefix"); err != nil {
		return nil, consumer, err
	}

	c, selector := s.caller(ctx), selectorOf(set)
	var key []byte
	if _, oneSlot := selector.Slot(); oneSlot {
		key = set.Prefix
	}
	r, err := s.route(c.RequireSomeQueue(selector), h, key)
	return r, queues.Consumer{Selector: selector, MaxInFlight: int(maxInFlight), Permissions: c.QueueConsumer()}, err
}

// serveSetTake is Take for a set.
func (s *queueService) serveSetTake(ctx context.Context, req *kvdpb.QueueTakeRequest) (*kvdpb.QueueTakeResponse, error) {
	if req.Slot >= slot.Count {
		return nil, s.statusError(apierr.Errorf(kvdpb.Reason_REASON_INVALID, "invalid slot %d: use the one that Await has returned", req.Slot), nil)
	}
	r, consumer, err := s.routeSet(ctx, req.Header, req.Queue, req.Set, req.MaxInFlight)
	if err != nil {
		return nil, s.statusError(err, r)
	}

	limit := s.newResponseLimit(ctx)
	defer limit.release()
	resp, err := s.takeFromSet(ctx, r, consumer, req, limit)
	if err != nil {
		return nil, s.statusError(err, r)
	}
	resp.Header = s.responseHeader(r.ID())
	return resp, nil
}

// takeFromSet needs no linearizable read, because an empty response only leads to a wait.
func (s *queueService) takeFromSet(
	ctx context.Context, r *shard.Replica, consumer queues.Consumer, req *kvdpb.QueueTakeRequest, limit *responseLimit,
) (*kvdpb.QueueTakeResponse, error) {
	ctx, cancel := withRequestTimeout(ctx)
	defer cancel()
	if err := s.awaitSlot(ctx, r, uint16(req.Slot), new(sharedDeadline)); err != nil {
		return nil, err
	}
	if _, err := r.AwaitLeadership(ctx); err != nil {
		return nil, err
	}
	set := r.Queues().OpenSet(consumer)
	defer set.Close()

	g, op := s.newTake(ctx, req)
	op.Slot = &req.Slot
	take, err := set.Reserve(ctx, op, int(req.Count))
	if err != nil {
		return nil, err
	}
	defer take.End()
	if len(op.Parts) == 0 && !req.Retry {
		return &kvdpb.QueueTakeResponse{Unrecorded: true, IdleConsumers: true}, nil
	}

	// The set has only queues that the caller could consume when the request began. A denial for one of them would stop a worker.
	c := s.caller(ctx)
	if c.QueueConsumer() != consumer.Permissions {
		return nil, apierr.Errorf(kvdpb.Reason_REASON_UNAVAILABLE, "the permissions have changed during the take: retry the request")
	}
	// That leaves the read-only mode, which applies to all queues alike.
	if len(op.Parts) > 0 {
		if err := authorizeTake(c, queue.Prefix(op.Parts[0].Prefix), req); err != nil {
			return nil, err
		}
	}
	if err := s.admitTake(ctx, r, req, take.MovedBytes); err != nil {
		return nil, err
	}
	out, err := take.Execute(ctx, g)
	switch {
	case err != nil:
		return nil, err
	case out.Code == fsm.ExceedsMaxBytes:
		return nil, needsGrantError(int(out.NeededBytes), false /* mayHaveExecuted */)
	case out.Code == fsm.ElseExecuted:
		return &kvdpb.QueueTakeResponse{IdleConsumers: true}, nil
	case out.Code != fsm.OK:
		return nil, &apierr.Error{Proto: s.outcomeError(r, out)}
	}

	resp, err := readTaken(ctx, limit, func() (*kvdpb.QueueTakeResponse, int, error) {
		return collectFromSet(ctx, r.Store(), consumer, req, out)
	})
	if err != nil {
		return nil, err
	}
	resp.IdleConsumers = !take.HasMore
	resp.Repeated = out.Repeated
	return resp, nil
}

// collectFromSet is collectTaken for a set. Slots may have left since the take, and their history is then still there. Others may have
// arrived, with messages that another shard has delivered at the same revision.
func collectFromSet(
	ctx context.Context, st *store.Store, consumer queues.Consumer, req *kvdpb.QueueTakeRequest, out *fsm.Outcome,
) (*kvdpb.QueueTakeResponse, int, error) {
	for _, slots := range []*slot.Set{nil, everySlot} {
		resp, size, err := collectTaken(ctx, st, slots, consumer.Serves, req, out)
		if err != nil || checksumOf(resp.Messages) == out.Token {
			return resp, size, err
		}
	}
	return nil, 0, errTakeScattered
}

var everySlot = slot.FullSet()

func checksumOf(messages []*kvdpb.QueueMessage) (sum uint64) {
	for _, m := range messages {
		timer, _ := queue.PrefixOf(string(m.Queue)).OwnTimer(m.Id)
		sum += queue.ChecksumOf(timer)
	}
	return sum
}

// serveSetAwait is Await for a set.
func (s *queueService) serveSetAwait(ctx context.Context, req *kvdpb.QueueAwaitRequest) (*kvdpb.QueueAwaitResponse, error) {
	r, consumer, err := s.routeSet(ctx, req.Header, req.Queue, req.Set, req.MaxInFlight)
	if err != nil {
		return nil, s.statusError(err, r)
	}
	if req.Mode == kvdpb.QueueAwaitRequest_MODE_CHECK {
		if err := linearizeSet(ctx, r, consumer); err != nil {
			return nil, s.statusError(err, r)
		}
	}

	authorize := func(c *authz.Caller) error {
		if err := c.RequireSomeQueue(consumer.Selector).Err(); err != nil || c.QueueConsumer() == consumer.Permissions {
			return err
		}
		return errSetChanged
	}
	found, err := s.awaitSet(ctx, r, consumer, authorize, req.Mode == kvdpb.QueueAwaitRequest_MODE_UNSPECIFIED)
	if err != nil && !errors.Is(err, errSetChanged) {
		return nil, s.statusError(err, r)
	}

	resp := &kvdpb.QueueAwaitResponse{Header: s.responseHeader(r.ID())}
	if slotID, ok := found.Slot(); ok {
		resp.Slot = new(uint32(slotID))
	}
	return resp, nil
}

// linearizeSet waits until the replica shows the pushes that have returned, unless they are in doubt.
func linearizeSet(ctx context.Context, r *shard.Replica, consumer queues.Consumer) error {
	ctx, cancel := withRequestTimeout(ctx)
	defer cancel()
	if err := r.Linearize(ctx); err != nil {
		return err
	}
	var reads []conflict.Access
	for from, to := range consumer.Permissions.KeyRanges(consumer.Selector) {
		reads = append(reads, conflict.Range([]byte(from), []byte(to), false /* write */))
	}
	r.FlushIntents(ctx, reads)
	return nil
}

// awaitCapacity is awaitMessage for a consumer with a limit. Its queue forms a set, so that it wakes no consumer with a lower one.
func (s *queueService) awaitCapacity(ctx context.Context, r *shard.Replica, prefix queue.Prefix, maxInFlight int) error {
	consumer := queues.Consumer{Selector: queue.Selector{Only: prefix}, MaxInFlight: maxInFlight, Permissions: access.QueueConsumer{}}
	authorize := func(c *authz.Caller) error { return mayReadQueue(c, prefix).Err() }
	_, err := s.awaitSet(ctx, r, consumer, authorize, true /* waits */)
	return err
}

// awaitSet returns a queue that probably has a message. It returns "" if the shard's slots change first, because the caller may then have
// further shards to wait at.
func (s *queueService) awaitSet(
	ctx context.Context, r *shard.Replica, consumer queues.Consumer, authorize func(*authz.Caller) error, waits bool,
) (queue.Prefix, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	remove, err := s.auth.AuthorizeWhileOpen(ctx, authorize, cancel)
	if err != nil {
		return "", err
	}
	defer remove()
	if _, err := r.AwaitLeadership(ctx); err != nil {
		return "", err
	}

	layout := r.Store().LayoutRevision()
	set := r.Queues().OpenSet(consumer)
	defer set.Close()
	w := set.Join()
	defer w.Leave()
	for {
		if slotID, oneSlot := consumer.Selector.Slot(); oneSlot && !r.Store().OwnsSlot(slotID) {
			return "", s.wrongShardError(r)
		}
		found, err := set.Find(ctx)
		if ctx.Err() != nil {
			return "", context.Cause(ctx)
		}
		if found != "" || err != nil || !waits || r.Store().LayoutRevision() != layout || set.IsDropped() {
			return found, err
		}
		if err := s.awaitChange(ctx, r, w.Signal()); err != nil {
			return "", err
		}
	}
}
