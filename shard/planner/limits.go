package planner

import (
	"slices"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// Concurrent changes are limited per node, so a larger cluster makes more of them at a time. A node also receives only
// one replica at a time, see availableNode. Policy.Steps adds a limit for the whole cluster.
const (
	// maxSendsPerNode is how many new replicas may get their data from the leaders on one node.
	maxSendsPerNode = 2
	// maxMovesPerNode is how many slot moves a node may take part in; see nodesOfMove.
	maxMovesPerNode = 2
)

// policyAllows reports whether the policy allows another change in addition to the running ones.
func (c *cluster) policyAllows(running int) bool {
	policy := c.facts.Map.GetPolicy()
	withinLimit := policy.GetSteps() == 0 || running < int(policy.GetSteps())
	return !policy.GetPaused() && withinLimit
}

// mayStartReplica reports whether a shard may get another replica now.
func (c *cluster) mayStartReplica(s *shard) bool {
	sender := c.leaderOf(s)
	return c.policyAllows(c.unfinishedReplicas) && (sender == nil || sender.sending < maxSendsPerNode)
}

// leaderOf returns the node that leads a shard, or nil if none has reported.
func (c *cluster) leaderOf(s *shard) *node {
	if s.group == nil {
		return nil
	}
	return c.byName[s.group.Leader.Node]
}

// mayStartMove reports whether a transfer may start in addition to the running moves.
func (c *cluster) mayStartMove(t transfer, running []*kvdpb.Move) bool {
	if !c.policyAllows(len(running)) || slices.ContainsFunc(running, t.sharesShard) {
		return false
	}
	if t.gathers() { // a few slots keep no node busy
		return true
	}

	moves := make(map[string]int)
	for _, m := range running {
		for _, name := range c.nodesOfMove(m.GetFrom(), m.GetTo()) {
			moves[name]++
		}
	}
	atLimit := func(name string) bool { return moves[name] >= maxMovesPerNode }
	return !slices.ContainsFunc(c.nodesOfMove(t.from.id, t.to.id), atLimit)
}

// nodesOfMove returns the nodes that a move keeps busy: the leader of the old owner reads the keys, and all replicas of
// the new owner write them.
func (c *cluster) nodesOfMove(from, to uint32) []string {
	names := c.nodesOf(to)
	if g, ok := c.facts.Groups[from]; ok && !slices.Contains(names, g.Leader.Node) {
		names = append(names, g.Leader.Node)
	}
	return names
}
