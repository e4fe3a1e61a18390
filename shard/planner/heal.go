package planner

import (
	"math"
	"slices"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

const (
	// defaultReplaceAfter is the value for policies that do not set heal-after.
	defaultReplaceAfter = 10 * time.Minute
	never               = time.Duration(math.MaxInt64)
)

// outageReason is the reason why dead replicas are not replaced while half of the nodes are unreachable. So many nodes
// rarely fail together, unless the network has failed.
const outageReason = "half of the nodes are unreachable, which suggests a network failure. Bring them back first"

// replaceAfter returns how long a node may be offline before other nodes get its replicas.
func replaceAfter(m *kvdpb.ClusterMap) time.Duration {
	switch ms := m.GetPolicy().GetHealAfterMs(); {
	case ms == 0:
		return defaultReplaceAfter
	case ms > uint64(never/time.Millisecond):
		return never
	default:
		return time.Duration(ms) * time.Millisecond
	}
}

// findDead marks the dead replicas: the shard's leader has not heard from them for replaceAfter, and no other node
// hears from their node either. The second condition protects nodes from a leader that is itself partitioned, be it the
// leader of the shard or of the meta shard. findDead also sets c.outage.
func (c *cluster) findDead() {
	c.outage = c.looksLikeOutage()

	after := replaceAfter(c.facts.Map)
	for _, s := range c.shards {
		for i := range s.members {
			r := &s.members[i]
			r.dead = r.isVoter() && r.reported.UnreachableFor >= after && r.offline && !c.byName[r.Node].seenByPeers
		}
	}
}

// looksLikeOutage reports whether at least half of the nodes are missing; see outageReason.
func (c *cluster) looksLikeOutage() bool {
	newestReplica := uint64(0)
	for _, s := range c.shards[1:] {
		for _, r := range s.members {
			newestReplica = max(newestReplica, r.Number)
		}
	}

	running, missing := 0, 0
	for _, n := range c.nodes {
		// A replaced node does not indicate a network failure. It is empty, and its successors are newer than it.
		replaced := n.offline && n.replicaCount == 0 && newestReplica > n.firstReplica
		switch {
		case n.hasMap:
			running++
		case !replaced:
			missing++
		}
	}
	return running <= missing
}

// isRepairing reports whether a shard's replica on an offline node is being replaced. Nodes that an operator removes do
// not count.
func (c *cluster) isRepairing(s *shard) bool {
	return slices.ContainsFunc(s.members, func(r replica) bool {
		beingReplaced := r.leaving && r.inGroup
		return beingReplaced && r.offline && !c.isLeaving(r.Node)
	})
}

// replaceDeadFirst handles a voter that dies while a healthy one is being replaced. The new replica then replaces the dead
// voter instead, because the group cannot spare the healthy one.
func (c *cluster) replaceDeadFirst(s *shard) bool {
	if s.id == metaShard {
		return false
	}

	for _, dead := range s.stayingMembers() {
		for i := range s.members {
			r := &s.members[i]
			if c.isGivenUp(dead) && s.canReinstate(r) {
				dead.leaving = true
				r.leaving = false
				s.membersChanged = true
				return true
			}
		}
	}
	return false
}

// unblockPromotion handles a voter that dies while its shard is gaining replicas. With too few healthy voters to promote
// them, the group would never settle, and replaceReplica would wait forever. One of the new replicas therefore replaces
// the dead voter.
//
// For example, a shard grows from three replicas to five, and one of its three voters dies. A fourth voter would raise the
// quorum to three while only two of the current voters are healthy, so NextStep does not promote it. Once the dead voter is
// marked as leaving, NextStep removes it, and can then promote a learner.
func (c *cluster) unblockPromotion(s *shard) bool {
	voters := 0
	hasSuccessor := false
	var dead *replica
	for i := range s.members {
		switch r := &s.members[i]; {
		case !r.isVoter():
			if s.isJoining(r) && r.healthy() {
				hasSuccessor = true
			}
		case r.leaving:
			return false // the new replica replaces this one
		default:
			voters++
			if c.isGivenUp(r) {
				dead = r
			}
		}
	}

	canReplace := s.id != metaShard && dead != nil && hasSuccessor
	if !canReplace || s.healthyVoters() >= majority(voters+1) {
		return false
	}

	dead.leaving = true
	s.membersChanged = true
	return true
}
