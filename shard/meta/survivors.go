package meta

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// MaxOpenTxns limits the intents that Inspect returns for a replica, and separately its decisions.
const MaxOpenTxns = 100

// survivors is the part of a cluster that is still reachable, from which a recovery plan is made.
type survivors struct {
	clusterMap    *kvdpb.ClusterMap            // newest map that any node has
	nodes         map[string]*kvdpb.Inspection // by node name
	emptyReplicas map[string]int               // by node: shards that will start there without data
}

// newSurvivors collects the inspections of nodes that belong to the cluster. It ignores nodes that were removed, or that
// have not joined yet.
func newSurvivors(inspections []*kvdpb.Inspection) (*survivors, error) {
	r := &survivors{nodes: make(map[string]*kvdpb.Inspection), emptyReplicas: make(map[string]int)}
	for _, in := range inspections {
		m := in.GetMap()
		if m == nil {
			continue
		}
		switch {
		case r.clusterMap != nil && r.clusterMap.ClusterId != m.ClusterId:
			return nil, Reject(fmt.Sprintf("the reachable nodes belong to different clusters, %s and %s: list nodes from only one",
				r.clusterMap.ClusterId, m.ClusterId))
		case r.clusterMap == nil || IsNewer(m, r.clusterMap):
			r.clusterMap = m
		}
	}
	if r.clusterMap == nil {
		return nil, Reject("no reachable node has a cluster map")
	}

	for _, in := range inspections {
		n := NodeByID(r.clusterMap, in.GetNode())
		if in.GetMap() == nil || n == nil {
			continue
		}
		if n.Incarnation == 0 || n.Incarnation == in.Incarnation {
			r.nodes[n.Id] = in
		}
	}
	return r, nil
}

// shards returns all shards, the meta shard first.
func (r *survivors) shards() []uint32 {
	ids := []uint32{ShardID}
	for _, s := range r.clusterMap.Shards {
		ids = append(ids, s.Id)
	}
	return ids
}

// survivingReplica is a replica that a reachable node has reported.
type survivingReplica struct {
	node string
	*kvdpb.Remains
}

// replicasOf returns the surviving replicas of a shard, the one with the newest log first.
func (r *survivors) replicasOf(shard uint32) (replicas []survivingReplica) {
	for _, n := range r.clusterMap.Nodes {
		for _, replica := range r.nodes[n.Id].GetReplicas() {
			if replica.Shard == shard {
				replicas = append(replicas, survivingReplica{n.Id, replica})
			}
		}
	}
	slices.SortStableFunc(replicas, func(a, b survivingReplica) int {
		return cmp.Or(cmp.Compare(b.LastTerm, a.LastTerm), cmp.Compare(b.LastIndex, a.LastIndex))
	})
	return replicas
}

// planShard returns how a shard can be recovered, or nil if it still has a majority. The shard continues from the
// surviving replica with the newest log. If none has any entries, it restarts empty on the least loaded node, and
// planShard counts it toward that node's load.
func (r *survivors) planShard(shard uint32) *kvdpb.LostShard {
	replicas := r.replicasOf(shard)
	if slices.ContainsFunc(replicas, func(replica survivingReplica) bool { return replica.Leads }) {
		return nil
	}

	replicas = slices.DeleteFunc(replicas, func(replica survivingReplica) bool { return replica.LastIndex == 0 })
	voters := MembersOfShard(r.clusterMap, shard)
	if len(replicas) > 0 && len(replicas[0].Voters) > 0 {
		// Prefer the Raft configuration, which may differ from the map.
		voters = replicas[0].Voters
	}

	plan := &kvdpb.LostShard{Shard: shard}
	alive, total := 0, 0
	for _, v := range voters {
		if v.Learner {
			continue
		}
		total++
		switch {
		case r.hasReplica(shard, v):
			alive++
		case r.nodes[v.Node] == nil && !slices.Contains(plan.Lost, v.Node):
			plan.Lost = append(plan.Lost, v.Node)
		}
	}
	if 2*alive > total {
		return nil
	}

	// Include newer members that the surviving replicas may not know about.
	for _, v := range MembersOfShard(r.clusterMap, shard) {
		if r.nodes[v.Node] == nil && !slices.Contains(plan.Lost, v.Node) {
			plan.Lost = append(plan.Lost, v.Node)
		}
	}

	if len(replicas) == 0 {
		plan.Empty = true
		plan.Node = r.leastLoadedNode()
		r.emptyReplicas[plan.Node]++
		return plan
	}

	newest := replicas[0]
	plan.Node = newest.node
	plan.Number = newest.Number
	plan.LastTerm = newest.LastTerm
	plan.LastIndex = newest.LastIndex
	plan.WrittenMs = newest.WrittenMs
	plan.CompleteMs = newest.CompleteMs
	plan.Executed = newest.Executed
	for _, t := range newest.Txns {
		// Without participants, another shard decides the transaction. Only inspections for a plan have revisions.
		// The anchor of an ordered transaction has an intent too, which is safe if it also has the decision.
		isDecision := func(other *kvdpb.OpenTxn) bool { return other.Id == t.Id && len(other.Participants) > 0 }
		if t.Revision > 0 && !slices.ContainsFunc(newest.Txns, isDecision) {
			plan.Prepared = append(plan.Prepared, &kvdpb.OpenTxn{Id: t.Id, Revision: t.Revision})
		}
	}
	for _, replica := range replicas[1:] {
		plan.Behind = append(plan.Behind, replica.node)
	}
	return plan
}

// hasReplica reports whether a member of a shard has survived.
func (r *survivors) hasReplica(shard uint32, v *kvdpb.Member) bool {
	return slices.ContainsFunc(r.nodes[v.Node].GetReplicas(), func(replica *kvdpb.Remains) bool {
		return replica.Shard == shard && replica.Number == v.Number
	})
}

// leastLoadedNode returns the surviving node with the fewest replicas.
func (r *survivors) leastLoadedNode() string {
	best := ""
	load := func(node string) int { return len(r.nodes[node].Replicas) + r.emptyReplicas[node] }
	for _, n := range r.clusterMap.Nodes {
		if r.nodes[n.Id] == nil {
			continue
		}
		if best == "" || load(n.Id) < load(best) {
			best = n.Id
		}
	}
	return best
}

// checkAllResponded returns an error if a node does not respond to the operator, but other nodes receive messages from it.
// It may have data that the others lack.
func (r *survivors) checkAllResponded() error {
	for _, missing := range r.clusterMap.Nodes {
		for _, n := range r.clusterMap.Nodes {
			if r.nodes[missing.Id] == nil && slices.Contains(r.nodes[n.Id].GetHears(), missing.Id) {
				return Reject(fmt.Sprintf("node %s is not lost: node %s has just received messages from it. Add its client address to the "+
					"endpoints, or retry in a few seconds if it has just stopped", missing.Id, n.Id))
			}
		}
	}
	return nil
}

// isRecovered reports whether the meta shard has been recovered by a plan that is not in the map yet. Other shards are
// recovered only after the map has the plan.
func (r *survivors) isRecovered(s *kvdpb.LostShard) bool {
	return s.Shard == ShardID && slices.ContainsFunc(r.replicasOf(ShardID), func(replica survivingReplica) bool {
		return replica.node == s.Node && replica.Number > s.Number
	})
}

func namesOf(lost []*kvdpb.LostNode) []string {
	names := make([]string, len(lost))
	for i, l := range lost {
		names[i] = l.Node
	}
	return names
}
