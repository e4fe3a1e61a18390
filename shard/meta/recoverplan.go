package meta

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/kvd-io/kvd/internal/shell"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/revision"
)

// recoveryRevisionGap is added to the highest revision that any surviving node knows, to get the first revision after a
// recovery. The lost nodes may have issued later revisions, but not by as much as a second, because nodes exchange
// their revisions several times a second.
const recoveryRevisionGap = time.Second

// recoveryEpochBits separates the epochs and Raft terms before and after a recovery: a recovery continues at the next
// multiple of 2^recoveryEpochBits. The lost nodes may have reached higher epochs and terms than the others know, but
// never that much higher.
const recoveryEpochBits = 32

// NoRecoveryBetween reports whether there was no recovery between two epochs or terms.
func NoRecoveryBetween(a, b uint64) bool { return a>>recoveryEpochBits == b>>recoveryEpochBits }

// PlanRecovery returns a plan by which a cluster can continue with the nodes that have responded to Inspect. The plan has
// no shards if none has lost its majority. ErrRejected says why there is no plan, and what would help.
func PlanRecovery(inspections []*kvdpb.Inspection, now time.Time) (*kvdpb.RecoveryPlan, error) {
	r, err := newSurvivors(inspections)
	if err != nil {
		return nil, err
	}

	plan := &kvdpb.RecoveryPlan{
		ClusterId:  r.clusterMap.ClusterId,
		MadeMs:     uint64(now.UnixMilli()),
		Generation: r.clusterMap.Generation,
		Epoch:      (r.clusterMap.Epoch>>recoveryEpochBits + 1) << recoveryEpochBits,
	}
	plan.Revision = r.clusterMap.Generation
	for _, in := range r.nodes { // any order: it is a maximum
		plan.Revision = max(plan.Revision, in.Revision)
	}
	plan.Revision += revision.FromDuration(recoveryRevisionGap)

	for _, shard := range r.shards() {
		if s := r.planShard(shard); s != nil {
			plan.Shards = append(plan.Shards, s)
		}
	}
	if len(plan.Shards) == 0 {
		return plan, nil
	}
	if err := r.checkRecoverable(plan.Shards); err != nil {
		return nil, err
	}

	for _, n := range r.clusterMap.Nodes {
		// Give up unreachable nodes of the first release even if they have no lost replica: they do not support numbered replicas,
		// which the recovery introduces.
		if r.nodes[n.Id] == nil &&
			(n.FeatureLevel < level.Replicas || slices.ContainsFunc(plan.Shards, func(s *kvdpb.LostShard) bool { return slices.Contains(s.Lost, n.Id) })) {
			plan.Lost = append(plan.Lost, &kvdpb.LostNode{Node: n.Id, Incarnation: n.Incarnation})
		}
	}

	r.findTornTxns(plan)
	return plan, nil
}

// CheckRecoveryPlan returns ErrRejected if the cluster has changed in a way that invalidates a plan. A plan that was
// started or completed is still valid, so the operator can repeat the command.
func CheckRecoveryPlan(plan *kvdpb.RecoveryPlan, inspections []*kvdpb.Inspection) error {
	r, err := newSurvivors(inspections)
	switch {
	case err != nil:
		return err
	case len(plan.GetShards()) == 0:
		return Reject("the plan has no shards: there is nothing to recover")
	case plan.ClusterId != r.clusterMap.ClusterId:
		return Reject("the plan is for cluster " + plan.ClusterId + ", but the nodes belong to " + r.clusterMap.ClusterId)
	case r.clusterMap.Generation == plan.Revision:
		return r.checkGivenUp(plan.Lost)
	}
	if reason := r.whatChanged(plan); reason != "" {
		return Reject("the plan is no longer valid, because " + reason + ": create a new plan")
	}
	return nil
}

// checkRecoverable returns ErrRejected if a recovery could lose data that still exists, or would not work.
func (r *survivors) checkRecoverable(lost []*kvdpb.LostShard) error {
	for _, n := range r.clusterMap.Nodes {
		if in := r.nodes[n.Id]; in != nil && in.FeatureLevel < level.Replicas {
			return Reject("node " + n.Id + " runs an earlier release: upgrade it first")
		}
	}
	if err := r.checkAllResponded(); err != nil {
		return err
	}

	for _, s := range lost {
		if s.Shard == ShardID && s.Empty {
			return Reject("no reachable node has the meta shard's data: bring back one of " + strings.Join(s.Lost, ", ") + " with its disk")
		}
		for _, v := range MembersOfShard(r.clusterMap, s.Shard) {
			if v.Number < FirstReplicaNumber(r.clusterMap, v.Node) {
				continue // the replica was on an earlier disk of the node
			}
			if in := r.nodes[v.Node]; in != nil && !slices.ContainsFunc(in.Replicas, func(replica *kvdpb.Remains) bool { return replica.Shard == s.Shard }) {
				return Reject(
					fmt.Sprintf("node %s has not opened its replica of shard %d, which may hold all of the data: check the node's log, or stop "+
						"the node to recover without it",
						v.Node, s.Shard))
			}
		}
	}
	return nil
}

// findTornTxns adds the torn transactions to a plan: those that may be partially committed, because a recovered shard
// has lost its part of them, or the decision.
func (r *survivors) findTornTxns(plan *kvdpb.RecoveryPlan) {
	byID := make(map[string]*kvdpb.OpenTxn)
	add := func(t *kvdpb.OpenTxn) { // shards report the same transaction, each with its own keys
		txn := byID[t.Id]
		if txn == nil {
			txn = &kvdpb.OpenTxn{Id: t.Id, Anchor: t.Anchor, Participants: t.Participants}
			byID[t.Id] = txn
			plan.Torn = append(plan.Torn, txn)
		}
		for _, key := range t.Keys {
			if !slices.ContainsFunc(txn.Keys, func(other []byte) bool { return bytes.Equal(key, other) }) {
				txn.Keys = append(txn.Keys, key)
			}
		}
	}

	for _, s := range r.clusterMap.Shards {
		replicas, more := r.replicasOf(s.Id), uint64(0)
		for i, replica := range replicas {
			for _, t := range replica.Txns {
				if i == 0 && r.isTorn(plan.Shards, t) { // only the replica that continues the shard counts
					add(t)
				}
			}
			for _, t := range replica.Torn {
				add(t)
			}
			more = max(more, replica.MoreTorn)
		}
		plan.MoreTorn += more
	}

	slices.SortFunc(plan.Torn, func(a, b *kvdpb.OpenTxn) int { return strings.Compare(a.Id, b.Id) })
	if n := len(plan.Torn); n > MaxOpenTxns {
		plan.Torn, plan.MoreTorn = plan.Torn[:MaxOpenTxns], plan.MoreTorn+uint64(n-MaxOpenTxns)
	}
}

// isTorn reports whether a recovered shard has lost its part of an open transaction, or the decision.
func (r *survivors) isTorn(lost []*kvdpb.LostShard, t *kvdpb.OpenTxn) bool {
	hasLost := func(shard uint32, decided bool) bool {
		i := slices.IndexFunc(lost, func(s *kvdpb.LostShard) bool { return s.Shard == shard })
		if i < 0 {
			return shard > highestShardID(r.clusterMap) // it was added by a lost map
		}
		left := r.replicasOf(shard)
		if !decided && t.Revision > 0 && t.Revision <= lost[i].Executed {
			return false // the recovered shard has executed its part, or will
		}
		return len(left) == 0 ||
			!slices.ContainsFunc(left[0].Txns, func(o *kvdpb.OpenTxn) bool { return o.Id == t.Id && (len(o.Participants) > 0) == decided })
	}
	// Only the anchor's record of a transaction has participants.
	return (len(t.Participants) == 0 && hasLost(t.Anchor, true)) ||
		slices.ContainsFunc(t.Participants, func(shard uint32) bool { return hasLost(shard, false) })
}

// checkGivenUp is called for a plan that was carried out. It returns an error if the map still has a node that the plan
// gives up, which means that the plan was edited since.
func (r *survivors) checkGivenUp(lost []*kvdpb.LostNode) error {
	for _, l := range lost {
		if n := NodeByID(r.clusterMap, l.Node); n != nil && n.Incarnation == l.Incarnation {
			return Reject(fmt.Sprintf("the cluster has already recovered, and node %s is still a member: see `%s`",
				l.Node, shell.Command("kvctl node remove", l.Node)))
		}
	}
	return nil
}

// whatChanged returns what has changed since a plan was made, if that makes the plan wrong, or "".
func (r *survivors) whatChanged(plan *kvdpb.RecoveryPlan) string {
	if r.clusterMap.Generation != plan.Generation {
		return "the cluster has since been recovered with a different plan"
	}
	for _, l := range plan.Lost {
		if r.nodes[l.Node] != nil {
			return "node " + l.Node + " has come back"
		}
	}
	if err := r.checkAllResponded(); err != nil {
		return err.Error()
	}

	for _, shard := range r.shards() {
		i := slices.IndexFunc(plan.Shards, func(s *kvdpb.LostShard) bool { return s.Shard == shard })
		current := r.planShard(shard)
		for _, node := range current.GetLost() {
			if !slices.Contains(namesOf(plan.Lost), node) {
				return fmt.Sprintf("shard %d has lost its replica on node %s, which the plan does not list as lost", shard, node)
			}
		}

		switch {
		case i < 0 && current != nil:
			return fmt.Sprintf("shard %d has since lost quorum", shard)
		case i < 0, r.isRecovered(plan.Shards[i]):
		case current == nil:
			return fmt.Sprintf("shard %d has regained quorum", shard)
		case current.Node != plan.Shards[i].Node, current.Number != plan.Shards[i].Number,
			current.LastTerm != plan.Shards[i].LastTerm, current.LastIndex != plan.Shards[i].LastIndex:
			return fmt.Sprintf("the log of shard %d on node %s has changed", shard, current.Node)
		}
	}
	return ""
}
