package cluster

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/internal/grant"
	"github.com/kvd-io/kvd/internal/invariant"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// This file runs the operations that use one RPC per attempt; run.go has the batched ones. All entry points end in the loop of
// Retry.runOnLeader:
//
//  1. Route picks the shard and the replica. An operation either follows a slot to its current owner, or is pinned to one
//     shard, in which case it fails with ErrSlotsMoved if that shard's slots change.
//  2. attemptAt makes the RPC. An RPC to a leader may take until the operation's deadline. The periodic sweep (sweep.go)
//     cancels it earlier if the connection is dead or leadership has moved.
//  3. After a failure, BackOff either waits for the next attempt or returns the operation's error.
//
// Execute also gives a write an identity (see seqSpace), by which the cluster deduplicates its attempts.

// ShardConn holds the connection and request header for an RPC to a shard's leader.
type ShardConn struct {
	KV     kvdpb.KVClient
	Conn   *grpc.ClientConn
	shard  *Shard
	Header *kvdpb.Header // header to send with the request
	// MayHaveExecuted says that an earlier attempt has an unknown outcome, so that no new request can replace this one.
	MayHaveExecuted bool
}

// leaderCall makes an RPC to a leader, and returns the header of the response.
type leaderCall func(context.Context, ShardConn) (*kvdpb.ResponseHeader, error)

// RunOnLeader admits a single-RPC operation and retries it until a shard's leader has executed it, possibly more than
// once. The target is pinned or, if that is nil, the owner of slotID. RunOnLeader fails with ErrClusterReplaced if the
// cluster was replaced after the given era (see Era).
func (c *Cluster) RunOnLeader(ctx context.Context, era uint32, slotID uint16, pinned *Shard, rpc leaderCall) error {
	if c.closing.Load() {
		return ErrClosed
	}
	r := c.NewRetry(ctx)
	r.ClusterEra = era
	if err := c.admission.enter(ctx, 0 /* size */, r.Deadline); err != nil {
		return err
	}
	defer c.admission.leave(0 /* size */)
	return r.runOnLeader(slotID, pinned, rpc)
}

// ReadOnLeader is RunOnLeader for a read of one slot that has a Trace of its own, with the name op.
func (c *Cluster) ReadOnLeader(ctx context.Context, op string, era uint32, slotID uint16, rpc leaderCall) error {
	ctx, finish := c.StartTrace(ctx, op, true /* oneShard */)
	err := c.RunOnLeader(ctx, era, slotID, nil /* pinned */, rpc)
	finish(err)
	return err
}

// QueryLeader is RunOnLeader for one RPC of an operation that was admitted before.
func (c *Cluster) QueryLeader(ctx context.Context, sh *Shard, rpc leaderCall) error {
	return c.NewRetry(ctx).queryLeader(sh, rpc)
}

// QueueAtLeader is QueryLeader for an RPC that may wait its turn behind other clients. While the leader responds to probes,
// all such RPCs together probe it only every turnProbeInterval.
func (c *Cluster) QueueAtLeader(ctx context.Context, sh *Shard, rpc leaderCall) error {
	r := c.NewRetry(ctx)
	r.waitsItsTurn = true
	return r.queryLeader(sh, rpc)
}

func (r *Retry) queryLeader(sh *Shard, rpc leaderCall) error {
	r.cluster.admission.addOp() // keeps sweepLoop running, so that attempts time out
	defer r.cluster.admission.leave(0 /* size */)
	return r.runOnLeader(0 /* slotID */, sh, rpc)
}

// Operation is a write, or a read-only transaction, that is sent in an RPC of its own.
type Operation struct {
	Name         string // for its Trace; if empty, it has none
	Key          []byte // used to resolve an unknown outcome; defaults to any key in Slot
	Slot         uint16 // routes the operation to the slot's owner
	Shard        *Shard // if set, the target shard regardless of slot ownership
	ClusterEra   uint32 // Cluster.Era when the operation began
	DataBytes    int    // size of keys and values
	ReadOnly     bool   // the operation needs no identity
	FailIfLocked bool   // fail instead of waiting for a transaction that holds the keys
}

// Execute executes op on the leader of its shard. All attempts share one identity, which rpc must send, so the cluster
// executes a write at most once.
func (c *Cluster) Execute(ctx context.Context, op Operation, rpc attemptFunc) (err error) {
	if op.Name != "" {
		var finish func(error)
		ctx, finish = c.StartTrace(ctx, op.Name, true /* oneShard */)
		defer func() { finish(err) }()
	}

	cl := &call{
		kind:         opDelete, // stands in for any write: rpc builds the actual request
		slot:         op.Slot,
		shard:        op.Shard,
		clusterEra:   op.ClusterEra,
		approxBytes:  op.DataBytes + opOverheadBytes,
		failIfLocked: op.FailIfLocked,
	}
	cl.del.Key = op.Key
	if op.ReadOnly {
		cl.kind = opGet
	}
	return c.executeCall(ctx, cl, rpc)
}

// attemptFunc sends one attempt of an operation with its identity, which is nil for a read.
type attemptFunc = func(context.Context, ShardConn, *kvdpb.Attempt) (*kvdpb.ResponseHeader, error)

// executeCall is Execute for a call.
func (c *Cluster) executeCall(ctx context.Context, cl *call, rpc attemptFunc) error {
	if c.closing.Load() {
		return ErrClosed
	}
	r := c.NewRetry(ctx)
	r.setCall(cl)
	if shared := SharedSequenceOf(ctx); shared != nil && cl.isWrite() {
		return shared.execute(r, func() error { return r.execute(rpc) })
	}
	return r.execute(rpc)
}

// execute sends r.call without batching, using one RPC per attempt.
func (r *Retry) execute(rpc attemptFunc) error {
	c := r.cluster
	ctx := r.Ctx
	cl := r.call
	if err := c.admission.enter(ctx, cl.approxBytes, r.Deadline); err != nil {
		return err
	}
	defer c.admission.leave(cl.approxBytes)
	if ctx.Err() != nil || r.TimeLeft() <= 0 {
		return r.TimeoutError() // a write that is sent now could only end with an unknown outcome
	}

	if err := r.runAlone(rpc); err != nil {
		return r.finalError(err)
	}
	return nil
}

// runAlone makes the remaining attempts of an admitted call with one RPC each. A write keeps the identity that it has.
func (r *Retry) runAlone(rpc attemptFunc) error {
	cl := r.call
	return r.runOnLeader(cl.slot, cl.shard, func(ctx context.Context, conn ShardConn) (*kvdpb.ResponseHeader, error) {
		if !cl.isWrite() {
			return rpc(ctx, conn, nil /* attempt */)
		}
		cl.assignIdentity(conn.shard, r.cluster.revision.Load())
		attempt := cl.identity()
		invariant.Check(attempt.Acked < attempt.Seq, "C3: a request does not acknowledge its own write")
		header, err := rpc(ctx, conn, attempt)
		if err == nil {
			cl.seqSpace.lockAndFinish(cl.seq)
		}
		return header, err
	})
}

// runOnLeader calls rpc on the leader of pinned or, if that is nil, of the shard that owns slotID. It retries until rpc
// succeeds or fails permanently.
func (r *Retry) runOnLeader(slotID uint16, pinned *Shard, rpc leaderCall) error {
	g := grant.New(r.Ctx)
	defer g.End()
	rpc = withGrant(rpc, g)

	for {
		sh, rep, err := r.Route(slotID, pinned)
		if err != nil {
			return err
		}
		sentAt := time.Now()
		header, err := r.attemptAt(rep, sh, rpc)
		r.cluster.TraceResponse(r.Ctx, sentAt, header)
		if err == nil {
			rep.Node.ObserveHeader(header)
			return nil
		}

		if errors.Is(err, errLacksGrant) {
			if err := r.awaitMemory(g); err != nil {
				return err
			}
			continue
		}

		outcome := r.cluster.RPCOutcome(err)
		if r.needsLargerGrant(g, outcome.NodeErr) {
			continue
		}
		if outcome.NodeErr.GetReason() == kvdpb.Reason_REASON_CONDITION_FAILED {
			// Errors carry no response header, but this error includes the revision of the conflicting write. Later reads must observe
			// at least that revision.
			r.cluster.observeRevision(outcome.NodeErr.Revision)
		}
		if err := r.BackOff(sh, rep, r.adjustOutcome(outcome)); err != nil {
			return err
		}
	}
}

// Route returns the shard and replica for the next attempt. The shard is pinned or, if that is nil, the owner of slotID.
// Route blocks until a replica of the shard is known. Every request for data passes it, so it also checks the feature level.
func (r *Retry) Route(slotID uint16, pinned *Shard) (*Shard, *Replica, error) {
	if invariant.Enabled && r.maybeExecuted && r.call != nil && r.call.isWrite() {
		invariant.Check(r.call.hasIdentity(), "C1: a write that may have been executed is retried with its identity")
	}

	for {
		table := r.cluster.table.Load()
		if !table.servesData() {
			if err := r.AwaitOldestLevel(); err != nil {
				return nil, nil, err
			}
			continue
		}

		sh := pinned
		if sh == nil {
			sh = r.ShardFor(table, slotID)
		}
		shardIsStale := sh != nil && sh.ClusterEra != table.ClusterEra
		if table.ClusterEra != r.ClusterEra || shardIsStale {
			return nil, nil, ErrClusterReplaced
		}
		if err := r.cluster.reachability.mixedAddressErr(); err != nil {
			return nil, nil, err
		}
		r.forWholeShard = pinned != nil
		if r.forWholeShard && table.shards[sh.ID] == nil {
			return nil, nil, errShardGone
		}

		if sh != nil {
			sh.MarkUsed()
			if rep := r.pickReplica(sh); rep != nil {
				return sh, rep, nil
			}
		}

		r.LastErr = &ExplainedError{Kind: ErrUnavailable, Message: "no known node hosts the shard"}
		r.cluster.requestRefresh()
		backoff := min(r.NextPause(), r.TimeLeft())
		if err := notify.Pause(r.Ctx, backoff); err != nil || r.TimeLeft() <= 0 {
			return nil, nil, r.TimeoutError()
		}
	}
}

// attemptAt makes one attempt at a replica.
func (r *Retry) attemptAt(rep *Replica, sh *Shard, rpc leaderCall) (header *kvdpb.ResponseHeader, err error) {
	attemptCtx, cancelAttempt := r.AttemptContext()
	defer cancelAttempt()
	l, err := rep.Node.verifiedLink(attemptCtx)
	if err != nil {
		if attemptCtx.Err() != nil && r.Ctx.Err() == nil {
			rep.Node.markUnresponsive()
		}
		return nil, err
	}

	conn := ShardConn{
		KV:              kvdpb.NewKVClient(userConn{l.conn, r.cluster}),
		Conn:            l.conn,
		shard:           sh,
		Header:          r.cluster.HeaderFor(sh),
		MayHaveExecuted: r.maybeExecuted,
	}
	if r.AllowStale || r.PreferReplica { // use the short timeout, because another replica may respond sooner
		rep.Node.AddStaleReads(1)
		defer rep.Node.AddStaleReads(-1)
		return rpc(attemptCtx, conn)
	}

	ctx, cancel := context.WithDeadline(r.Ctx, r.Deadline)
	defer cancel()
	attempt := &rpcAttempt{
		shard:         sh,
		link:          l,
		attemptTiming: r.newAttemptTiming(),
		waitsItsTurn:  r.waitsItsTurn,
		cancel:        cancel,
	}
	untrack := rep.Node.trackRPC(attempt)
	defer untrack()

	header, err = rpc(ctx, conn)
	if err == nil {
		rep.Node.latency.observeRequest(r.cluster, attempt.beganTick)
	}
	nodeErr, _ := NodeErrorFromStatus(err)
	canceledBySweep := err != nil && nodeErr == nil && attempt.failed.Load()
	if canceledBySweep {
		err = status.Error(codes.DeadlineExceeded, ErrNoResponse.Error())
	}
	return header, err
}

// rpcAttempt is an in-flight RPC to a leader.
type rpcAttempt struct {
	shard *Shard
	link  *link
	attemptTiming
	waitsItsTurn bool               // see QueueAtLeader
	cancel       context.CancelFunc // cancels the RPC
	failed       atomic.Bool        // set when sweep cancels the RPC
}

// trackRPC registers an RPC so that sweep can cancel it if the attempt fails. The caller must call done when the RPC
// returns.
func (n *Node) trackRPC(a *rpcAttempt) (done func()) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.rpcs[a] = struct{}{}
	return func() {
		n.mu.Lock()
		defer n.mu.Unlock()
		delete(n.rpcs, a)
	}
}
