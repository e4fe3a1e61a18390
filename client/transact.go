package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/internal/timing"
)

// This file has the retry loop of Transact. A single attempt is a Tx (see tx.go).
//
// The first attempt is purely optimistic. To keep a transaction from starving, retries may get one of two protections. A latch
// (keyLatch) briefly keeps other writers away from the keys. A snapshot (txSnapshot) delays no writer, and spares a read-only
// attempt its validation, but works only without fences. The choice depends on the attempt that conflicted:
//
//   - If it had writes, the next attempt gets an exclusive latch on everything that it read or wrote.
//   - If it was read-only and among the first attemptsBeforeDelay, the next one reads at a newer revision, from a snapshot
//     if it is on one shard.
//   - After that, it gets such a snapshot or else a shared latch. Both are widened to nearby keys, in case the function reads
//     different keys each time. Once they need no widening, the latch only serves to take a snapshot across shards.

// Transact runs fn as an optimistic transaction: it commits the writes of fn atomically, provided that nothing fn has
// read has changed. Otherwise it retries fn after a backoff, so fn must have no side effects that are unsafe to repeat.
// Transact returns the revision of the transaction.
//
// fn can be retried even without contention. Its first reads may be older than the call, and lack the latest writes of
// this client itself. Such an attempt is never committed.
//
// If fn fails, nothing is written. Transact then checks what fn has read. If all of it was valid at a single point in
// time after the call, Transact returns the error of fn unchanged. Otherwise fn runs again. If ctx is done or a shard
// is unavailable, the client cannot check this. Then Transact may return an error that says so, with the text of fn's
// error.
//
// To commit only while a lock is held, call Tx.Fence in fn.
//
// Other errors:
//   - ErrFenced: a lock of Tx.Fence is not held. Nothing was written, and fn does not run again.
//   - *BoundError: an increment would cross its Min or Max. Nothing was written, and fn does not run again.
//   - *ConflictError, which matches ErrConflict: every attempt conflicted until the deadline. Without a deadline in the
//     context, Config.Timeout applies. Finding the key can take another 250 ms.
//   - context.DeadlineExceeded: if fn has used up the time, the error says "too slow". After an earlier conflict, it also
//     matches ErrConflict.
//   - any error from Txn
func (c *Client) Transact(ctx context.Context, fn func(tx *Tx) error) (uint64, error) {
	if c.cluster.Closing() {
		return 0, &Error{Op: "transact", Err: ErrClosed}
	}

	retry := c.cluster.NewRetry(ctx)
	ctx, cancel := context.WithDeadline(ctx, retry.Deadline)
	defer cancel()
	next := nextTx{client: c, clusterEra: retry.ClusterEra, seenRevision: c.cluster.Revision()}
	defer func() { next.latch.release(ctx) }()

	history := txHistory{timeout: retry.TimeLeft()}
	for attempt := 1; ; attempt++ {
		start := time.Now()
		tx := next.newAttempt(ctx, attempt)
		var fnTook time.Duration
		revision, err := tx.run(func(tx *Tx) error {
			defer func() { fnTook = time.Since(start) }()
			return fn(tx)
		})
		outOfTime := ctx.Err() != nil || retry.TimeLeft() <= 0 // an RPC may time out just before ctx does
		retryTimedOut := err != nil && attempt > 1 && outOfTime
		history.noteRun(fnTook, retry.Deadline.Sub(start))
		switch {
		case errors.Is(err, ErrFenced), errors.Is(err, ErrOutOfBounds):
			return 0, err
		case retryTimedOut && !outranksConflict(err):
			next.latch.release(ctx)
			return 0, history.conflictError(ctx)
		case history.wasTooSlow && isPlainTimeout(err):
			return 0, fmt.Errorf("%w: %s", err, history.tooSlowText())
		case err != nil:
			return 0, err
		case !tx.hasConflict && len(tx.writes) == 0: // no commit has released the latch
			return revision, nil
		case !tx.hasConflict:
			next.latch.releaseUnusedShards(ctx, c, tx.spans())
			next.latch = keyLatch{}
			return revision, nil
		}

		history.noteConflict(tx)
		took := time.Since(start)
		if len(tx.writes) > 0 && !next.latch.granted() {
			// The commit has waited in the queue of its keys. If that counted, the latch would grow with the number of waiters, and
			// so would the delay when its holder is lost.
			took = fnTook
		}
		retryNow := next.prepareRetry(ctx, tx, attempt, took)
		if !retryNow {
			if err := notify.Pause(ctx, retry.NextPause()); err != nil {
				return 0, history.conflictError(ctx)
			}
		}
		if ctx.Err() != nil {
			next.latch.release(ctx)
			return 0, history.conflictError(ctx)
		}
	}
}

// txHistory records what a transaction has spent its time on, to explain a timeout.
type txHistory struct {
	timeout    time.Duration
	conflicts  int
	lastLost   *Tx           // the last attempt that has conflicted
	fnTook     time.Duration // in the last attempt
	wasTooSlow bool          // the function has had most of the timeout, and has still missed the deadline
}

// noteRun records a run of the function, which began timeLeft before the deadline.
func (h *txHistory) noteRun(fnTook, timeLeft time.Duration) {
	h.fnTook = fnTook
	h.wasTooSlow = fnTook >= timeLeft && timeLeft > h.timeout/2
}

func (h *txHistory) noteConflict(tx *Tx) {
	h.conflicts++
	h.lastLost = tx
}

func (h *txHistory) tooSlowText() string {
	return fmt.Sprintf("the transaction was too slow: its function ran for %v, and the timeout is %v",
		h.fnTook.Round(time.Millisecond), h.timeout.Round(time.Millisecond))
}

// conflictError returns the error of a transaction that has run out of time after at least one conflict.
func (h *txHistory) conflictError(ctx context.Context) error {
	cause := cmp.Or(ctx.Err(), context.DeadlineExceeded)
	conflict := h.lastLost.findConflict(ctx)
	if h.wasTooSlow {
		return &Error{Op: "transact", Err: fmt.Errorf("%s (after a %w): %w", h.tooSlowText(), conflict, cause)}
	}

	attempts := "1 attempt"
	if h.conflicts > 1 {
		attempts = fmt.Sprintf("%d attempts", h.conflicts)
	}
	return &Error{
		Op: "transact",
		Err: fmt.Errorf("%w: %s conflicted with concurrent writes, and the function last ran for %v: %w",
			conflict, attempts, h.fnTook.Round(time.Millisecond), cause),
	}
}

// isPlainTimeout reports whether a call of the client has run out of time, although it has met neither an outage nor locked keys.
// It is false for the function's own errors, which Transact must return unchanged.
func isPlainTimeout(err error) bool {
	_, isFromClient := errors.AsType[*Error](err)
	return isFromClient && errors.Is(err, context.DeadlineExceeded) && !outranksConflict(err) && !errors.Is(err, errKeysLocked)
}

// outranksConflict reports whether the error of a timed-out retry must be returned instead of ErrConflict.
func outranksConflict(err error) bool {
	return mayHaveExecuted(err) || errors.Is(err, ErrClusterReplaced) || isOutage(err)
}

// mayHaveExecuted reports whether a write may have taken effect despite its error. Such an error must not be replaced with
// one that promises that nothing was written (invariant 7).
func mayHaveExecuted(err error) bool {
	return errors.Is(err, ErrOutcomeUnknown) || errors.Is(err, ErrRequestExpired) || errors.Is(err, ErrAnswerLost)
}

// isOutage reports whether an attempt failed because the cluster could not serve it, as opposed to contention with other
// transactions.
func isOutage(err error) bool {
	var deadlineErr *cluster.DeadlineError
	if errors.As(err, &deadlineErr) && deadlineErr.Slowest == "" && errors.Is(deadlineErr.LastErr, cluster.ErrNoResponse) {
		return false // the deadline passed soon after the request, so the node may well be available
	}
	unavailable := errors.Is(err, ErrUnavailable) || errors.Is(err, ErrOverloaded)
	return unavailable && !errors.Is(err, errKeysLocked)
}

// nextTx is the state that carries over from one attempt of a transaction to the next.
type nextTx struct {
	client       *Client
	clusterEra   uint32
	seenRevision uint64      // highest revision that the client had seen before the first attempt
	readRevision uint64      // revision to read at, or 0 to let the first read choose
	latch        keyLatch    // excludes other transactions from the keys
	snapshot     *txSnapshot // snapshot at readRevision, or nil
	readSpans    spanSet     // what the next read-only attempt is expected to read
	doubted      []string    // see Tx.doubted
}

// newAttempt returns the Tx for the next attempt.
func (n *nextTx) newAttempt(ctx context.Context, attempt int) *Tx {
	tx := &Tx{
		client:          n.client,
		ctx:             ctx,
		clusterEra:      n.clusterEra,
		readRevision:    n.readRevision,
		readsMayBeOld:   n.readRevision != 0,
		seenRevision:    n.seenRevision,
		latchID:         n.latch.id,
		snapshot:        n.snapshot,
		doubted:         n.doubted,
		skipLeaderProof: attempt == 1 && n.client.lastTxnWrote.Load(),
		writes:          make(map[string]Op),
		readKeys:        make(map[string]KeyValue),
	}
	if !tx.readsMayBeOld && !tx.skipLeaderProof {
		tx.marks = newTxMarks(n.client.cluster.RoutingTable())
	}
	return tx
}

// prepareRetry chooses the protection and the revision for the next attempt after tx, which ran for took, has hit a conflict.
// It returns false if it has tried to get a latch and failed, in which case the caller must back off.
func (n *nextTx) prepareRetry(ctx context.Context, tx *Tx, attempt int, took time.Duration) (retryNow bool) {
	n.latch.release(ctx)
	n.latch = keyLatch{}
	n.snapshot = nil
	n.doubted = slices.Concat(n.doubted, tx.guessedKeys)
	if n.seenRevision == 0 { // the client had seen no revision before
		n.seenRevision = n.client.cluster.Revision()
	}

	retryNow = true
	switch {
	case len(tx.writes) > 0:
		n.latch = n.client.latchForTxn(ctx, tx.spans(), true /* writes */, n.seenRevision, timing.TransactLatch(took))
		retryNow = n.latch.granted()
	case attempt > attemptsBeforeDelay:
		isPredictable := n.readSpans.coversAll(tx.spans())
		n.readSpans = n.readSpans.widenedBy(tx.spans())
		if !n.protectReads(tx, n.readSpans, took) {
			// The user may lack the permission to read the wider spans.
			n.readSpans = newSpanSet(tx.spans())
			retryNow = n.protectReads(tx, n.readSpans, took)
		} else if isPredictable {
			n.tradeLatchForSnapshot(tx)
		}
	default:
		n.readSpans = newSpanSet(tx.spans())
		snapshotHelps := tx.readsChanged && tx.readCount() > 1
		if snapshotHelps && len(tx.fences) == 0 {
			n.snapshot = tx.snapshotOfShard(n.readSpans)
		}
	}
	if n.snapshot != nil {
		n.readRevision = n.snapshot.revision
		return true
	}
	n.chooseReadRevision(tx)
	return retryNow
}

// chooseReadRevision sets the revision for the attempt after tx, if there is no snapshot.
func (n *nextTx) chooseReadRevision(tx *Tx) {
	// The first read of a transaction chooses the latest revision of its shard. If that shard is idle, other shards may
	// have compacted this revision, or have newer writes. So the next attempt uses a revision that is valid for all
	// shards.
	n.readRevision = max(tx.latestRevision, n.latch.latestRevision)
	if n.readRevision != 0 {
		n.client.cluster.ObserveReadRevision(n.readRevision)
	}
	isSingleRead := len(tx.writes) == 0 && tx.readCount() == 1
	if tx.skipLeaderProof && isSingleRead {
		// A single read can only conflict if it does not prove leadership. The next attempt does, if its read chooses the
		// revision.
		n.readRevision = 0
	}
}

// protectReads gets a snapshot of spans for the next attempt, or else a latch, and reports whether it succeeded.
func (n *nextTx) protectReads(tx *Tx, spans spanSet, took time.Duration) bool {
	if len(tx.fences) == 0 && tx.readsChanged {
		n.snapshot = tx.snapshotOfShard(spans)
	}
	if n.snapshot == nil {
		n.latch = n.client.latchForTxn(tx.ctx, spans, false /* writes */, n.seenRevision, timing.TxnLatch(took))
	}
	return n.snapshot != nil || n.latch.granted()
}

// tradeLatchForSnapshot takes a snapshot of readSpans under their latch, and then releases the latch. The function can then take
// longer than any latch lasts, and delays no writer.
func (n *nextTx) tradeLatchForSnapshot(tx *Tx) {
	if n.latch.latestRevision == 0 || len(tx.fences) > 0 { // no shard is latched, or the attempt is validated anyway
		return
	}
	n.snapshot = tx.snapshotAt(max(tx.latestRevision, n.latch.latestRevision), n.readSpans)
	if n.snapshot != nil {
		n.client.cluster.ObserveReadRevision(n.snapshot.revision)
		n.latch.release(tx.ctx)
		n.latch = keyLatch{}
	}
}
