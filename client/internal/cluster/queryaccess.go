package cluster

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// accessCall makes an RPC to the Access service, which manages users, roles and tokens.
type accessCall = func(context.Context, kvdpb.AccessClient) error

// accessNodes returns the nodes for Access RPCs: the administrator sockets if there are any, else the nodes of the
// map. Without a map, it returns the configured endpoints, whose connections are closed when the first map arrives.
func (c *Cluster) accessNodes() []*Node {
	if len(c.adminSockets) > 0 {
		return c.adminSockets
	}
	if t := c.table.Load(); t != nil {
		return slices.Collect(maps.Values(t.Nodes))
	}
	return c.endpointNodes()
}

// QueryAccess makes an Access RPC, which any node can serve. It tries the nodes in turn until one succeeds or returns a
// non-retryable error. If a node may have made the change despite the error, the error also matches ErrMaybeExecuted.
func (c *Cluster) QueryAccess(ctx context.Context, kind ChangeKind, rpc accessCall) error {
	if c.closing.Load() {
		return ErrClosed
	}
	r := c.NewRetry(ctx)
	if len(c.adminSockets) == 0 {
		// A node that denies the map to an unauthenticated client still serves the Access RPCs that log in.
		_, err := c.WaitForTable(ctx, r.TimeLeft())
		fatal := kind != ReadOnly || errors.Is(err, ErrMixedClusters)
		if err == nil && kind != ReadOnly {
			err = r.AwaitOldestLevel()
		}
		if err != nil && fatal {
			return err
		}
	}

	return r.queryInTurn(c.accessNodes, kind, func(n *Node) error {
		return r.queryAccess(n, kind != ReadOnly, rpc)
	})
}

// queryAccess makes one attempt at one node. A change may take until the operation's deadline, because the node waits
// for all other nodes to apply it.
func (r *Retry) queryAccess(n *Node, change bool, rpc accessCall) error {
	attemptCtx, cancel := r.AttemptContext()
	defer cancel()
	l, err := n.openLink(attemptCtx)
	if err != nil {
		return err
	}
	if !change {
		return rpc(attemptCtx, kvdpb.NewAccessClient(l.conn))
	}

	opCtx, stop := context.WithDeadline(r.Ctx, r.Deadline)
	defer stop()
	ctx, cancelCause := context.WithCancelCause(opCtx)
	defer cancelCause(nil)
	if n.adminSocket == "" {
		watchdog := r.cluster.WatchNode(ctx, n, cancelCause)
		defer watchdog.Stop()
	}
	return rpc(ctx, kvdpb.NewAccessClient(l.conn))
}

// QueryAllAccess makes an Access RPC to all nodes, or to all administrator sockets if those are the only endpoints. It
// returns the nodes that failed, and one non-retryable error if there was any.
func (c *Cluster) QueryAllAccess(ctx context.Context, rpc accessCall) (failed []string, err error) {
	if len(c.adminSockets) == 0 {
		if _, err := c.WaitForTable(ctx, time.Until(c.Deadline(ctx))); err != nil {
			return nil, err
		}
	}

	nodes := c.accessNodes()
	outcomes := make([]Outcome, len(nodes))
	failures := QueryAll(nodes, func(i int, n *Node) error {
		failure := c.NewRetry(ctx).queryAccess(n, false /* change */, rpc)
		if failure != nil {
			// Classify the error immediately: the outcome depends on how recently the credentials changed.
			outcomes[i] = c.RPCOutcome(failure)
		}
		return failure
	})

	for i, failure := range failures {
		if failure == nil {
			continue
		}
		failed = append(failed, nodes[i].String())
		if outcomes[i].Decision == Final {
			err = outcomes[i].Err
		}
	}
	slices.Sort(failed)
	return failed, err
}
