package concurrency

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/backoff"
	"github.com/kvd-io/kvd/internal/notify"
)

// maxJobAttempts limits how often a JobTxn starts over because other clients have changed its jobs.
const maxJobAttempts = 100

var jobBackoff = backoff.Policy{Min: time.Millisecond, Max: 200 * time.Millisecond}

// JobTxn is a client.Txn with conditions and operations on named jobs. Each operation sees the effects of those before it. If it
// only pushes jobs, and their names are free, it needs no read of a name. Otherwise it reads all its jobs together, in two rounds.
type JobTxn struct {
	client.Txn
	IfJobs   []JobCompare
	ThenJobs []JobOp
	ElseJobs []JobOp

	// Latch is released by the commit.
	//
	// Experimental: see [client.LatchHandle].
	Latch client.LatchHandle
}

// JobTxnResult is the result of a JobTxn.
type JobTxnResult struct {
	client.TxnResult
	Jobs []JobResult // one for each JobOp of the executed branch
}

// Commit executes the transaction at most once. If one of its jobs changes concurrently, it waits for its turn and starts over, instead
// of executing Else. With client.ErrOutcomeUnknown, it returns the results that ThenJobs have if they were executed.
//
// Errors: *client.ConflictError, and any error from Queue.PushJob and client.Txn.
func (t JobTxn) Commit(ctx context.Context, c *client.Client) (JobTxnResult, error) {
	if t.onlyReadsStates() {
		return t.readStates(ctx, c)
	}
	ops := slices.Concat(t.ThenJobs, t.ElseJobs)
	onlyPushes := len(t.IfJobs) == 0 && !slices.ContainsFunc(ops, func(op JobOp) bool { return op.action != pushJob })
	// A wrong guess would use up the caller's latch.
	reads := jobReads{ctx: ctx, client: c, assumeFree: onlyPushes && len(ops) > 0 && t.Latch == ""}

	for _, op := range ops {
		if op.action == ackJob {
			expectGone(ctx, op.id, true)
		}
	}

	var pause time.Duration
	var plan jobPlan
	hadTurn := false
	for range maxJobAttempts {
		start := time.Now()
		res, err := t.attempt(reads, &plan)
		took := time.Since(start)
		switch {
		case errors.Is(err, client.ErrOutcomeUnknown):
			return res, err
		case errors.Is(err, client.ErrConditionFailed):
			reads.rejections++
		case errors.Is(err, errJobChanged):
		case reads.assumeFree && errors.Is(err, client.ErrQuota): // a duplicate needs no space
		default:
			return res, err
		}

		t.Latch = ""
		err = notify.Pause(ctx, backoff.Jitter(pause))
		// A wrong guess that the names are free is no sign of contention.
		if err == nil && !reads.assumeFree {
			t.Latch, err = t.awaitTurn(ctx, c, took, hadTurn)
			hadTurn = t.Latch != ""
		}
		if err != nil {
			return JobTxnResult{}, reads.giveUp(fmt.Errorf("%w: %w", t.conflictError(plan.reads), err))
		}
		reads.assumeFree = false
		pause = jobBackoff.Next(pause)
	}
	t.releaseLatch(ctx, c)
	err := fmt.Errorf("%w during each of %d attempts", t.conflictError(plan.reads), maxJobAttempts)
	return JobTxnResult{}, reads.giveUp(err)
}

// awaitTurn latches the keys for the next attempt, so that faster clients cannot starve it. took is the duration of the last one. The
// guards keep a commit correct without a latch, so it fails only if ctx is done.
func (t JobTxn) awaitTurn(ctx context.Context, c *client.Client, took time.Duration, hadTurn bool) (client.LatchHandle, error) {
	txn, err := t.Plan(ctx, c)
	if err != nil {
		return "", ctx.Err()
	}

	if !hadTurn {
		// The attempt has mostly waited for other latches, and a lost client must not hold a long one.
		took = 0
	}
	// After a turn, the commit may have given up its latch to queue for a counter.
	latch, err := c.Internal().LatchTxn(ctx, txn, took, hadTurn /* withCounters */)
	if err != nil {
		return "", ctx.Err()
	}
	return latch, nil
}

// releaseLatch releases the latch of an attempt that sends nothing.
func (t JobTxn) releaseLatch(ctx context.Context, c *client.Client) {
	if t.Latch != "" {
		_ = c.Internal().ReleaseLatch(ctx, t.Latch) // it expires anyway
	}
}

// giveUp returns the error of a commit that ends between two attempts. Another run of an idempotent request may have got further, so
// its error does not wrap the cause, which promises that nothing was written.
func (r *jobReads) giveUp(cause error) error {
	if !client.IsIdempotent(r.ctx) {
		return cause
	}
	return fmt.Errorf("%w: %s (retry with the same idempotency key)", client.ErrOutcomeUnknown, cause.Error())
}

// ConfirmUnsent is [client.Internal.ConfirmUnsent] for a transaction with jobs.
//
// Experimental: see [client.IdempotentRequest].
func (t JobTxn) ConfirmUnsent(ctx context.Context, c *client.Client, cause error) error {
	ops := slices.Concat(t.ThenJobs, t.ElseJobs)
	if len(t.IfJobs) > 0 {
		ops = []JobOp{t.IfJobs[0].inspect}
	}

	// The guards of every plan begin in the first queue.
	txn := t.Txn
	if len(ops) > 0 && ops[0].queue != nil {
		txn.If = append(slices.Clip(txn.If), client.Guard(client.IfMissing(string(ops[0].queue.prefix))))
	}
	return c.Internal().ConfirmUnsent(ctx, txn, cause)
}

// attempt makes a plan, stores it in plan, and executes it.
func (t JobTxn) attempt(reads jobReads, plan *jobPlan) (res JobTxnResult, err error) {
	*plan, err = t.plan(reads)
	if err != nil {
		t.releaseLatch(reads.ctx, reads.client)
	}
	if errors.Is(err, errJobChanged) {
		return res, err
	}
	if err != nil {
		return res, t.ConfirmUnsent(reads.ctx, reads.client, err)
	}

	res.TxnResult, err = reads.client.Internal().TxnWithLatch(reads.ctx, plan.txn, t.Latch)
	if errors.Is(err, client.ErrOutcomeUnknown) {
		res.Jobs = plan.thenResults
	} else if errors.Is(err, client.ErrInvalid) || errors.Is(err, client.ErrMessageTooLarge) {
		// The plan of an earlier run may have been smaller.
		err = t.ConfirmUnsent(reads.ctx, reads.client, err)
	}
	if err != nil {
		return res, err
	}

	// Another run of an idempotent request may have committed another plan. Its guards held just before the commit, so the history
	// yields that plan again.
	if res.Replayed && client.IsIdempotent(reads.ctx) {
		reads.assumeFree = false
		reads.revision = res.Revision - 1
		*plan, err = t.plan(reads)
		if err != nil {
			return JobTxnResult{}, replayError(err)
		}
	}

	for _, op := range t.ThenJobs {
		if op.action == ackJob && res.Succeeded {
			confirmGone(reads.ctx, op.id)
		}
	}

	ops := t.Then
	res.Jobs = plan.thenResults
	if !res.Succeeded {
		ops = t.Else
		res.Jobs = plan.elseResults
	}
	res.Results = res.Results[:min(len(res.Results), len(ops))]
	return res, nil
}

// replayError explains why the results of an executed transaction are missing. It does not wrap the cause, which may promise that
// nothing was written.
func replayError(cause error) error {
	kind := client.ErrOutcomeUnknown // a retry can get them
	if errors.Is(cause, client.ErrCompacted) {
		kind = client.ErrAnswerLost
	}
	return fmt.Errorf("%w: the transaction was executed, but reading the results of its jobs failed: %s", kind, cause.Error())
}

// Plan returns the transaction that Commit would send now, for latching its keys.
//
// Experimental: see [client.LatchHandle].
func (t JobTxn) Plan(ctx context.Context, c *client.Client) (client.Txn, error) {
	plan, err := t.plan(jobReads{ctx: ctx, client: c})
	if errors.Is(err, errJobChanged) {
		plan, err = t.plan(jobReads{ctx: ctx, client: c, assumeFree: true})
	}
	return plan.txn, err
}
