package cluster

import (
	"context"
	"errors"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// Put writes a key.
func (c *Cluster) Put(ctx context.Context, key string, value []byte, o *WriteOptions) (Result, error) {
	cl := c.newCall(opPut)
	cl.setPut(key, value, o)
	return c.runCall(ctx, cl)
}

// Delete deletes a key.
func (c *Cluster) Delete(ctx context.Context, key string, o *WriteOptions) (Result, error) {
	cl := c.newCall(opDelete)
	cl.setDelete(key, o)
	return c.runCall(ctx, cl)
}

// Get reads a key.
func (c *Cluster) Get(ctx context.Context, key string, o *ReadOptions) (Result, error) {
	cl := c.newCall(opGet)
	cl.setGet(key, o)
	cl.preferReplica = cl.preferReplica && c.PrefersReplica()
	return c.runCall(ctx, cl)
}

// Lock executes an operation on a lock.
func (c *Cluster) Lock(ctx context.Context, op *kvdpb.LockOp) (Result, error) {
	cl := c.newCall(opLock)
	cl.setLock(op)
	return c.runCall(ctx, cl)
}

// KeepAlive renews a lease once.
func (c *Cluster) KeepAlive(ctx context.Context, lease uint64) (Result, error) {
	cl := c.newCall(opKeepAlive)
	cl.setKeepAlive(lease)
	return c.runCall(ctx, cl)
}

// Txn executes a transaction that began in the given era (see ReplacementCount), on the shard that owns the key home.
// mayWait means that it may have to wait for other transactions, so it must not delay puts.
func (c *Cluster) Txn(ctx context.Context, era uint32, home []byte, req *kvdpb.TxnRequest, mayWait bool) (Result, error) {
	cl := c.newCall(opTxn)
	cl.clusterEra = era
	cl.mayTakeLong = mayWait
	cl.failIfLocked = mayWait && req.Impatient
	if err := cl.setTxn(home, req); err != nil {
		c.freeCall(cl)
		return Result{}, err
	}
	return c.runCall(ctx, cl)
}

// runCall executes a call on the shard that owns its slot, and frees it.
func (c *Cluster) runCall(ctx context.Context, cl *call) (Result, error) {
	if err := c.runOrFree(ctx, cl); err != nil {
		return Result{}, err
	}
	res := cl.response.Result
	c.freeCall(cl)
	return res, nil
}

// runOrFree executes a call. After success the caller has to free it. After an error it is already freed, or belongs
// to the node that may still send it.
func (c *Cluster) runOrFree(ctx context.Context, cl *call) (err error) {
	if err := ctx.Err(); err != nil {
		c.freeCall(cl)
		return &DeadlineError{CtxErr: err}
	}
	if c.closing.Load() {
		c.freeCall(cl)
		return ErrClosed
	}

	cl.slot = cl.targetSlot()
	t := c.startTrace(ctx, cl)
	defer func() { t.finish(err) }()
	if (c.cfg.Unary && cl.kind != opKeepAlive) || (cl.kind == opGet && c.isOccasionalRead()) || (cl.isWrite() && SharedSequenceOf(ctx) != nil) {
		return c.runUnary(ctx, cl, t)
	}

	weight := cl.approxBytes
	deadline := c.Deadline(ctx)
	if cl.kind == opKeepAlive { // its lease could expire while it waits behind other operations
		weight = 0
		c.admission.addOp()
	} else if err := c.admission.enter(ctx, weight, deadline); err != nil {
		c.freeCall(cl)
		return err
	}

	err = c.runBatched(ctx, cl, deadline, t)
	c.admission.leave(weight)
	return err
}

// runBatched executes a call in messages with others. This is the hot path: most calls succeed in the first pass of
// the loop, which allocates nothing.
func (c *Cluster) runBatched(ctx context.Context, cl *call, deadline time.Time, t *traceRecorder) error {
	r := Retry{cluster: c, Ctx: ctx, Deadline: deadline, began: time.Now()}
	r.setCall(cl)
	for {
		hadIdentity := cl.seqSpace != nil // an earlier attempt may have been sent
		sh, rep, err := r.Route(cl.slot, nil)
		if err != nil {
			return r.endFailedCall(err)
		}
		if err := r.attemptBatched(rep); err != nil {
			sent := errors.Is(err, errAbandonedSent)
			r.recordWait(sh, rep)
			t.addAbandoned(sent)
			return r.abandonedError(hadIdentity, sent)
		}

		resp := &cl.response
		t.addAttempt(resp.sentAt, resp.header)
		var o Outcome
		switch {
		case resp.nodeErr == nil && resp.localErr == nil:
			return nil
		case resp.nodeErr == nil:
			o = LocalOutcome(resp.localErr, resp.cause, resp.maybeReceived)
		case resp.nodeErr.Reason == kvdpb.Reason_REASON_LOCKED && !cl.blockedByTxn && !r.PreferReplica && (!cl.failIfLocked || r.maybeExecuted):
			cl.blockedByTxn = true // later attempts wait at the node
			continue
		default:
			o = c.NodeOutcome(resp.nodeErr)
		}

		if err := r.BackOff(sh, rep, r.adjustOutcome(o)); err != nil {
			return r.endFailedCall(err)
		}
	}
}

// Errors of attemptBatched if the context ended first. The call now belongs to the node. With errAbandonedSent it was
// in a message by then, so it may be executed.
var (
	errAbandoned     = errors.New("abandoned")
	errAbandonedSent = errors.New("abandoned after it was sent")
)

// attemptBatched makes one attempt in a message with other calls.
func (r *Retry) attemptBatched(rep *Replica) error {
	cl := r.call
	if cl.allowStale || cl.preferReplica {
		rep.Node.AddStaleReads(1)
		defer rep.Node.AddStaleReads(-1)
	}
	cl.startAttempt(r.newAttemptTiming())
	rep.Node.enqueue(r.cluster, rep.queueFor(cl), cl)
	abandoned, sent := cl.wait(r.Ctx)
	switch {
	case !abandoned:
		return nil
	case sent:
		return errAbandonedSent
	default:
		return errAbandoned
	}
}

// adjustOutcome adjusts the outcome of the latest attempt, because what to do next also depends on the operation, and on
// whether an earlier attempt may have been executed.
func (r *Retry) adjustOutcome(o Outcome) Outcome {
	cl := r.call
	if cl != nil && cl.kind == opGet && r.cluster.IsUnseenRevision(cl.get.Revision) {
		o.FailIfRevisionAhead()
	}

	switch {
	case cl != nil && cl.failIfLocked && !r.maybeExecuted && o.NodeErr.GetReason() == kvdpb.Reason_REASON_LOCKED:
		o.Decision = Final // no attempt has done anything
	case o.Decision != Expired:
	case r.maybeExecuted || cl == nil || cl.seqSpace == nil || cl.seqSpace.isShared:
		o.Decision = Final // an earlier attempt may have been executed, and the cluster no longer knows
	default: // no attempt was executed, so the write can have a new identity
		cl.seqSpace.lockAndFinish(cl.seq)
		cl.seqSpace = nil
		cl.seq = 0
		cl.firstRev = 0
	}
	return o
}

// endFailedCall frees the call of an operation that has failed, and returns the error for its caller.
func (r *Retry) endFailedCall(err error) error {
	err = r.finalError(err)
	r.cluster.freeCall(r.call)
	return err
}

// finalError returns the error for the caller of an operation that has failed with err. The outcome of a write is
// unknown if an attempt may have been executed, and the last response does not decide the outcome.
func (r *Retry) finalError(err error) error {
	cl := r.call
	switch {
	case cl.seqSpace == nil:
		return err
	case r.maybeExecuted && !decidesOutcome(r.lastReason):
		return r.cluster.errs.NewOutcomeUnknownError(cl.unsettled(r.cluster), err)
	default:
		cl.seqSpace.lockAndFinish(cl.seq)
		return err
	}
}

// abandonedError returns the error for the caller of an operation whose context ended during an attempt. hadIdentity:
// the write got its identity in an earlier attempt. sent: the latest one was in a message.
func (r *Retry) abandonedError(hadIdentity, sent bool) error {
	err, cl := r.TimeoutError(), r.call
	if !cl.isWrite() {
		return err
	}
	if sent || (r.maybeExecuted && hadIdentity) {
		return r.cluster.errs.NewOutcomeUnknownError(cl.unsettled(r.cluster), err)
	}
	if hadIdentity {
		cl.seqSpace.lockAndFinish(cl.seq)
	}
	return err
}

// decidesOutcome reports whether an error decides the outcome of a write whichever attempt was executed. Other errors
// say only that the latest attempt was not executed.
func decidesOutcome(reason kvdpb.Reason) bool {
	switch reason {
	case kvdpb.Reason_REASON_CONDITION_FAILED, kvdpb.Reason_REASON_ANSWER_LOST, kvdpb.Reason_REASON_ATTEMPT_VOID,
		kvdpb.Reason_REASON_LEASE_NOT_FOUND, kvdpb.Reason_REASON_FENCED, kvdpb.Reason_REASON_NOT_NUMBER:
		return true
	}
	return false
}
