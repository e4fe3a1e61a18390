package cluster

import (
	"context"
	"maps"
	"math/bits"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/kvd-io/kvd/internal/backoff"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// A client keeps connections to the nodes to which it sends requests, and to all replicas of the shards that it uses
// continually, so that a failover does not wait for handshakes. An idle client keeps one connection, to its home node.
// That is a random node, because all clients may have the same endpoints and may have used the same shard last.
const (
	// IdleCheckInterval is how often the client checks which connections it needs.
	IdleCheckInterval = 5 * time.Second
	// idleTimeout is how long a connection stays open without use. It is longer than pollInterval.
	idleTimeout = 30 * time.Second
	// pollInterval is the longest time between two polls. Without them, all nodes that an idle client knows could be
	// replaced one after another, and it would not find the new ones.
	pollInterval = 15 * time.Second
	// A slow node gets only one in slowNodePollRatio polls of an active client. Its responses announce new maps anyway.
	slowNodePollRatio = 4
	// homeNodeLifetime bounds how long a client keeps its home node, so that idle clients spread to new and restarted nodes.
	homeNodeLifetime = 5 * time.Minute
)

// idleLoop polls one node at a time, and opens and closes connections, until the client is closed.
func (c *Cluster) idleLoop() {
	select {
	case <-c.firstMapReceived:
	case <-c.ctx.Done():
		return
	}

	check := time.NewTicker(IdleCheckInterval)
	defer check.Stop()
	poll := time.After(backoff.Jitter(pollInterval))
	moveHome := time.After(backoff.Jitter(homeNodeLifetime))
	var inUse []*Node
	var home *Node

	for {
		select {
		case <-check.C:
			inUse = c.table.Load().replicasInUse()
			for _, n := range inUse {
				n.Go(n.keepConnected)
			}
			for _, n := range c.AllNodes() {
				n.closeSpareLink()
				n.closeIfIdle()
			}

		case <-poll:
			poll = time.After(backoff.Jitter(pollInterval))
			for _, n := range c.table.Load().Nodes {
				n.Go(n.retryDirect)
			}
			if len(inUse) == 0 {
				home = c.pollHome(home)
				continue
			}
			n := inUse[rand.IntN(len(inUse))]
			isFast := n.recentLatency() == 0
			if isFast || rand.IntN(slowNodePollRatio) == 0 {
				n.poll()
			}

		case <-moveHome:
			moveHome = time.After(backoff.Jitter(homeNodeLifetime))
			c.homeNode.Store(nil)

		case <-c.ctx.Done():
			return
		}
	}
}

// pollHome polls and returns the home node. If there is no valid home node, it picks one, avoiding last if possible. If
// the map contains no node with an address, it requests a refresh and returns nil.
func (c *Cluster) pollHome(last *Node) *Node {
	t := c.table.Load()
	home := c.homeNode.Load()
	if home == nil || t.Nodes[home.id] != home {
		nodes := slices.Collect(maps.Values(t.Nodes))
		if len(nodes) == 0 {
			c.requestRefresh()
			return nil
		}
		if len(nodes) > 1 {
			nodes = slices.DeleteFunc(nodes, func(n *Node) bool { return n == last })
		}
		home = nodes[rand.IntN(len(nodes))]
		c.homeNode.Store(home)
	}

	home.poll()
	home.Go(home.leaveIfNotReady)
	return home
}

// leaveIfNotReady makes the client choose another home node if this one reports that it is not ready. A node that is
// partitioned from its peers still responds to polls, but receives no new maps.
func (n *Node) leaveIfNotReady() {
	c := n.cluster
	ctx, cancel := context.WithTimeout(c.ctx, c.MaxAttemptTimeout())
	defer cancel()
	l, err := n.openLink(ctx)
	if err != nil {
		return // the poll handles failures
	}
	resp, err := healthpb.NewHealthClient(l.conn).Check(ctx, &healthpb.HealthCheckRequest{})
	if err == nil && resp.Status == healthpb.HealthCheckResponse_NOT_SERVING {
		c.homeNode.CompareAndSwap(n, nil)
	}
}

// MarkUsed records a use of the shard. Long-lived operations such as watches call it every IdleCheckInterval.
func (s *routing) MarkUsed() {
	if !s.used.Load() { // a store for each request would make all cores contend for the cache line
		s.used.Store(true)
	}
}

// replicasInUse advances each shard's usage history by one idle-check interval. It returns the nodes that host a shard
// used in at least two of the last eight intervals: a single burst of requests does not justify further connections.
func (t *RoutingTable) replicasInUse() []*Node {
	nodes := make(map[*Node]bool)
	for _, sh := range t.shards {
		sh.usage <<= 1
		if sh.used.Swap(false) {
			sh.usage |= 1
		}
		if bits.OnesCount8(sh.usage) < 2 {
			continue
		}
		for _, r := range *sh.replicas.Load() {
			nodes[r.Node] = true
		}
	}
	return slices.Collect(maps.Keys(nodes))
}

// keepConnected resets the connection's idle time, and opens the connection if necessary.
func (n *Node) keepConnected() {
	ctx, cancel := context.WithTimeout(n.cluster.ctx, IdleCheckInterval)
	defer cancel()
	_, _ = n.verifiedLink(ctx) // the next idle check tries again
}

// closeIfIdle closes the node's connection if it has not been used for idleTimeout. Each use begins by resetting idleFor
// under mu, so no request is sent on a connection that is about to be closed.
func (n *Node) closeIfIdle() {
	n.mu.Lock()
	busy := n.activeRPCs.Load() > 0
	for _, s := range n.senders {
		if s.checkIdle() {
			busy = true
		}
	}
	if busy {
		n.idleFor = 0
	}

	n.idleFor += IdleCheckInterval
	if n.idleFor <= idleTimeout {
		n.mu.Unlock()
		return
	}

	current, former := n.currentLink, n.formerLink
	n.currentLink, n.formerLink = nil, nil
	n.senderFor(n.cluster).stream = nil // the stream ends with its link
	n.mu.Unlock()

	current.close()
	former.close()
}

// countUnary is an interceptor that tracks unary RPCs in activeRPCs.
func (l *link) countUnary(
	ctx context.Context, method string, req, reply any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
) error {
	n := l.node()
	n.activeRPCs.Add(1)
	defer n.activeRPCs.Add(-1)
	return invoke(ctx, method, req, reply, conn, opts...)
}

// countStream is an interceptor that tracks streams in activeRPCs. Batch streams stay open between requests, so their
// messages are tracked instead.
func (l *link) countStream(
	ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	if method == kvdpb.KV_Batch_FullMethodName {
		return open(ctx, desc, conn, method, opts...)
	}

	n := l.node()
	n.activeRPCs.Add(1)
	finish := sync.OnceFunc(func() { n.activeRPCs.Add(-1) })
	onFinish := grpc.OnFinish(func(error) { finish() })
	opts = append(slices.Clip(opts), onFinish)
	stream, err := open(ctx, desc, conn, method, opts...)
	if err != nil {
		finish()
	}
	return stream, err
}
