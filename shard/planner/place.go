package planner

import (
	"cmp"
	"maps"
	"slices"
)

// sortTargets groups the nodes that accept new replicas by zone, those with the least data first.
func (c *cluster) sortTargets() {
	zones := make(map[string][]*node)
	for _, n := range c.nodes {
		if n.acceptsReplicas() && !n.diskFull {
			zones[n.zone] = append(zones[n.zone], n)
		}
	}

	c.targetZones = c.targetZones[:0]
	for _, zone := range slices.Sorted(maps.Keys(zones)) {
		nodes := zones[zone]
		slices.SortStableFunc(nodes, func(a, b *node) int {
			return cmp.Or(cmp.Compare(a.replicaBytes, b.replicaBytes), compareBool(a.receiving, b.receiving))
		})
		c.targetZones = append(c.targetZones, nodes)
	}
}

// nodeRating rates a node as the host of a replica. Lower is better, and sameZone takes precedence.
type nodeRating struct {
	sameZone  int     // other replicas of the shard in the node's zone
	nodeBytes float64 // size of all other replicas on the node
}

func (f nodeRating) compare(other nodeRating) int {
	return cmp.Or(cmp.Compare(f.sameZone, other.sameZone), cmp.Compare(f.nodeBytes, other.nodeBytes))
}

// rateNode rates a node for a replica of the shard. moving is the replica that would move there, or nil for an additional
// one.
func (s *shard) rateNode(n *node, moving *replica) (rating nodeRating) {
	rating.nodeBytes = n.replicaBytes
	for i := range s.members {
		r := &s.members[i]
		if r.leaving {
			continue
		}
		switch {
		case r != moving && r.zone == n.zone:
			rating.sameZone++
		case r == moving && r.Node == n.name:
			rating.nodeBytes -= s.size
		}
	}
	return rating
}

// bestNode returns the best node for a replica of a shard, or nil if there is none. moving is as in rateNode. A node is
// not eligible if it lacks space, or has yet to remove an earlier replica of the shard.
func (c *cluster) bestNode(s *shard, moving *replica) *node {
	return c.bestNodeWhere(s, moving, func(n *node) bool { return n.hasSpaceFor(s.diskBytes) })
}

func (c *cluster) bestNodeWhere(s *shard, moving *replica, fits func(*node) bool) (best *node) {
	var bestRating nodeRating
	for _, nodes := range c.targetZones {
		i := slices.IndexFunc(nodes, func(n *node) bool {
			onNode := func(r replica) bool { return r.Node == n.name && !r.lost }
			return fits(n) && !slices.ContainsFunc(s.members, onNode)
		})
		if i < 0 {
			continue
		}
		rating := s.rateNode(nodes[i], moving)
		if best == nil || cmp.Or(rating.compare(bestRating), compareBool(nodes[i].receiving, best.receiving)) < 0 {
			best = nodes[i]
			bestRating = rating
		}
	}
	return best
}

// availableNode returns the best node for a replica, or nil if the replica must wait: for other changes, or because the
// node is receiving another replica. It never returns the second best node, from which balancing would soon move the
// replica away.
func (c *cluster) availableNode(s *shard, moving *replica) *node {
	if n := c.bestNode(s, moving); n != nil && !n.receiving && c.mayStartReplica(s) {
		return n
	}
	return nil
}

// addMissingReplica adds a replica to a shard that has too few, first to the one with the fewest healthy voters.
func (c *cluster) addMissingReplica() bool {
	incomplete := slices.DeleteFunc(slices.Clone(c.shards[1:]), func(s *shard) bool {
		return s.group == nil || len(s.stayingMembers()) >= c.wantedReplicas
	})
	slices.SortStableFunc(incomplete, func(a, b *shard) int { return cmp.Compare(a.healthyVoters(), b.healthyVoters()) })

	for _, s := range incomplete {
		if old := c.reusableReplica(s); old != nil {
			old.leaving = false
			s.membersChanged = true
			return true
		}
		if n := c.availableNode(s, nil /* moving */); n != nil {
			c.addReplica(s, n)
			return true
		}
	}
	return false
}

func (s *shard) healthyVoters() (n int) {
	for _, r := range s.members {
		if r.isVoter() && r.healthy() {
			n++
		}
	}
	return n
}

// replaceReplica replaces a replica whose node is dead or being removed, first in the shard with the fewest healthy
// voters. If several nodes are being removed, the one with the fewest replicas is emptied first.
func (c *cluster) replaceReplica() bool {
	type candidate struct {
		shard         *shard
		replica       *replica
		healthyVoters int
	}
	var candidates []candidate
	for _, s := range c.shards[1:] {
		if s.group == nil || !s.settled() || len(s.stayingMembers()) != c.wantedReplicas {
			continue
		}
		for _, r := range s.stayingMembers() {
			if c.isLeaving(r.Node) || c.isGivenUp(r) {
				candidates = append(candidates, candidate{s, r, s.healthyVoters()})
			}
		}
	}

	slices.SortStableFunc(candidates, func(a, b candidate) int {
		return cmp.Or(
			cmp.Compare(a.healthyVoters, b.healthyVoters),
			compareBool(a.replica.healthy(), b.replica.healthy()),
			cmp.Compare(c.byName[a.replica.Node].replicaCount, c.byName[b.replica.Node].replicaCount))
	})

	for _, old := range candidates {
		if n := c.availableNode(old.shard, old.replica); n != nil {
			old.replica.leaving = true
			c.addReplica(old.shard, n)
			return true
		}
	}
	return false
}

// removeSurplusReplicas removes the surplus replicas of a shard: those on nodes that are being removed first, then
// unreachable ones, those that share their zone, lagging ones, and those on the nodes with the most data.
func (c *cluster) removeSurplusReplicas() bool {
	if !c.policyAllows(c.unfinishedReplicas) {
		return false
	}

	for _, s := range c.shards[1:] {
		staying := s.stayingMembers()
		if s.group == nil || !s.settled() || len(staying) <= c.wantedReplicas {
			continue
		}

		reachable := func(r *replica) bool { return r.reported.UnreachableFor < unreachableReplicaAfter }
		for len(staying) > c.wantedReplicas {
			surplus := slices.MinFunc(staying, func(a, b *replica) int {
				return cmp.Or(
					compareBool(c.isLeaving(b.Node), c.isLeaving(a.Node)),
					compareBool(reachable(a), reachable(b)),
					cmp.Compare(countInZone(staying, b.zone), countInZone(staying, a.zone)),
					compareBool(a.healthy(), b.healthy()),
					cmp.Compare(c.byName[b.Node].replicaBytes, c.byName[a.Node].replicaBytes))
			})
			surplus.leaving = true
			staying = s.stayingMembers()
		}
		s.membersChanged = true
		return true
	}
	return false
}

// compareBool orders false before true.
func compareBool(a, b bool) int {
	switch {
	case a == b:
		return 0
	case b:
		return -1
	}
	return 1
}

// relocation is a candidate move of a replica to a better node.
type relocation struct {
	shard   *shard
	replica *replica
	to      *node
	gain    nodeRating // difference between the ratings of the two nodes, positive if to is better
}

// movesLeader reports whether the shard's preferred leader would have to change as well.
func (m relocation) movesLeader() bool {
	return m.shard != nil && m.shard.voterNodes[0] == m.replica.Node
}

// balanceReplicas makes the most beneficial replica move: to a zone with fewer replicas of the shard, or else to a node
// with less data. Replicas on drained and offline nodes stay. A missing zone does not justify a move, because the node may
// be about to restart with one.
func (c *cluster) balanceReplicas() bool {
	if c.repairing {
		return false // replacing dead replicas is more urgent
	}

	var best relocation
	for _, s := range c.shards[1:] {
		if !c.mayStartReplica(s) || !s.mayRelocate() {
			continue
		}
		for _, r := range s.stayingMembers() {
			from := c.byName[r.Node]
			to := c.availableNode(s, r)
			if to == nil || !from.acceptsReplicas() {
				continue
			}

			m := relocation{shard: s, replica: r, to: to, gain: s.relocationGain(r, from, to)}
			if m.gain.compare(nodeRating{}) <= 0 {
				continue
			}

			// On a tie, prefer a move that keeps the leader in place.
			order := cmp.Or(m.gain.compare(best.gain), compareBool(best.movesLeader(), m.movesLeader()))
			if order > 0 {
				best = m
			}
		}
	}
	if best.shard == nil {
		return false
	}

	best.replica.leaving = true
	c.addReplica(best.shard, best.to)
	return true
}

// relocationGain returns how much moving a replica improves the placement, without the gains that justify no move. The
// gain in bytes is weighted by the shard's size, which makes it proportional to the drop in the sum of the nodes' squared
// sizes.
func (s *shard) relocationGain(r *replica, from, to *node) nodeRating {
	before := s.rateNode(from, r)
	after := s.rateNode(to, r)
	gain := nodeRating{
		sameZone:  before.sameZone - after.sameZone,
		nodeBytes: s.size * (before.nodeBytes - after.nodeBytes),
	}

	if from.zone == "" || to.zone == "" {
		gain.sameZone = min(gain.sameZone, 0)
	}
	if !isWorthMoving(from.replicaBytes, to.replicaBytes, s.size) {
		gain.nodeBytes = min(gain.nodeBytes, 0)
	}
	return gain
}

// mayRelocate reports whether the shard has all its replicas, and all are healthy.
func (s *shard) mayRelocate() bool {
	unhealthy := func(r replica) bool { return !r.healthy() }
	return s.group != nil && s.settled() && !slices.ContainsFunc(s.members, unhealthy)
}
