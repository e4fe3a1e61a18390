package shard

import (
	"context"
	"fmt"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/shard/meta"
)

// PlanRecovery returns how a cluster can continue with the nodes that have responded to Inspect. If it cannot, the error
// is ErrRejected and includes advice.
func PlanRecovery(inspections []*kvdpb.Inspection, now time.Time) (*kvdpb.RecoveryPlan, error) {
	return meta.PlanRecovery(inspections, now)
}

// Inspect returns the state of this node's replicas, for a recovery. It needs no leader. plan is the preliminary plan,
// if one is being made; otherwise nil.
func (n *Node) Inspect(plan *kvdpb.RecoveryPlan) *kvdpb.Inspection {
	inspection := &kvdpb.Inspection{
		Node:         n.cfg.Node,
		Incarnation:  n.dir.identityAtStart.Incarnation,
		FeatureLevel: FeatureLevel,
		Revision:     n.clock.UntrustedNow(),
		Hears:        n.AlivePeers(),
	}
	if m := n.Map(); m.Epoch > 0 && !n.dir.identity.Load().OutsideCluster {
		inspection.Map = m.ClusterMap
	}

	replicas := n.replicas.all()
	inspection.Replicas = make([]*kvdpb.Remains, len(replicas))
	var wg sync.WaitGroup
	for i, r := range replicas {
		wg.Go(func() { inspection.Replicas[i] = r.Inspect(plan) })
	}
	wg.Wait()
	return inspection
}

// recovery is stored in the data directory of the node on which a recovery of the meta shard starts.
//
// A recovery normally takes effect through the cluster map, but the map cannot change while the meta shard has no quorum.
// This record bridges the gap, even across a restart:
//
//  1. beginRecovery stores it in the identity file.
//  2. The replica manager reopens the local replica of the meta shard as the only member, so it becomes the leader.
//  3. resumeRecovery applies the plan to the map, and deletes the record once this node has that map.
type recovery struct {
	ReplicaNumber uint64 `json:"replica"`  // number of the replica that the meta shard continues with
	Term          uint64 `json:"term"`     // first Raft term after the recovery
	Revision      uint64 `json:"revision"` // revisions after the recovery are higher
	Plan          []byte `json:"plan"`     // a kvdpb.RecoveryPlan
}

// Recover carries out a recovery plan, and returns once this node's cluster map has the recovery. inspections are the
// current results of Inspect. If the plan no longer fits them, it fails with ErrRejected, and nothing is started. Recover
// may be retried after any error.
//
// If the meta shard has lost its quorum, Recover has to be called on the node with the surviving replica. That node
// stores the plan and completes the recovery by itself, even after a restart.
func (n *Node) Recover(ctx context.Context, plan *kvdpb.RecoveryPlan, inspections []*kvdpb.Inspection) error {
	if err := meta.CheckRecoveryPlan(plan, inspections); err != nil {
		return err
	}

	lost := plan.Shards[0]
	if lost.Shard != MetaShard {
		_, err := n.peerClient.callMeta(ctx, &peerpb.MetaRequest{Op: &peerpb.MetaRequest_Recover{Recover: plan}})
		return err
	}
	if lost.Node != n.cfg.Node {
		return meta.Reject("the recovery must start on node " + lost.Node)
	}

	if err := n.beginRecovery(plan); err != nil {
		return err
	}
	_, err := n.clusterMap.Await(ctx, func(m *Map) bool { return m.Generation == plan.Revision })
	if err != nil {
		return fmt.Errorf("the recovery is not in the cluster map yet; node %s is still working on it: %w", n.cfg.Node, err)
	}
	return nil
}

// beginRecovery restarts the meta shard from the replica on this node, unless that has happened already. The inspections
// that the plan was checked against may be stale, so this node checks the plan again against its own state.
func (n *Node) beginRecovery(plan *kvdpb.RecoveryPlan) error {
	data, err := proto.Marshal(planToStore(plan))
	if err != nil {
		return fmt.Errorf("encode the plan: %w", err)
	}

	var rejection error
	err = n.dir.changeIdentity(func(id *identity) {
		// Read the identity before the map: a recovery is added to the map before it is cleared from the identity.
		pending := id.Recovery
		m := n.Map()
		inProgress := pending != nil && pending.Revision == plan.Revision
		completed := m.Generation == plan.Revision
		if inProgress || completed {
			return
		}
		if pending != nil || m.Generation != plan.Generation {
			rejection = meta.Reject("the cluster is already recovering with a different plan: create a new plan if one is still needed")
			return
		}
		rejection = meta.CheckStillLost(plan, n.alive)
		if rejection != nil {
			return
		}

		id.Recovery = &recovery{
			ReplicaNumber: m.LastReplica + meta.RecoveryNumberGap,
			Term:          plan.Epoch,
			Revision:      plan.Revision,
			Plan:          data,
		}
		n.logger.Warn("the meta shard has lost quorum; recovering from the local replica")
	})
	if err != nil {
		return fmt.Errorf("record the recovery: %w", err)
	}

	n.clusterMap.WakeWaiters()
	return rejection
}

// planToStore returns a plan without the fields that are only shown to operators.
func planToStore(plan *kvdpb.RecoveryPlan) *kvdpb.RecoveryPlan {
	out := &kvdpb.RecoveryPlan{
		ClusterId:  plan.ClusterId,
		Generation: plan.Generation,
		Revision:   plan.Revision,
		Epoch:      plan.Epoch,
		Lost:       plan.Lost,
	}
	for _, s := range plan.Shards {
		out.Shards = append(out.Shards, &kvdpb.LostShard{
			Shard:  s.Shard,
			Node:   s.Node,
			Empty:  s.Empty,
			Number: s.Number,
		})
	}
	return out
}

// resumePause is the backoff between attempts to add a recovery to the cluster map.
const resumePause = time.Second

// resumeRecovery adds a recovery that started on this node to the cluster map. ctx is canceled when this node stops
// leading the meta shard.
func (n *Node) resumeRecovery(ctx context.Context) {
	for ctx.Err() == nil {
		pending := n.dir.identity.Load().Recovery
		if pending == nil {
			return
		}

		err := n.applyStoredPlan(ctx, pending)
		m, changed := n.clusterMap.Get()
		if err == nil && m.Generation >= pending.Revision {
			err = n.dir.changeIdentity(func(id *identity) { id.Recovery = nil })
		}
		if err != nil && ctx.Err() == nil {
			n.logger.Error("the recovery is not in the cluster map yet", "error", err)
		}

		select {
		case <-changed:
		case <-time.After(resumePause):
		case <-ctx.Done():
		}
	}
}

// applyStoredPlan applies the plan of a pending recovery to the cluster map.
func (n *Node) applyStoredPlan(ctx context.Context, pending *recovery) error {
	plan := new(kvdpb.RecoveryPlan)
	if err := proto.Unmarshal(pending.Plan, plan); err != nil {
		return err
	}
	return n.clusterRecords.ApplyRecovery(ctx, plan, pending.ReplicaNumber)
}
