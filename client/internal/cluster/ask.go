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

// ErrEarlierRelease: some nodes are of an earlier release that does not have the RPC, and no other node has answered
// it.
var ErrEarlierRelease = errors.New("nodes run an earlier release")

// nodeCall makes an RPC on a connection to a node.
type nodeCall = func(context.Context, *grpc.ClientConn) error

// QueryAny makes an RPC that any node can answer and that is safe to repeat. It tries one node after another until one
// answers, or refuses it with a final error.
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

// QueryAll calls ask for all nodes at once, so that none waits for one that does not answer. It returns the error of each.
// Only ask uses the nodes, so some may be nil.
func QueryAll(nodes []*Node, ask func(i int, n *Node) error) []error {
	errs := make([]error, len(nodes))
	var asking sync.WaitGroup
	for i, n := range nodes {
		asking.Go(func() { errs[i] = ask(i, n) })
	}
	asking.Wait()
	return errs
}

// ChangeKind determines how an RPC is retried after an attempt without an answer.
type ChangeKind int

const (
	ReadOnly         ChangeKind = iota
	RepeatableChange            // nodes recognize a repeated change
	OneTimeChange               // if the node dies after the change, its answer is lost
)

// ErrMaybeExecuted: a node may have executed an RPC that must not be repeated.
var ErrMaybeExecuted = errors.New("the request may have been executed")

// queryInTurn makes attempts at one node after another until one answers, or refuses the RPC with a final error. If a
// node may have made a change all the same, the error is also ErrMaybeExecuted. nodes is called before each round.
func (r *Retry) queryInTurn(nodes func() []*Node, kind ChangeKind, attempt func(*Node) error) (err error) {
	c, maybeExecuted := r.cluster, false
	defer func() {
		if err != nil && maybeExecuted {
			err = errors.Join(ErrMaybeExecuted, err)
		}
	}()
	for {
		unimplemented := false // a node does not have the RPC
		asked := nodes()
		for _, n := range asked {
			if n.avoided() {
				continue
			}
			err := attempt(n)
			if err == nil {
				return nil
			}
			o := c.RPCOutcome(err)
			r.LastErr = o.Err
			unknown := o.NodeErr == nil && status.Code(err) == codes.Unimplemented
			unimplemented = unimplemented || unknown
			switch {
			case o.Decision == Final:
				return o.Err
			case o.Decision == MaybeExecutedFinal:
				maybeExecuted = kind != ReadOnly
				return o.Err
			case kind != ReadOnly && o.Decision == MaybeExecuted && !unknown:
				maybeExecuted = true
				if kind == OneTimeChange || r.Ctx.Err() != nil || r.TimeLeft() <= 0 {
					return o.Err
				}
			case r.Ctx.Err() != nil || r.TimeLeft() <= 0:
				return r.TimeoutError()
			}
		}
		switch {
		case unimplemented:
			return ErrEarlierRelease
		case len(asked) > 0 && asked[0].adminSocket != "":
			return r.LastErr // there are no other nodes to try
		}
		if err := r.awaitNextRound(); err != nil {
			return err
		}
	}
}

// awaitNextRound pauses before the nodes are asked again. It returns the error of the operation if no time is left, or if
// waiting for nodes is pointless.
func (r *Retry) awaitNextRound() error {
	r.cluster.requestRefresh() // so that failFast notices unreachable nodes
	if notify.Pause(r.Ctx, min(r.NextPause(), r.TimeLeft())) != nil || r.TimeLeft() <= 0 {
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

// attemptOn makes one attempt at an RPC, and returns the error as it came.
//
// A node that is cut off from the others may never answer. So attempts start short, and each one without an answer
// doubles the timeout of the next, which is enough for a slow cluster in the end.
func (r *Retry) attemptOn(n *Node, rpc nodeCall) error {
	ctx, cancel := context.WithTimeout(r.Ctx, min(r.cluster.cfg.AttemptTimeout<<r.attemptsWithoutResponse, r.TimeLeft()))
	defer cancel()
	conn, err := n.Conn(ctx)
	if err == nil {
		err = rpc(ctx, conn)
	}
	if err != nil && ctx.Err() != nil && r.Ctx.Err() == nil {
		r.attemptsWithoutResponse++
		n.avoid()
	}
	return err
}

// QueryWithoutTimeout makes one attempt at an RPC that may take until the deadline of ctx. A Watchdog ends it early if
// the node stops responding.
func (c *Cluster) QueryWithoutTimeout(ctx context.Context, n *Node, rpc nodeCall) error {
	connecting, stop := context.WithTimeout(ctx, c.MaxAttemptTimeout())
	defer stop()
	conn, err := n.connWithoutBackoff(connecting)
	if err != nil {
		return c.RPCOutcome(err).Err
	}
	ctx, cancel := context.WithCancelCause(c.WithUser(ctx))
	defer cancel(nil)
	w := c.WatchNode(ctx, n, cancel)
	defer w.Stop()
	err = rpc(ctx, conn)
	switch {
	case err == nil:
		return nil
	case errors.Is(context.Cause(ctx), ErrNoResponse):
		return ErrNoResponse
	}
	return c.RPCOutcome(err).Err
}
