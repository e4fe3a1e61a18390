package cluster

import (
	"context"
	"errors"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/internal/grant"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
)

// If the context of an operation has a grant.Account, each attempt carries a grant. There are four ways to a node, and each
// applies the rule: runBatched, runOnLeader for all unary RPCs, ReadShards, and the range streams of package client.

// errLacksGrant means that an RPC was not sent, because it first has to wait for memory.
var errLacksGrant = errors.New("no memory for the response")

// observesGrants reports whether the node keeps the response to a request within its grant.
func (n *Node) observesGrants(bound kvdpb.Bound) bool {
	m := n.cluster.table.Load().clusterMap
	isUpgraded := func(member *kvdpb.Node) bool { return member.Id == n.id && member.FeatureLevel >= level.ResponseGrants }
	return m.FeatureLevel >= level.ResponseGrants || (bound.IsRead && slices.ContainsFunc(m.Nodes, isUpgraded))
}

// TryGrant returns the grant to send with one of several parallel requests. It is 0 if g is nil, or if g covers the largest response
// because the node would not observe it. ok is false if the request has to wait for memory.
func (n *Node) TryGrant(g *grant.Grant, bound kvdpb.Bound, parallel int) (_ uint32, ok bool) {
	if g == nil {
		return 0, true
	}
	read := grant.Read{MaxBytes: bound.Bytes, WantsMax: bound.IsTake, IsUnlimited: !n.observesGrants(bound), Parallel: parallel}
	bytes, ok := g.TryBegin(read)
	if read.IsUnlimited {
		return 0, ok
	}
	return uint32(bytes), ok
}

// AwaitGrant is like TryGrant, but waits for the memory.
func (r *Retry) AwaitGrant(n *Node, g *grant.Grant, bound kvdpb.Bound, parallel int) (uint32, error) {
	for {
		if bytes, ok := n.TryGrant(g, bound, parallel); ok {
			return bytes, nil
		}
		if err := r.awaitMemory(g); err != nil {
			return 0, err
		}
	}
}

// awaitMemory waits until g has the memory that it lacks. Only the context limits the wait, which does not count towards Config.Timeout.
func (r *Retry) awaitMemory(g *grant.Grant) error {
	began := time.Now()
	err := g.Wait(r.Ctx)
	if _, hasDeadline := r.Ctx.Deadline(); !hasDeadline {
		r.Deadline = r.Deadline.Add(time.Since(began))
	}

	switch {
	case err == nil:
		return nil
	case errors.Is(r.Ctx.Err(), context.Canceled):
		return r.TimeoutError()
	}
	// The account's error is not wrapped, because a gateway would take it to mean that nothing was executed.
	return &ExplainedError{Kind: ErrOverloaded, Message: err.Error()}
}

// needsLargerGrant reports whether a node has withheld a response for the lack of a grant. If so, the attempt must be resent.
func (r *Retry) needsLargerGrant(g *grant.Grant, nodeErr *kvdpb.Error) bool {
	if g == nil || nodeErr.GetNeededBytes() == 0 {
		return false
	}
	r.lastReason = nodeErr.Reason
	r.maybeExecuted = r.maybeExecuted || nodeErr.Reason == kvdpb.Reason_REASON_OUTCOME_UNKNOWN
	g.Need(int(nodeErr.NeededBytes))
	return true
}

// attemptGrantKey is the context key for the grant of a unary RPC.
type attemptGrantKey struct{}

// withGrant returns an RPC that passes g to grantUnary.
func withGrant(rpc leaderCall, g *grant.Grant) leaderCall {
	if g == nil {
		return rpc
	}
	return func(ctx context.Context, conn ShardConn) (*kvdpb.ResponseHeader, error) {
		return rpc(context.WithValue(ctx, attemptGrantKey{}, g), conn)
	}
}

// grantUnary is an interceptor that adds the grant to a request, whatever its type, and charges the response. It leaves waiting to
// runOnLeader, because a wait within an attempt would look like a slow node.
func (l *link) grantUnary(
	ctx context.Context, method string, req, reply any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
) error {
	g, _ := ctx.Value(attemptGrantKey{}).(*grant.Grant)
	request, hasHeader := req.(interface{ GetHeader() *kvdpb.Header })
	if g == nil || !hasHeader || request.GetHeader() == nil {
		return invoke(ctx, method, req, reply, conn, opts...)
	}

	bound := kvdpb.BoundOf(req)
	granted, ok := l.node().TryGrant(g, bound, 1 /* parallel */)
	if !ok {
		return errLacksGrant
	}
	request.GetHeader().Grant = granted
	if err := invoke(ctx, method, req, reply, conn, opts...); err != nil {
		return err
	}

	// The acknowledgments in a long loop of writes must not add up.
	if bytes := kvdpb.MemoryOfResponse(reply); bound.Bytes > 0 || bytes > grant.MinBytes {
		g.Receive(bytes)
	}
	return nil
}
