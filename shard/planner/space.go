package planner

import (
	"cmp"
	"fmt"
	"slices"
)

// reserveSpace sets aside the space that running moves of replicas and slots have yet to use.
func (c *cluster) reserveSpace() {
	for _, s := range c.shards[1:] {
		for i := range s.members {
			r := &s.members[i]
			if r.leaving || r.lost {
				continue
			}
			// A node's report, and so its free space, may be older than the leader's report that the copy is done.
			report := c.facts.Nodes[r.Node]
			stored := report.Replicas[s.id]
			if empty := stored == 0 && !report.Filled[s.id]; empty || s.isJoining(r) {
				c.byName[r.Node].reservedBytes += s.diskBytes - stored
			}
		}
	}

	for _, m := range c.slots.moves {
		remaining := c.estimateBytes(m.GetFrom(), slotsOfMove(m).Len())
		if r := c.progressOf(m); r != nil {
			remaining = cmp.Or(r.TotalBytes, remaining)
			remaining -= min(r.CopiedBytes, remaining)
		}
		for _, name := range c.nodesOf(m.GetTo()) {
			if n := c.byName[name]; n != nil {
				n.reservedBytes += remaining
			}
		}
	}
}

// hasSpaceFor reports whether more data fits on the node's disk. Unknown free space is assumed to suffice.
func (n *node) hasSpaceFor(bytes uint64) bool {
	return n.freeBytes == 0 || n.reservedBytes+max(bytes, NoFreeBytes) < n.freeBytes
}

func noSpaceReason(n *node, s *shard) string {
	return fmt.Sprintf("the disk on %s has no space for a replica of shard %d: add space, or add a node", n.name, s.id)
}

// relieveFullNode moves a replica off a node with a full disk: the largest that fits elsewhere, and one at a time,
// because that may free enough space.
func (c *cluster) relieveFullNode() bool {
	for _, from := range c.nodes {
		isLeaving := func(s *shard) bool { return s.involves(from.name) && s.memberOn(from.name) == nil }
		if !from.diskFull || from.offline || slices.ContainsFunc(c.shards[1:], isLeaving) {
			continue
		}

		largestFirst := slices.SortedStableFunc(slices.Values(c.shards[1:]), func(a, b *shard) int {
			return cmp.Compare(b.diskBytes, a.diskBytes)
		})
		for _, s := range largestFirst {
			r := s.memberOn(from.name)
			if r == nil || s.group == nil || !s.settled() {
				continue
			}
			if to := c.availableNode(s, r); to != nil && !c.crowdsZone(s, r, to) {
				r.leaving = true
				c.addReplica(s, to)
				return true
			}
		}
	}
	return false
}

// checkSpaceWithout returns an error if the remaining disks cannot hold the replicas of a node and of the other nodes that
// are being removed. It places them all in a copy of the cluster.
func (c *cluster) checkSpaceWithout(removed *node) error {
	if removed.replicaCount == 0 {
		return nil
	}

	trial := newCluster(c.facts)
	leaves := func(name string) bool { return name == removed.name || c.isLeaving(name) }
	for _, n := range trial.nodes {
		// A node that has just started will accept replicas soon.
		n.hasReported = true
		n.hasMap = !leaves(n.name)
		if n.diskFull {
			n.diskFull = false
			n.freeBytes = NoFreeBytes
		}
	}

	for _, s := range trial.shards[1:] {
		s.members = slices.DeleteFunc(s.members, func(r replica) bool { return r.leaving })
		for i := range s.members {
			r := &s.members[i]
			if !leaves(r.Node) {
				continue
			}
			if len(s.stayingMembers()) > c.wantedReplicas {
				r.leaving = true
				continue
			}

			trial.sortTargets()
			ideal := trial.bestNodeWhere(s, r, func(*node) bool { return true })
			to := trial.bestNode(s, r)
			if ideal == nil {
				continue // space is not the obstacle
			}
			// A replica in the wrong zone is still better than an unreachable one.
			crowded := to != nil && !r.offline && trial.crowdsZone(s, r, to)
			crowdedForSpace := crowded && !trial.crowdsZone(s, r, ideal)
			if to == nil || crowdedForSpace {
				return fmt.Errorf("its data does not fit on the other nodes: %s", noSpaceReason(ideal, s))
			}

			r.Node = to.name
			r.zone = to.zone
			to.countReplica(s)
			to.reservedBytes += s.diskBytes
		}
	}
	return nil
}
