package cluster

import (
	"context"
	"errors"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/internal/notify"
)

// errUnknownRPC means that some nodes lack the RPC, and no other node has served it.
var errUnknownRPC = &ExplainedError{Kind: ErrRefused, Message: "the reachable nodes do not support this operation: upgrade them first"}

// nodeCall makes an RPC on a connection to a node.
type nodeCall = func(context.Context, *grpc.ClientConn) error

// QueryAny makes an idempotent RPC that any node can serve. It tries the nodes in turn until one succeeds or returns a
// non-retryable error.
func (c *Cluster) QueryAny(ctx context.Context, rpc nodeCall) error {
	if c.closing.Load() {
		return ErrClosed
	}
	r := c.NewRetry(ctx)
	if _, err := c.WaitForTable(ctx, r.TimeLeft()); err != nil {
		return err
	}
	return r.queryInTurn(c.AllNodes, ReadOnly, func(n *Node) error { return r.attemptOn(n, rpc) })
}

// QueryAll calls query for all nodes concurrently, so that an unreachable node does not delay the others. It returns one
// error per node. Only query uses the nodes, so some may be nil.
func QueryAll(nodes []*Node, query func(i int, n *Node) error) []error {
	errs := make([]error, len(nodes))
	var wg sync.WaitGroup
	for i, n := range nodes {
		wg.Go(func() { errs[i] = query(i, n) })
	}
	wg.Wait()
	return errs
}

// ChangeKind determines how an RPC is retried after an attempt without a response.
type ChangeKind int

const (
	ReadOnly         ChangeKind = iota
	RepeatableChange            // nodes deduplicate retries
	OneTimeChange               // if the node dies after the change, the response is lost
)

// ErrMaybeExecuted means that a node may have executed an RPC that is not safe to retry.
var ErrMaybeExecuted = errors.New("the request may have been executed")

// queryInTurn tries the nodes in turn until one succeeds or returns a non-retryable error. If a node may have made a
// change despite the error, the error also matches ErrMaybeExecuted. nodes is called before each pass.
func (r *Retry) queryInTurn(nodes func() []*Node, kind ChangeKind, attempt func(*Node) error) (err error) {
	c := r.cluster
	maybeExecuted := false
	defer func() {
		if err != nil && maybeExecuted {
			err = errors.Join(ErrMaybeExecuted, err)
		}
	}()

	for {
		unimplemented := false // a node does not have the RPC
		candidates := nodes()
		for _, n := range candidates {
			if n.avoided() {
				continue
			}
			err := attempt(n)
			if err == nil {
				return nil
			}

			outcome := c.RPCOutcome(err)
			r.LastErr = outcome.Err
			unknownRPC := outcome.NodeErr == nil && status.Code(err) == codes.Unimplemented
			unimplemented = unimplemented || unknownRPC
			switch {
			case outcome.Decision == Final:
				return outcome.Err
			case outcome.Decision == MaybeExecutedFinal:
				maybeExecuted = kind != ReadOnly
				return outcome.Err
			case kind != ReadOnly && outcome.Decision == MaybeExecuted && !unknownRPC:
				maybeExecuted = true
				if kind == OneTimeChange || r.Ctx.Err() != nil || r.TimeLeft() <= 0 {
					return outcome.Err
				}
			case r.Ctx.Err() != nil || r.TimeLeft() <= 0:
				return r.TimeoutError()
			}
		}

		switch {
		case unimplemented:
			return errUnknownRPC
		case len(candidates) > 0 && candidates[0].adminSocket != "":
			return r.LastErr // there are no other nodes to try
		}
		if err := r.awaitNextPass(); err != nil {
			return err
		}
	}
}

// awaitNextPass backs off before the nodes are queried again. It returns the operation's error if no time is left, or if
// waiting for nodes is pointless.
func (r *Retry) awaitNextPass() error {
	r.cluster.requestRefresh() // so that failFast notices unreachable nodes
	backoff := min(r.NextPause(), r.TimeLeft())
	if err := notify.Pause(r.Ctx, backoff); err != nil || r.TimeLeft() <= 0 {
		return r.TimeoutError()
	}
	return r.cluster.failFast(r.began)
}

// Query makes one attempt at an RPC.
func (r *Retry) Query(n *Node, rpc nodeCall) error {
	if err := r.attemptOn(n, rpc); err != nil {
		return r.cluster.RPCOutcome(err).Err
	}
	return nil
}

// attemptOn makes one attempt at an RPC, and returns its error unchanged.
//
// A partitioned node may never respond. So the timeout starts short and doubles after each attempt without a response,
// until it is long enough even for a slow cluster.
func (r *Retry) attemptOn(n *Node, rpc nodeCall) error {
	timeout := min(r.cluster.cfg.AttemptTimeout<<r.attemptsWithoutResponse, r.TimeLeft())
	ctx, cancel := context.WithTimeout(r.Ctx, timeout)
	defer cancel()

	conn, err := n.Conn(ctx)
	if err == nil {
		err = rpc(ctx, conn)
	}
	attemptTimedOut := err != nil && ctx.Err() != nil && r.Ctx.Err() == nil
	if attemptTimedOut {
		r.attemptsWithoutResponse++
		n.avoid()
	}
	return err
}

// QueryWithoutTimeout makes one attempt at an RPC that may take until the deadline of ctx. A Watchdog ends it early if
// the node stops responding.
func (c *Cluster) QueryWithoutTimeout(ctx context.Context, n *Node, rpc nodeCall) error {
	connectCtx, stop := context.WithTimeout(ctx, c.MaxAttemptTimeout())
	defer stop()
	conn, err := n.connWithoutBackoff(connectCtx)
	if err != nil {
		return c.RPCOutcome(err).Err
	}

	ctx, cancel := context.WithCancelCause(c.WithUser(ctx))
	defer cancel(nil)
	watchdog := c.WatchNode(ctx, n, cancel)
	defer watchdog.Stop()

	err = rpc(ctx, conn)
	switch {
	case err == nil:
		return nil
	case errors.Is(context.Cause(ctx), ErrNoResponse):
		return ErrNoResponse
	}
	return c.RPCOutcome(err).Err
}
