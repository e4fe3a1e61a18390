package twophase

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/shard/latch"
)

// Serve handles two-phase commit requests from other shards.
func (t *Txns) Serve(ctx context.Context, req *peerpb.ShardRequest) (*peerpb.ShardReply, error) {
	switch op := req.Op.(type) {
	case *peerpb.ShardRequest_Prepare:
		reply, err := t.prepare(ctx, op.Prepare, req.ClientLatch, req.LimitsWait)
		return &peerpb.ShardReply{Result: &peerpb.ShardReply_Prepare{Prepare: reply}}, err
	case *peerpb.ShardRequest_Resolve:
		err := t.resolve(ctx, op.Resolve)
		return &peerpb.ShardReply{Result: &peerpb.ShardReply_Resolve{Resolve: &peerpb.ResolveReply{}}}, err
	case *peerpb.ShardRequest_Round:
		start := time.Now()
		reply, err := t.serveRound(ctx, op.Round)
		if reply != nil {
			reply.ServedNs = int64(time.Since(start))
		}
		return &peerpb.ShardReply{Result: &peerpb.ShardReply_Round{Round: reply}}, err
	case *peerpb.ShardRequest_Wave:
		reply, err := t.serveWave(ctx, op.Wave)
		return &peerpb.ShardReply{Result: &peerpb.ShardReply_Wave{Wave: reply}}, err
	case *peerpb.ShardRequest_Inquire:
		reply, err := t.inquire(ctx, op.Inquire.Ids)
		return &peerpb.ShardReply{Result: &peerpb.ShardReply_Inquire{Inquire: reply}}, err
	}
	return nil, fmt.Errorf("shard %d: unknown kind of request", t.cfg.Shard)
}

// prepare prepares this shard's part of a transaction that another shard decides, once its latch is granted. It is
// idempotent. clientLatch is the number of the client's own latch, or 0.
func (t *Txns) prepare(ctx context.Context, prep *logpb.Prepare, clientLatch uint64, limitsWait bool) (*peerpb.PrepareReply, error) {
	term, err := t.cfg.Replica.AwaitLeadership(ctx)
	if err != nil {
		return nil, err
	}
	_, layout := t.cfg.Replica.Slots()
	if err := t.cfg.Replica.EnsureAttachments(ctx, prep.Txn); err != nil {
		return nil, err
	}

	id := latch.ID{Txn: fsm.TxnIDOf(prep.Id)}
	latches := t.cfg.Replica.Latches(term)
	movesSlots := len(prep.Slots) > 0
	latchReq := latch.Request{
		ID:             id,
		Age:            fsm.AgeOf(prep.Age),
		Accesses:       accessesOf(prep.Txn, movesSlots),
		OwnClientLatch: clientLatch,
	}
	err = t.acquireLatch(ctx, latches, latchReq, movesSlots, limitsWait)
	switch {
	case errors.Is(err, latch.ErrDied):
		return &peerpb.PrepareReply{LostConflict: true}, nil
	case errors.Is(err, latch.ErrClosed):
		return nil, t.cfg.Replica.NotLeader()
	case errors.Is(err, latch.ErrFull):
		return &peerpb.PrepareReply{Code: uint32(fsm.LimitReached)}, nil
	case err != nil:
		return nil, err
	}

	t.cfg.OnStep(StepPrepare)
	command := &logpb.Command{Op: &logpb.Command_Prepare{Prepare: prep}}
	group := &logpb.Group{Commands: []*logpb.Command{command}}
	outcomes, err := t.cfg.Replica.ProposeToCompletion(ctx, group, 0 /* above */)
	if err != nil {
		// Either nothing was prepared, or leadership was lost along with its latches.
		latches.ReleaseShare(id)
		return nil, err
	}
	t.cfg.OnStep(StepPrepared)

	out := &outcomes[0]
	_, currentLayout := t.cfg.Replica.Slots()
	out.CorrectForLayout(layout, currentLayout)
	if !tookEffect(out.Code) || movesSlots {
		// Nothing is left to protect: the part was rejected, or the shard has given up the slots.
		latches.ReleaseShare(id)
	}
	return &peerpb.PrepareReply{
		Code:        uint32(out.Code),
		Revision:    out.Revision,
		RangeCounts: out.RangeCounts,
		Rejections:  out.Rejections.PB(),
	}, nil
}

// resolve executes or drops prepared parts, as their anchors have decided. It also releases client latches.
func (t *Txns) resolve(ctx context.Context, req *peerpb.ResolveRequest) error {
	resolves := req.GetResolves()
	if len(resolves) == 0 {
		return nil
	}
	term, err := t.cfg.Replica.AwaitLeadership(ctx)
	if err != nil {
		return err
	}

	latches := t.cfg.Replica.Latches(term)
	group, above := t.resolveGroup(resolves)
	t.cfg.OnStep(StepResolve)
	hurry := t.laziness.hurried.Wait()
	awaited := t.markResolving(latches, resolves)

	var outcomes []fsm.Outcome
	if req.Lazy && !awaited {
		// The keys must not stay locked because the anchor fails during the wait.
		outcomes, err = t.cfg.Replica.ProposeLazily(context.WithoutCancel(ctx), group, above, hurry)
	} else {
		outcomes, err = t.cfg.Replica.Propose(ctx, group, above)
	}
	if err != nil {
		return err
	}

	t.cfg.OnStep(StepResolved)
	return t.releaseResolved(latches, resolves, outcomes, req.ClientLatches)
}

// resolveGroup returns the commands for resolves, and the revision above which they must be proposed. It advances the
// clock to that revision.
func (t *Txns) resolveGroup(resolves []*logpb.Resolve) (group *logpb.Group, above uint64) {
	group = &logpb.Group{Commands: make([]*logpb.Command, len(resolves))}
	for i, op := range resolves {
		group.Commands[i] = &logpb.Command{Op: &logpb.Command_Resolve{Resolve: op}}
		above = max(above, op.Revision)
	}
	t.cfg.Clock.ObserveIssued(above)
	return group, above
}

// releaseResolved releases the latches of applied resolves. outcomes[i] is the outcome of resolves[i]. It returns an error
// if any resolve was rejected.
func (t *Txns) releaseResolved(
	latches *latch.Table, resolves []*logpb.Resolve, outcomes []fsm.Outcome, clientLatches []uint64,
) (err error) {
	for i := range resolves {
		id := fsm.TxnIDOf(resolves[i].Id)
		if code := outcomes[i].Code; code != fsm.OK {
			err = errors.Join(err, fmt.Errorf("resolve transaction %s on shard %d: %s", id, t.cfg.Shard, code))
			continue
		}
		latches.Release(latch.ID{Txn: id})
	}

	for _, number := range clientLatches {
		latches.Release(latch.ID{ClientLatch: number})
	}
	return err
}
