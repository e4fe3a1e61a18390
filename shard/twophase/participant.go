package twophase

import (
	"context"
	"errors"
	"fmt"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/shard/latch"
)

// Serve handles two-phase commit requests from other shards.
func (t *Txns) Serve(ctx context.Context, req *peerpb.ShardRequest) (*peerpb.ShardReply, error) {
	switch op := req.Op.(type) {
	case *peerpb.ShardRequest_Prepare:
		reply, err := t.prepare(ctx, op.Prepare, req.ClientLatch)
		return &peerpb.ShardReply{Result: &peerpb.ShardReply_Prepare{Prepare: reply}}, err
	case *peerpb.ShardRequest_Resolve:
		err := t.resolve(ctx, op.Resolve)
		return &peerpb.ShardReply{Result: &peerpb.ShardReply_Resolve{Resolve: &peerpb.ResolveReply{}}}, err
	case *peerpb.ShardRequest_Round:
		reply, err := t.serveRound(ctx, op.Round)
		return &peerpb.ShardReply{Result: &peerpb.ShardReply_Round{Round: reply}}, err
	case *peerpb.ShardRequest_Turn:
		reply, err := t.serveTurn(ctx, op.Turn)
		return &peerpb.ShardReply{Result: &peerpb.ShardReply_Turn{Turn: reply}}, err
	case *peerpb.ShardRequest_Inquire:
		reply, err := t.inquire(ctx, op.Inquire.Ids)
		return &peerpb.ShardReply{Result: &peerpb.ShardReply_Inquire{Inquire: reply}}, err
	}
	return nil, fmt.Errorf("shard %d: unknown kind of request", t.cfg.Shard)
}

// prepare prepares this shard's part of a transaction that another shard decides, unless its keys are latched. It is
// idempotent. clientLatch is the number of the client's own latch, or 0.
func (t *Txns) prepare(ctx context.Context, prep *logpb.Prepare, clientLatch uint64) (*peerpb.PrepareReply, error) {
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
		MovesSlots:     movesSlots,
		OwnClientLatch: clientLatch,
	}
	err = t.acquireLatch(ctx, latches, latchReq)
	switch {
	case errors.Is(err, latch.ErrConflict):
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
	outcomes, err := t.cfg.Replica.ProposeStep(ctx, group, 0 /* above */, nil /* onQueued */)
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
	if len(resolves)+len(req.GetClientLatches()) == 0 {
		return nil
	}
	term, err := t.cfg.Replica.AwaitLeadership(ctx)
	if err != nil {
		return err
	}

	latches := t.cfg.Replica.Latches(term)
	if len(resolves) == 0 {
		releaseLatches(latches, req)
		return nil
	}

	group, above := t.resolveGroup(resolves)
	t.cfg.OnStep(StepResolve)
	hurry := t.laziness.hurried.Wait()
	releaseLatches(latches, req)

	var outcomes []fsm.Outcome
	if req.Lazy && !t.isAwaited(resolves) {
		// The keys must not stay locked because the anchor fails during the wait.
		outcomes, err = t.cfg.Replica.ProposeLazily(context.WithoutCancel(ctx), group, above, hurry)
	} else {
		outcomes, err = t.cfg.Replica.ProposeStep(ctx, group, above, nil /* onQueued */)
	}
	if err != nil {
		return err
	}

	t.cfg.OnStep(StepResolved)
	return t.checkResolved(resolves, outcomes)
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

// releaseLatches ends the latches of resolves that are about to be queued for the log, so that the next prepare can share their
// entry. If a command gets ahead of its resolve after all, the intent blocks it, and it is retried.
func releaseLatches(latches *latch.Table, req *peerpb.ResolveRequest) {
	for _, op := range req.GetResolves() {
		latches.Release(latch.ID{Txn: fsm.TxnIDOf(op.Id)})
	}
	for _, number := range req.GetClientLatches() {
		latches.Release(latch.ID{ClientLatch: number})
	}
}

// checkResolved returns an error if any resolve was rejected. outcomes[i] is the outcome of resolves[i].
func (t *Txns) checkResolved(resolves []*logpb.Resolve, outcomes []fsm.Outcome) (err error) {
	for i, op := range resolves {
		if code := outcomes[i].Code; code != fsm.OK {
			err = errors.Join(err, fmt.Errorf("resolve transaction %s on shard %d: %s", fsm.TxnIDOf(op.Id), t.cfg.Shard, code))
		}
	}
	return err
}
