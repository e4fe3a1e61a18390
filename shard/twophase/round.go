package twophase

import (
	"context"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/shard/latch"
)

// A round is one message to a participant with the prepares of several transactions, which then share a log entry. Under
// load, the batches of different clients share rounds too, as in a group commit. Suppose that batches A, B, C and D arrive
// in quick succession:
//
//   - A is alone, and sends a round of its own.
//   - B finds A active, so it queues its prepares. The resolver's goroutine for the participant (drain) sends them.
//   - C and D queue up meanwhile. They travel in that goroutine's next message, with any decisions that are waiting.
//
// If a shared round fails, its transactions are retried individually, so that each gets its own error.

// maxSharedRoundBytes limits the encoded prepares that wait for a participant's next shared round. Shared rounds mix
// users and count toward no user's share of the proposer's queue, so the limit is what that queue allows a light user.
const maxSharedRoundBytes = 32 << 10

// prepareCall holds the prepares of one batch. They are stored encoded, so that a round that outlives the client's request
// does not retain the request's memory.
type prepareCall struct {
	group         []byte   // a logpb.Group; concatenated groups decode as one
	clientLatches []uint64 // one per prepare
	// replies receives once from a shared round: a reply per prepare, or nil if the round failed or was declined.
	replies chan []*peerpb.PrepareReply
}

// newPrepareCall encodes the prepares of a batch for one participant.
func newPrepareCall(commands []*logpb.Command, clientLatches []uint64) (*prepareCall, error) {
	group, err := (&logpb.Group{Commands: commands}).MarshalVT()
	if err != nil {
		return nil, fmt.Errorf("encode prepares: %w", err)
	}
	return &prepareCall{group: group, clientLatches: clientLatches}, nil
}

// addTo adds the call's prepares to a round.
func (c *prepareCall) addTo(req *peerpb.RoundRequest) {
	req.Prepares = append(req.Prepares, c.group...)
	req.PrepareLatches = append(req.PrepareLatches, c.clientLatches...)
}

// prepare sends prepares to a participant in a round, and returns a reply for each. After an error, the participant may
// have prepared any of them.
func (v *resolver) prepare(ctx context.Context, shard uint32, call *prepareCall) (replies []*peerpb.PrepareReply, err error) {
	shared := v.addCall(shard, call)
	defer v.removeCall(shard, call)

	if shared {
		v.metrics.countPrepares(viaSharedRound, len(call.clientLatches))
		replies = v.awaitSharedRound(ctx, call)
	} else {
		v.metrics.countPrepares(viaRound, len(call.clientLatches))
		var round *peerpb.RoundReply
		round, err = callRound(ctx, v.cfg.Replica, shard, &peerpb.RoundRequest{Prepares: call.group, PrepareLatches: call.clientLatches})
		replies = round.GetPrepares()
	}

	if err == nil && len(replies) == 0 {
		return nil, errRetryAlone
	}
	return replies, err
}

// addCall registers a call, and reports whether it was queued for the next shared round. Otherwise the caller sends a
// round of its own: a lone batch never waits, and no batch waits for more than the round in flight.
func (v *resolver) addCall(shard uint32, call *prepareCall) (shared bool) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.activeCalls[shard]++

	bytes := len(call.group)
	for _, c := range v.queuedCalls[shard] {
		bytes += len(c.group)
	}
	canShare := v.ctx != nil && v.activeCalls[shard] != 1
	if !canShare || bytes > maxSharedRoundBytes {
		return false
	}

	call.replies = make(chan []*peerpb.PrepareReply, 1)
	v.queuedCalls[shard] = append(v.queuedCalls[shard], call)
	v.startDrain(shard)
	return true
}

// removeCall undoes addCall.
func (v *resolver) removeCall(shard uint32, call *prepareCall) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.activeCalls[shard]--
	v.queuedCalls[shard] = slices.DeleteFunc(v.queuedCalls[shard], func(c *prepareCall) bool { return c == call })
}

// awaitSharedRound returns the replies to a queued call, or nil. It gives up shortly before the deadline, which leaves
// time for an individual attempt to report why the participant does not respond.
func (v *resolver) awaitSharedRound(ctx context.Context, call *prepareCall) []*peerpb.PrepareReply {
	endTrace := v.cfg.Replica.TracePrepare(ctx)
	defer endTrace()
	ctx, cancel := latch.WithEarlierDeadline(ctx)
	defer cancel()

	select {
	case replies := <-call.replies:
		return replies
	case <-ctx.Done():
		return nil
	}
}

// sendSharedRound sends resolves and queued prepares in one round, and replies to the calls. If it returns nil, the
// participant has executed the resolves.
func (v *resolver) sendSharedRound(ctx context.Context, shard uint32, resolve *peerpb.ResolveRequest, calls []*prepareCall) error {
	req := &peerpb.RoundRequest{Resolve: resolve}
	for _, c := range calls {
		c.addTo(req)
	}

	reply, err := callRound(ctx, v.cfg.Replica, shard, req)
	replies := reply.GetPrepares()
	if len(replies) == 0 {
		failCalls(calls)
		return err
	}

	for _, c := range calls {
		c.replies <- replies[:len(c.clientLatches)]
		replies = replies[len(c.clientLatches):]
	}
	return nil
}

func failCalls(calls []*prepareCall) {
	for _, c := range calls {
		c.replies <- nil
	}
}

// callRound sends a round. The result has a reply for each prepare, or none if the participant declined them all.
func callRound(ctx context.Context, r Replica, shard uint32, req *peerpb.RoundRequest) (*peerpb.RoundReply, error) {
	reply, err := r.Call(ctx, shard, &peerpb.ShardRequest{Op: &peerpb.ShardRequest_Round{Round: req}})
	if err != nil {
		return nil, err
	}

	round := reply.GetRound()
	if round == nil {
		return nil, ErrUnexpectedResponse
	}
	declined := len(round.Prepares) == 0
	if !declined && len(round.Prepares) != len(req.PrepareLatches) {
		return nil, ErrUnexpectedResponse
	}
	return round, nil
}
