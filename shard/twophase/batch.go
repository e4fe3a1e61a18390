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
//
// It takes the steps in the package documentation for all of them together:
//
//  1. beginAttempt acquires each transaction's latch, the in-memory lock on its keys in this shard, without waiting.
//  2. prepareAttempts sends all prepares to the participant in one message, a round.
//  3. decideAttempts proposes all decisions in one log entry.
//
// A batch never waits for a conflict, which may be with one of its own transactions. For example, if A and C write the same
// key on this shard, A and B continue in the batch, while C leaves it in step 1 and retries in a goroutine of its own.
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
		accesses := fsm.AppendTxnAccesses(make([]conflict.Access, 0, 4), part)
		if slices.ContainsFunc(accesses, isSlow) {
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

	b := &batch{
		Txns:         t,
		participants: []uint32{participant},
		term:         term,
		latches:      t.cfg.Replica.Latches(term),
	}
	results := make([]Result, len(txns))
	begun := make([]*batchedTxn, 0, len(txns))
	for i := range txns {
		txn := &batchedTxn{Txn: txns[i], age: t.ageOf(txns[i]), result: &results[i]}
		if b.beginAttempt(ctx, txn) {
			begun = append(begun, txn)
		}
	}

	prepared, above := b.prepareAttempts(ctx, begun)
	b.decideAttempts(ctx, prepared, above)
	b.retries.Wait()
	return results
}

// beginAttempt starts an attempt and acquires its latch on this shard. It returns false if txn has left the batch.
func (b *batch) beginAttempt(ctx context.Context, txn *batchedTxn) bool {
	if out, ok := b.cfg.Replica.RecordedOutcome(txn.Group.ClientId, txn.Seq); ok {
		b.setResult(txn, new(out), nil)
		return false
	}

	id, floor, ok := b.attempts.begin(b.term, txn.Txn)
	if !ok {
		txn.result.Err = b.cfg.Replica.NotLeader()
		return false
	}
	txn.id = id
	b.cfg.OnStep(StepBegun)

	err := b.latches.TryAcquire(latch.Request{
		ID:             latch.ID{Txn: id},
		Age:            txn.age,
		Accesses:       fsm.AccessesOf(txn.Parts[b.cfg.Shard]),
		OwnClientLatch: txn.ClientLatch,
	})
	switch {
	case errors.Is(err, latch.ErrDied):
		b.endAttempt(ctx, txn, nil /* out */, errDied)
	case err != nil:
		b.endAttempt(ctx, txn, nil /* out */, errRetryAlone)
	default:
		txn.prepare = logpb.Prepare{
			Id:    id.PB(),
			Floor: floor,
			Age:   txn.age.PB(),
			Txn:   txn.Parts[b.participants[0]],
		}
	}
	return err == nil
}

// prepareAttempts returns the attempts that the participant has prepared and their highest revision. It ends the others.
func (b *batch) prepareAttempts(ctx context.Context, txns []*batchedTxn) (prepared []*batchedTxn, maxRevision uint64) {
	if len(txns) == 0 {
		return nil, 0
	}

	commands := make([]*logpb.Command, len(txns))
	clientLatches := make([]uint64, len(txns))
	for i, txn := range txns {
		commands[i] = &logpb.Command{Op: &logpb.Command_Prepare{Prepare: &txn.prepare}}
		clientLatches[i] = txn.ClientLatch
	}

	start := time.Now()
	replies, err := b.resolver.prepare(ctx, b.participants[0], commands, clientLatches)
	if err != nil {
		for _, txn := range txns {
			b.endAttempt(ctx, txn, nil /* out */, err)
			// The participant may have prepared the part despite the error.
			abort := newResolution(txn.prepare.Id, nil /* out */, 0 /* clientLatch */)
			b.resolver.enqueue(b.participants, abort)
		}
		return nil, 0
	}

	prepared = make([]*batchedTxn, 0, len(txns))
	for i, txn := range txns {
		if err := roundError(replies[i]); err != nil {
			// There is no intent to abort. If a delayed duplicate of the round creates one, the participant's sweep finds it.
			b.endAttempt(ctx, txn, nil /* out */, err)
			continue
		}
		txn.compareFailed = fsm.Code(replies[i].Code) == fsm.ElseExecuted
		maxRevision = max(maxRevision, replies[i].Revision)
		prepared = append(prepared, txn)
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
	for i, txn := range txns {
		decision := &logpb.Decide{Id: txn.prepare.Id, CompareFailed: txn.compareFailed, Participants: b.participants}
		commands[i] = b.decideCommand(txn.Txn, decision)
	}

	outcomes, proposeErr := b.proposeDecisions(ctx, txns[0].Group, commands, above)
	if errors.Is(proposeErr, consensus.ErrOutcomeUnknown) {
		// The decisions may still commit, so the attempts stay live until the term is over (invariant 11).
		for _, txn := range txns {
			b.latches.Release(latch.ID{Txn: txn.id})
			b.metrics.countAttempt(nil, proposeErr)
			txn.result.Err = proposeErr
		}
		return
	}
	if proposeErr != nil && len(txns) > 1 {
		// A full disk rejects the whole group, including transactions that only delete.
		proposeErr = errRetryAlone
	}

	resolutions := make([]*resolution, len(txns))
	for i, txn := range txns {
		var out *fsm.Outcome
		err := proposeErr
		if err == nil {
			out, err = decisionResult(&outcomes[i])
		}
		resolutions[i] = newResolution(txn.prepare.Id, out, txn.ClientLatch)
		b.endAttempt(ctx, txn, out, err)
	}

	if slices.ContainsFunc(resolutions, func(res *resolution) bool { return res.pb.Committed }) {
		b.cfg.OnStep(StepDecided)
	}
	b.resolver.enqueue(b.participants, resolutions...)
}

// endAttempt ends an attempt that is decided or never will be. It sets the result, or retries the transaction individually.
func (b *batch) endAttempt(ctx context.Context, txn *batchedTxn, out *fsm.Outcome, err error) {
	b.attempts.end(txn.id)
	b.latches.Release(latch.ID{Txn: txn.id})
	b.metrics.countAttempt(out, err)
	if errors.Is(err, errRetry) {
		b.retries.Go(func() {
			out, err := b.retry(ctx, txn.Txn, txn.age, err)
			b.setResult(txn, out, err)
		})
		return
	}
	b.setResult(txn, out, err)
}

// setResult completes a transaction. It releases the client's latch without waiting for the rest of the batch, which may
// be blocked by that latch.
func (b *batch) setResult(txn *batchedTxn, out *fsm.Outcome, err error) {
	*txn.result = Result{out, err}
	if err == nil && txn.ClientLatch != 0 {
		b.latches.Release(latch.ID{ClientLatch: txn.ClientLatch})
	}
}
