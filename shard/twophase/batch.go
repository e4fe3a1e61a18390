package twophase

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/internal/backoff"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/shard/consensus"
	"github.com/kvd-io/kvd/shard/latch"
)

// ErrSendAlone is latch.ErrLocked for a write that could wait or try longer if it did not delay the rest of its message.
var ErrSendAlone = fmt.Errorf("%w: send it on its own", latch.ErrLocked)

// Result is what Execute would return for one transaction of a batch.
type Result struct {
	Outcome *fsm.Outcome
	Err     error
}

// BatchKey is what the transactions of a batch have in common. The zero value stands for a transaction that cannot be in one.
type BatchKey struct {
	shards []uint32 // including the anchor, in order
	blind  bool     // the transactions may be ordered; see fsm/ordered.go
}

// IsSet reports whether ExecuteBatch accepts the transaction.
func (k BatchKey) IsSet() bool { return len(k.shards) > 0 }

// Equal reports whether two transactions can be in the same batch.
func (k BatchKey) Equal(other BatchKey) bool {
	return k.blind == other.blind && slices.Equal(k.shards, other.shards)
}

// BatchKeyOf returns the key of a transaction that this shard decides. Ranges and leases are excluded because scanning or
// attaching them would delay the rest of a round. A single-shard transaction is included only if it can share its keys with
// the ordered intents that would otherwise block it.
func (t *Txns) BatchKeyOf(parts map[uint32]*logpb.Txn, mayBeOrdered bool) BatchKey {
	own := parts[t.cfg.Shard]
	if own == nil || t.cfg.Replica.FeatureLevel() < level.TxnRounds {
		return BatchKey{}
	}
	if len(parts) == 1 {
		joinsOrder := mayBeOrdered && fsm.IsBlind(own) && t.cfg.Replica.Intents().HasOrderedConflict(own)
		if !joinsOrder {
			return BatchKey{}
		}
	}

	key := BatchKey{shards: make([]uint32, 0, len(parts)), blind: mayBeOrdered}
	isSlow := func(a conflict.Access) bool { return a.IsRange || a.Kind == conflict.Leases }
	for shard, part := range parts {
		accesses := fsm.AppendTxnAccesses(make([]conflict.Access, 0, 4), part)
		if slices.ContainsFunc(accesses, isSlow) {
			return BatchKey{}
		}
		key.shards = append(key.shards, shard)
		key.blind = key.blind && fsm.IsBlind(part)
	}
	slices.Sort(key.shards)
	return key
}

// batch coordinates transactions that have the same Group and BatchKey. It takes the steps in the package documentation for all
// of them together:
//
//  1. beginAttempt acquires each transaction's latch, the in-memory lock on its keys in this shard, without waiting.
//  2. prepareAttempts sends each participant all its prepares in one message, a round.
//  3. decideAttempts proposes all decisions in one log entry.
//
// A batch never waits for a conflict, which may be with one of its own transactions. For example, if A and C compare and write
// the same key on this shard, A and B continue in the batch, while C leaves it in step 1 and retries in a goroutine of its own.
// If it can use waves, it first stays for a few more tries; see waves.allowsTry.
type batch struct {
	*Txns
	key     BatchKey
	term    uint64
	began   time.Time
	latches *latch.Table
	retries sync.WaitGroup // transactions that have left the batch

	// These fields describe the current try.
	try          int
	route        route
	participants []uint32      // shards that prepare, which include this one if the attempts are ordered
	missedWave   bool          // a participant of an ordered try has not responded to the sequencer
	blocked      []*batchedTxn // transactions for the next try
}

// batchedTxn is a transaction of a batch.
type batchedTxn struct {
	*Txn
	age    fsm.Age
	result *Result

	// These fields describe the current attempt.
	id             fsm.TxnID
	floor          uint64
	decision       *logpb.Decide
	mayHaveIntents bool
}

// ExecuteBatch is Execute for transactions with the same Group and BatchKey. They are prepared by one round per participant, and
// decided by one group of commands. Those that conflict or are rejected continue individually. A single-shard transaction gets
// fsm.Blocked instead, and has had no effect.
func (t *Txns) ExecuteBatch(ctx context.Context, key BatchKey, txns []*Txn) []Result {
	ctx, cancel := latch.WithEarlierDeadline(ctx)
	defer cancel()
	term, err := t.cfg.Replica.AwaitLeadership(ctx)
	if err != nil {
		return slices.Repeat([]Result{{Err: err}}, len(txns))
	}

	results := make([]Result, len(txns))
	pending := make([]*batchedTxn, len(txns))
	for i, txn := range txns {
		pending[i] = &batchedTxn{Txn: txn, age: t.ageOf(txn), result: &results[i]}
	}

	b := &batch{Txns: t, key: key, term: term, began: time.Now(), latches: t.cfg.Replica.Latches(term)}
	defer b.retries.Wait()
	for pause := txnBackoff.Min; ; pause = txnBackoff.Next(pause) {
		pending = b.attemptAll(ctx, pending)
		if len(pending) == 0 {
			return results
		}
		_ = notify.Pause(ctx, backoff.JitterAround(pause))
	}
}

// attemptAll makes one attempt at each transaction, and returns those that need another try in this batch.
func (b *batch) attemptAll(ctx context.Context, txns []*batchedTxn) (blocked []*batchedTxn) {
	b.try++
	b.missedWave = false
	b.blocked = nil
	b.chooseRoute(txns)
	if len(b.participants) == 0 {
		for _, txn := range txns {
			b.retryAlone(ctx, txn, errBlocked)
		}
		return nil
	}

	txns = slices.DeleteFunc(txns, func(txn *batchedTxn) bool { return !b.beginAttempt(ctx, txn) })
	if len(txns) > 0 {
		b.decideAttempts(ctx, b.prepareAttempts(ctx, txns))
	}
	return b.blocked
}

// chooseRoute decides whether the next attempts travel in a wave, and whether they are ordered.
func (b *batch) chooseRoute(txns []*batchedTxn) {
	b.route = route{}
	// Others are waiting for the keys of a client latch, and a wave takes longer than a round.
	hasClientLatch := slices.ContainsFunc(txns, func(txn *batchedTxn) bool { return txn.ClientLatch != 0 })
	if w := b.waves.Load(); w != nil && !hasClientLatch {
		if len(b.key.shards) == 1 {
			w.noteBlindConflict()
		}
		b.route = w.chooseRoute(b.key.blind)
	}

	b.participants = b.key.shards
	if !b.route.isOrdered() {
		b.participants = slices.DeleteFunc(slices.Clone(b.key.shards), func(shard uint32) bool { return shard == b.cfg.Shard })
	}
}

// beginAttempt starts an attempt and acquires its latch on this shard. It returns false if the attempt has ended.
func (b *batch) beginAttempt(ctx context.Context, txn *batchedTxn) bool {
	if out, ok := b.cfg.Replica.RecordedOutcome(txn.Group.ClientId, txn.Seq); ok {
		b.setResult(txn, new(out), nil)
		return false
	}

	var ok bool
	txn.id, txn.floor, ok = b.attempts.begin(b.term, txn.Txn)
	if !ok {
		txn.result.Err = b.cfg.Replica.NotLeader()
		return false
	}
	txn.decision = &logpb.Decide{Id: txn.id.PB(), Participants: b.participants}
	txn.mayHaveIntents = false
	b.cfg.OnStep(StepBegun)
	if b.route.isOrdered() {
		return true // this shard's round acquires the latch
	}

	err := b.latches.TryAcquire(latch.Request{
		ID:             latch.ID{Txn: txn.id},
		Age:            txn.age,
		Accesses:       fsm.AccessesOf(txn.Parts[b.cfg.Shard]),
		OwnClientLatch: txn.ClientLatch,
	})
	switch {
	case errors.Is(err, latch.ErrDied):
		b.endAttempt(ctx, txn, nil /* out */, errDied)
	case errors.Is(err, latch.ErrLocked):
		b.endAttempt(ctx, txn, nil /* out */, errBlocked)
	case err != nil:
		b.endAttempt(ctx, txn, nil /* out */, errRetryAlone)
	}
	return err == nil
}

// decideAttempts decides prepared attempts, and passes the decisions to the participants.
func (b *batch) decideAttempts(ctx context.Context, prepared preparedAttempts) {
	txns := prepared.txns
	if len(txns) == 0 {
		return
	}

	commands := make([]*logpb.Command, len(txns))
	for i, txn := range txns {
		commands[i] = b.decideCommand(txn.Txn, txn.decision)
	}

	start := time.Now()
	outcomes, proposeErr := b.proposeDecisions(ctx, txns[0].Group, commands, prepared.maxRevision, prepared.nextWaveEnded)
	if w := b.waves.Load(); w != nil {
		w.noteDecision(time.Since(start), prepared.nextWaveEnded != nil)
	}

	if errors.Is(proposeErr, consensus.ErrOutcomeUnknown) {
		// The decisions may still commit, so the attempts stay live until the term is over (invariant 11).
		for _, txn := range txns {
			b.releaseOwnLatch(txn)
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
		resolutions[i] = newResolution(txn.decision.Id, out, txn.Txn)
		b.endAttempt(ctx, txn, out, err)
	}

	if slices.ContainsFunc(resolutions, func(res *resolution) bool { return res.pb.Committed }) {
		b.cfg.OnStep(StepDecided)
	}
	if prepared.nextWaveEnded != nil {
		b.route.waves.enqueue(b.participants, resolutions)
	} else {
		b.resolver.enqueue(b.participants, resolutions...)
	}
}

// endAttempt ends an attempt that is decided or never will be. It sets the result, or arranges for a retry.
func (b *batch) endAttempt(ctx context.Context, txn *batchedTxn, out *fsm.Outcome, err error) {
	b.attempts.end(txn.id)
	b.releaseOwnLatch(txn)
	b.metrics.countAttempt(out, err)

	isConflict := errors.Is(err, errDied) || errors.Is(err, errBlocked)
	mayRetry := isConflict && b.mayRetryInWave(ctx, txn)
	switch {
	case mayRetry && txn.LimitsWait && b.try >= maxWaveTries:
		b.setResult(txn, nil /* out */, ErrSendAlone)
	case mayRetry:
		b.blocked = append(b.blocked, txn)
	case errors.Is(err, errRetry):
		b.retryAlone(ctx, txn, err)
	default:
		b.setResult(txn, out, err)
	}
}

// releaseOwnLatch undoes beginAttempt. The latch of an ordered attempt belongs to its intent, as on the other shards.
func (b *batch) releaseOwnLatch(txn *batchedTxn) {
	if !b.route.isOrdered() {
		b.latches.Release(latch.ID{Txn: txn.id})
	}
}

// mayRetryInWave is called after a conflict, and reports whether the transaction gets another try in a wave.
func (b *batch) mayRetryInWave(ctx context.Context, txn *batchedTxn) bool {
	w := b.waves.Load()
	if w == nil || txn.ClientLatch != 0 || ctx.Err() != nil {
		return false
	}
	if b.key.blind {
		w.noteBlindConflict()
	}

	// A blind transaction that can be ordered uses all its time. If it joined a queue of client latches at once, so would those that
	// it blocks, and the queue would never end.
	letsQueueDrain := b.key.blind && !b.missedWave
	hasTries := b.try < maxWaveTries || letsQueueDrain
	return hasTries && time.Since(b.began) < maxWaveTime && w.allowsTry(b.key.blind)
}

// retryAlone makes a transaction leave the batch. cause wraps errRetry.
func (b *batch) retryAlone(ctx context.Context, txn *batchedTxn, cause error) {
	if len(b.key.shards) == 1 {
		txn.result.Outcome = &fsm.Outcome{Code: fsm.Blocked}
		return
	}
	b.retries.Go(func() {
		out, err := b.retry(ctx, txn.Txn, txn.age, cause)
		b.setResult(txn, out, err)
	})
}

// setResult completes a transaction. It releases the client's latch without waiting for the rest of the batch, which may
// be blocked by that latch.
func (b *batch) setResult(txn *batchedTxn, out *fsm.Outcome, err error) {
	*txn.result = Result{out, err}
	if err == nil && txn.ClientLatch != 0 {
		b.latches.Release(latch.ID{ClientLatch: txn.ClientLatch})
	}
}
