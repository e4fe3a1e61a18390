package shard

import (
	"context"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/internal/timing"
	"github.com/kvd-io/kvd/shard/replica"
)

// monitorPeers connects to all members of the cluster until ctx is done. Without it, two nodes that share no shard would
// exchange no messages, and consider each other unreachable.
func (n *Node) monitorPeers(ctx context.Context) {
	for {
		// Dial after the pause, because a peer rejects this node until it has the same map.
		m := n.Map()
		if notify.Pause(ctx, timing.IdleMessage) != nil {
			return
		}
		if m.Epoch == 0 {
			continue
		}

		for _, node := range m.Nodes {
			if node.Id != n.cfg.Node {
				n.transport.Monitor(node.Id)
			}
		}
	}
}

// dropUnwantedPeers closes the connections to nodes that have left the cluster, and those without TLS once it is
// required, until ctx is done.
func (n *Node) dropUnwantedPeers(ctx context.Context) {
	for ctx.Err() == nil {
		_, changed := n.clusterMap.Get()
		accessChanged := n.AccessChanged()
		n.transport.DropUnwantedPeers()
		select {
		case <-changed:
		case <-accessChanged: // TLS may be required now
		case <-ctx.Done():
		}
	}
}

// AlivePeers returns the other nodes that were heard from within the last two seconds, sorted.
func (n *Node) AlivePeers() []string {
	var alive []string
	for _, node := range n.Map().Nodes {
		if node.Id != n.cfg.Node && n.alive(node.Id) {
			alive = append(alive, node.Id)
		}
	}
	slices.Sort(alive)
	return alive
}

// UnreachablePeers returns the nodes of the cluster that this one has not heard from within the last two seconds.
func (n *Node) UnreachablePeers() (unreachable []string) {
	for _, node := range n.Map().Nodes {
		if !n.alive(node.Id) {
			unreachable = append(unreachable, node.Id)
		}
	}
	return unreachable
}

// DisconnectedPeers is like UnreachablePeers, but omits the nodes that this one has not heard from yet, as after a start or a
// join.
func (n *Node) DisconnectedPeers() []string {
	return slices.DeleteFunc(n.UnreachablePeers(), n.wasNeverHeard)
}

// NeverHeardPeers returns the nodes that DisconnectedPeers omits.
func (n *Node) NeverHeardPeers() []string {
	return slices.DeleteFunc(n.UnreachablePeers(), func(node string) bool { return !n.wasNeverHeard(node) })
}

func (n *Node) wasNeverHeard(node string) bool { return n.transport.LastHeard(node).IsZero() }

// MayReach reports whether a peer is alive, or is still being dialed, as after a start or a join.
func (n *Node) MayReach(node string) bool { return n.alive(node) || n.transport.Connecting(node) }

func (n *Node) alive(node string) bool { return n.sinceHeard(node) < replica.AliveWithin }

// sinceHeard returns how long ago this node last heard from another one.
func (n *Node) sinceHeard(node string) time.Duration {
	if node == n.cfg.Node {
		return 0
	}
	return time.Since(n.transport.LastHeard(node))
}

// unreachableSinceStart is sinceHeard, capped at this node's uptime. New leaders use it, because the node could not hear
// from its peers before it started.
func (n *Node) unreachableSinceStart(node string) time.Duration {
	return min(n.sinceHeard(node), time.Since(n.openedAt))
}
