package cluster

import (
	"context"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// ShardConn is what an RPC to a shard's leader needs.
type ShardConn struct {
	KV     kvdpb.KVClient
	Conn   *grpc.ClientConn
	shard  *Shard
	Header *kvdpb.Header // header to send with the request
}

// leaderCall makes an RPC to a leader, and returns the header of the response.
type leaderCall func(context.Context, ShardConn) (*kvdpb.ResponseHeader, error)

// RunOnLeader admits an operation that consists of one RPC, and retries the RPC until the leader of a shard has executed
// it. The cluster may execute it several times. The argument pinned is the shard to call; if it is nil, RunOnLeader calls
// the owner of slot s. RunOnLeader fails with ErrClusterReplaced if the client's cluster was replaced after the given era
// (see ReplacementCount).
func (c *Cluster) RunOnLeader(ctx context.Context, era uint32, s uint16, pinned *Shard, rpc leaderCall) error {
	if c.closing.Load() {
		return ErrClosed
	}
	r := c.NewRetry(ctx)
	r.ClusterEra = era
	if err := c.admission.enter(ctx, 0, r.Deadline); err != nil {
		return err
	}
	defer c.admission.leave(0)
	return r.runOnLeader(s, pinned, rpc)
}

// QueryLeader is RunOnLeader for one RPC of an operation that was admitted before.
func (c *Cluster) QueryLeader(ctx context.Context, sh *Shard, rpc leaderCall) error {
	c.admission.addOp() // so that sweepLoop runs, which ends attempts that have failed
	defer c.admission.leave(0)
	return c.NewRetry(ctx).runOnLeader(0, sh, rpc)
}

// Operation is a write, or a read-only transaction, that is sent in an RPC of its own.
type Operation struct {
	Key          []byte // a key of the write; if empty, any key of Slot serves to find out what became of the write
	Slot         uint16 // its owner executes the operation
	Shard        *Shard // the shard that executes the operation, whatever slots it has; nil: the owner of Slot
	ClusterEra   uint32 // Cluster.ReplacementCount when the operation began
	DataBytes    int    // size of keys and values
	ReadOnly     bool   // the operation needs no identity
	FailIfLocked bool   // fail instead of waiting for a transaction that holds the keys
}

// Execute executes w on the leader of its shard. All attempts share one identity, so the cluster executes a write at
// most once. rpc has to send this identity.
func (c *Cluster) Execute(ctx context.Context, w Operation, rpc func(context.Context, ShardConn, *kvdpb.Attempt) (*kvdpb.ResponseHeader, error)) error {
	cl := &call{kind: opDelete, slot: w.Slot, shard: w.Shard, clusterEra: w.ClusterEra, approxBytes: w.DataBytes + opOverheadBytes, failIfLocked: w.FailIfLocked}
	cl.del.Key = w.Key
	if w.ReadOnly {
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
		return shared.execute(r, rpc)
	}
	return r.execute(rpc)
}

// execute sends the call of r in RPCs of its own.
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

	err := r.runOnLeader(cl.slot, cl.shard, func(ctx context.Context, t ShardConn) (*kvdpb.ResponseHeader, error) {
		if !cl.isWrite() {
			return rpc(ctx, t, nil)
		}
		cl.assignIdentity(t.shard, c.revision.Load())
		header, err := rpc(ctx, t, cl.identity())
		if err == nil {
			cl.seqSpace.lockAndFinish(cl.seq)
		}
		return header, err
	})
	if err != nil {
		return r.finalError(err)
	}
	return nil
}

// runOnLeader calls rpc on the leader of pinned or, if that is nil, of the shard that owns slot s. It retries until rpc
// succeeds or fails permanently.
func (r *Retry) runOnLeader(s uint16, pinned *Shard, rpc leaderCall) error {
	for {
		sh, rep, err := r.Route(s, pinned)
		if err != nil {
			return err
		}
		header, err := r.attemptAt(rep, sh, rpc)
		if err == nil {
			rep.Node.ObserveHeader(header)
			return nil
		}

		o := r.cluster.RPCOutcome(err)
		if o.NodeErr.GetReason() == kvdpb.Reason_REASON_CONDITION_FAILED {
			// Errors have no header with the current revision. But this one has the revision of the write that has
			// broken the condition, and later reads must not be older.
			r.cluster.observeRevision(o.NodeErr.Revision)
		}
		if err := r.BackOff(sh, rep, r.adjustOutcome(o)); err != nil {
			return err
		}
	}
}

// Route returns the shard and the replica for the next attempt. The argument pinned is the shard to use; if it is nil,
// Route uses the owner of slot s. Route waits until a node with a replica of the shard is known.
func (r *Retry) Route(s uint16, pinned *Shard) (*Shard, *Replica, error) {
	for {
		t := r.cluster.table.Load()
		if t == nil {
			var err error
			t, err = r.cluster.WaitForTable(r.Ctx, r.TimeLeft())
			if err != nil {
				return nil, nil, err
			}
		}

		sh := pinned
		if sh == nil {
			sh = r.ShardFor(t, s)
		}
		if t.ClusterEra != r.ClusterEra || (sh != nil && sh.ClusterEra != t.ClusterEra) {
			return nil, nil, ErrClusterReplaced
		}
		r.forWholeShard = pinned != nil
		if r.forWholeShard && t.shards[sh.ID] == nil {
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
		if notify.Pause(r.Ctx, min(r.NextPause(), r.TimeLeft())) != nil || r.TimeLeft() <= 0 {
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

	conn := ShardConn{KV: kvdpb.NewKVClient(userConn{l.conn, r.cluster}), Conn: l.conn, shard: sh, Header: r.cluster.HeaderFor(sh)}
	if r.AllowStale || r.PreferReplica { // use the short timeout, because another replica may respond sooner
		rep.Node.AddStaleReads(1)
		defer rep.Node.AddStaleReads(-1)
		return rpc(attemptCtx, conn)
	}

	ctx, cancel := context.WithDeadline(r.Ctx, r.Deadline)
	defer cancel()
	a := &rpcAttempt{shard: sh, link: l, attemptTiming: r.newAttemptTiming(), cancel: cancel}
	defer rep.Node.trackRPC(a)()

	header, err = rpc(ctx, conn)
	if err == nil {
		rep.Node.observeResponse(a.beganTick)
	}
	if detail, _ := NodeErrorFromStatus(err); err != nil && detail == nil && a.failed.Load() {
		err = status.Error(codes.DeadlineExceeded, ErrNoResponse.Error())
	}
	return header, err
}

// rpcAttempt is an in-flight RPC to a leader.
type rpcAttempt struct {
	shard *Shard
	link  *link
	attemptTiming
	cancel context.CancelFunc // ends the RPC
	failed atomic.Bool        // sweep has ended the RPC
}

// trackRPC makes sweep end the RPC when its attempt has failed. The caller must call done when the RPC has returned.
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
