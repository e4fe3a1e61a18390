package twophase

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/shard/consensus"
	"github.com/kvd-io/kvd/shard/latch"
)

// Result is what Execute would return for one transaction of a batch.
type Result struct {
	Outcome *fsm.Outcome
	Err     error
}

// batch coordinates the first attempts of transactions that have the same Group and the same single participant.
type batch struct {
	*Txns
	participants []uint32 // has one element
	term         uint64
	latches      *latch.Table
	retries      sync.WaitGroup // transactions that have left the batch
}

// batchedTxn is a transaction of a batch.
type batchedTxn struct {
	*Txn
	age           fsm.Age
	id            fsm.TxnID
	prepare       logpb.Prepare
	compareFailed bool // a compare failed on the participant
	result        *Result
}

// RoundParticipant returns the only participant of a transaction that ExecuteBatch accepts, or 0 if it needs Execute.
// Ranges and leases are excluded because scanning or attaching them would delay the rest of a round.
func (t *Txns) RoundParticipant(parts map[uint32]*logpb.Txn) (participant uint32) {
	if len(parts) != 2 || parts[t.cfg.Shard] == nil || t.cfg.Replica.FeatureLevel() < level.TxnRounds {
		return 0
	}
	isSlow := func(a conflict.Access) bool { return a.IsRange || a.Kind == conflict.Leases }
	for shard, part := range parts {
		if slices.ContainsFunc(fsm.AppendTxnAccesses(make([]conflict.Access, 0, 4), part), isSlow) {
			return 0
		}
		if shard != t.cfg.Shard {
			participant = shard
		}
	}
	return participant
}

// ExecuteBatch is Execute for transactions with the same Group and RoundParticipant. They are prepared by one round and
// decided by one group of commands. Those that conflict or are rejected continue individually.
func (t *Txns) ExecuteBatch(ctx context.Context, participant uint32, txns []*Txn) []Result {
	ctx, cancel := latch.WithEarlierDeadline(ctx)
	defer cancel()
	term, err := t.cfg.Replica.AwaitLeadership(ctx)
	if err != nil {
		return slices.Repeat([]Result{{Err: err}}, len(txns))
	}

	b := &batch{Txns: t, participants: []uint32{participant}, term: term, latches: t.cfg.Replica.Latches(term)}
	results := make([]Result, len(txns))
	begun := make([]*batchedTxn, 0, len(txns))
	for i := range txns {
		x := &batchedTxn{Txn: txns[i], age: t.ageOf(txns[i]), result: &results[i]}
		if b.beginAttempt(ctx, x) {
			begun = append(begun, x)
		}
	}

	prepared, above := b.prepareAttempts(ctx, begun)
	b.decideAttempts(ctx, prepared, above)
	b.retries.Wait()
	return results
}

// beginAttempt starts an attempt and acquires its latch on this shard. It returns false if x has left the batch.
func (b *batch) beginAttempt(ctx context.Context, x *batchedTxn) bool {
	if out, ok := b.cfg.Replica.RecordedOutcome(x.Group.ClientId, x.Seq); ok {
		b.setResult(x, new(out), nil)
		return false
	}

	id, floor, ok := b.attempts.begin(b.term, x.Txn)
	if !ok {
		x.result.Err = b.cfg.Replica.NotLeader()
		return false
	}
	x.id = id
	b.cfg.OnStep(StepBegun)

	err := b.latches.TryAcquire(latch.Request{
		ID:             latch.ID{Txn: id},
		Age:            x.age,
		Accesses:       fsm.AccessesOf(x.Parts[b.cfg.Shard]),
		OwnClientLatch: x.ClientLatch,
	})
	switch {
	case errors.Is(err, latch.ErrDied):
		b.endAttempt(ctx, x, nil, errDied)
	case err != nil:
		b.endAttempt(ctx, x, nil, errRetryAlone)
	default:
		x.prepare = logpb.Prepare{Id: id.PB(), Floor: floor, Age: x.age.PB(), Txn: x.Parts[b.participants[0]]}
	}
	return err == nil
}

// prepareAttempts returns the attempts that the participant has prepared and their highest revision. It ends the others.
func (b *batch) prepareAttempts(ctx context.Context, txns []*batchedTxn) (prepared []*batchedTxn, maxRevision uint64) {
	if len(txns) == 0 {
		return nil, 0
	}

	commands, clientLatches := make([]*logpb.Command, len(txns)), make([]uint64, len(txns))
	for i, x := range txns {
		commands[i] = &logpb.Command{Op: &logpb.Command_Prepare{Prepare: &x.prepare}}
		clientLatches[i] = x.ClientLatch
	}

	start := time.Now()
	replies, err := b.resolver.prepare(ctx, b.participants[0], commands, clientLatches)
	if err != nil {
		for _, x := range txns {
			b.endAttempt(ctx, x, nil, err)
			b.resolver.enqueue(b.participants, newResolution(x.prepare.Id, nil, 0))
		}
		return nil, 0
	}

	prepared = make([]*batchedTxn, 0, len(txns))
	for i, x := range txns {
		if err := roundError(replies[i]); err != nil {
			// There is no intent to abort. If a delayed duplicate of the round creates one, the participant's sweep finds it.
			b.endAttempt(ctx, x, nil, err)
			continue
		}
		x.compareFailed = fsm.Code(replies[i].Code) == fsm.ElseExecuted
		maxRevision = max(maxRevision, replies[i].Revision)
		prepared = append(prepared, x)
	}
	b.metrics.observePhase(phasePrepare, start, len(prepared))
	return prepared, maxRevision
}

// roundError returns nil if a round has prepared a part, and otherwise how to retry its transaction.
func roundError(reply *peerpb.PrepareReply) error {
	switch {
	case reply.LostConflict:
		return errDied
	case !tookEffect(fsm.Code(reply.Code)):
		return errRetryAlone
	}
	return nil
}

// decideAttempts decides prepared attempts at revisions higher than above, and passes the decisions to the resolver.
func (b *batch) decideAttempts(ctx context.Context, txns []*batchedTxn, above uint64) {
	if len(txns) == 0 {
		return
	}

	commands := make([]*logpb.Command, len(txns))
	for i, x := range txns {
		commands[i] = b.decideCommand(x.Txn, &logpb.Decide{Id: x.prepare.Id, CompareFailed: x.compareFailed, Participants: b.participants})
	}

	outcomes, proposeErr := b.proposeDecisions(ctx, txns[0].Group, commands, above)
	if errors.Is(proposeErr, consensus.ErrOutcomeUnknown) {
		// The decisions may still commit, so the attempts stay live until the term is over (invariant 11).
		for _, x := range txns {
			b.latches.Release(latch.ID{Txn: x.id})
			b.metrics.countAttempt(nil, proposeErr)
			x.result.Err = proposeErr
		}
		return
	}
	if proposeErr != nil && len(txns) > 1 {
		proposeErr = errRetryAlone // a full disk rejects the whole group, including transactions that only delete
	}

	resolutions := make([]*resolution, len(txns))
	for i, x := range txns {
		var out *fsm.Outcome
		err := proposeErr
		if err == nil {
			out, err = decisionResult(&outcomes[i])
		}
		resolutions[i] = newResolution(x.prepare.Id, out, x.ClientLatch)
		b.endAttempt(ctx, x, out, err)
	}

	if slices.ContainsFunc(resolutions, func(res *resolution) bool { return res.pb.Committed }) {
		b.cfg.OnStep(StepDecided)
	}
	b.resolver.enqueue(b.participants, resolutions...)
}

// endAttempt ends an attempt that is decided or never will be. It sets the result, or retries the transaction individually.
func (b *batch) endAttempt(ctx context.Context, x *batchedTxn, out *fsm.Outcome, err error) {
	b.attempts.end(x.id)
	b.latches.Release(latch.ID{Txn: x.id})
	b.metrics.countAttempt(out, err)
	if errors.Is(err, errRetry) {
		b.retries.Go(func() {
			out, err := b.retry(ctx, x.Txn, x.age, err)
			b.setResult(x, out, err)
		})
		return
	}
	b.setResult(x, out, err)
}

// setResult completes a transaction. It releases the client's latch without waiting for the rest of the batch, which may
// be blocked by that latch.
func (b *batch) setResult(x *batchedTxn, out *fsm.Outcome, err error) {
	*x.result = Result{out, err}
	if err == nil && x.ClientLatch != 0 {
		b.latches.Release(latch.ID{ClientLatch: x.ClientLatch})
	}
}
