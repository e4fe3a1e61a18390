package client

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// A shard that has permanently lost the majority of its replicas cannot repair itself through Raft. Recovery rebuilds it from
// one surviving replica, which may lack acknowledged writes. It has two steps, so that an operator can review the loss:
//
//  1. PlanRecovery inspects the replicas of every reachable node (a survivor), and has one survivor compute a plan.
//  2. Recover inspects the nodes again, and sends the results with the plan to one survivor, which rejects an outdated plan.
//     It retries until the recovered shards have leaders.
//
// ErrRefused promises that nothing has changed. Once an attempt may have begun the recovery, Recover can no longer promise
// that, so it reports a later rejection as ErrUnavailable.

// RecoveryPlan describes how a cluster can recover from a permanent loss of quorum, and which data is lost.
type RecoveryPlan struct {
	ClusterID string    `json:"cluster_id"`
	Made      time.Time `json:"made"`
	// LostNodes are removed from the cluster. They must never be restarted with their old data.
	LostNodes []LostNode `json:"lost_nodes"`
	// Shards lists the shards that have lost quorum. If it is empty, there is nothing to recover.
	Shards []LostShard `json:"shards"`
	// Torn lists transactions that were committed on some shards but lost on others. It includes only those still recorded in
	// the logs. Other transactions after the times in Shards may be partially lost too.
	Torn []TornTxn `json:"torn_transactions"`
	// MoreTorn is the number of torn transactions that were found but are not listed.
	MoreTorn uint64 `json:"more_torn_transactions,omitzero"`
	// Copies lists the standbys and backups known to the surviving nodes. They may have writes that the recovery loses.
	Copies []DataCopy `json:"copies,omitzero"`

	// Generation changes with each recovery. The cluster continues at Revision and Epoch.
	Generation uint64 `json:"generation"`
	Revision   uint64 `json:"revision"`
	Epoch      uint64 `json:"epoch"`
}

// DataCopy is a standby or a backup of the cluster.
type DataCopy struct {
	Kind string `json:"kind"` // "standby" or "backup"
	Name string `json:"name"`
	// Reported is the last progress that reached a surviving node. The copy may be more recent.
	Reported time.Time `json:"reported,omitzero"`
}

// LostNode is a node that the recovery removes.
type LostNode struct {
	ID          string `json:"id"`
	Incarnation uint64 `json:"incarnation,string"` // identifies its data directory
}

// LostShard is a shard that has lost quorum and is rebuilt from one surviving replica.
type LostShard struct {
	ID   uint32 `json:"id"`   // 0 for the meta shard, which stores the cluster map
	Node string `json:"node"` // node that hosts the surviving replica
	// Empty is true if no replica is left. All keys of the shard are lost.
	Empty bool `json:"empty"`
	// Complete is a time up to which no acknowledged write is lost. It is zero if that is unknown, because the node
	// has not heard from a leader since it was restarted.
	Complete time.Time `json:"complete,omitzero"`
	// Written is when the last log entry of the replica was made. It is zero if that is unknown.
	Written time.Time `json:"written,omitzero"`
	Lost    []string  `json:"lost"`   // nodes whose replicas are lost
	Behind  []string  `json:"behind"` // nodes whose replicas are not lost, but have less data

	Replica   uint64 `json:"replica"` // number of the surviving replica
	LastTerm  uint64 `json:"last_term"`
	LastIndex uint64 `json:"last_index"`
}

// TornTxn is a cross-shard transaction that may be partially committed.
type TornTxn struct {
	ID   string   `json:"id"`
	Keys []string `json:"keys"` // some of its keys
}

// PlanRecovery queries the replicas of all nodes and returns a recovery plan without changing anything.
// Config.Endpoints must list all surviving nodes, because their cluster map may be outdated. It fails with ErrRefused
// if no plan is possible. See ClusterMap for other errors.
func (a *Admin) PlanRecovery(ctx context.Context) (*RecoveryPlan, error) {
	plan := new(kvdpb.RecoveryPlan)
	var copies []DataCopy
	// In the second pass, the nodes find the transactions that the first plan leaves partially committed.
	for range 2 {
		survivors, err := a.inspectNodes(ctx, plan)
		if err != nil {
			return nil, &Error{Op: "plan a recovery", Err: err}
		}

		var resp *kvdpb.PlanResponse
		err = a.queryRecovery(ctx, survivors[0].node, func(ctx context.Context, cl kvdpb.RecoveryClient) (err error) {
			resp, err = cl.Plan(ctx, &kvdpb.PlanRequest{Header: a.client.cluster.Header(0), Nodes: inspections(survivors)})
			return err
		})
		if err != nil {
			return nil, &Error{Op: "plan a recovery", Err: err}
		}

		plan = resp.Plan
		copies = knownCopies(survivors)
		if len(plan.GetShards()) == 0 {
			break
		}
	}

	result := newRecoveryPlan(plan)
	result.Copies = copies
	return result, nil
}

// knownCopies returns the standbys and backups that any survivor knows.
func knownCopies(survivors []survivor) (copies []DataCopy) {
	revisions := make(map[string]uint64)
	for _, s := range survivors {
		for _, note := range s.inspection.Archives {
			revisions[note.Archive] = max(revisions[note.Archive], note.Revision)
		}
	}

	for _, name := range slices.Sorted(maps.Keys(revisions)) {
		var reported time.Time
		if revisions[name] > 0 {
			reported = TimeOf(revisions[name]).UTC()
		}
		if standby, ok := strings.CutPrefix(name, kvdpb.MirrorNotePrefix); ok {
			copies = append(copies, DataCopy{Kind: "standby", Name: standby, Reported: reported})
		} else if kvdpb.IsBackupNote(name) {
			copies = append(copies, DataCopy{Kind: "backup", Name: name, Reported: reported})
		}
	}
	return copies
}

// recoveryRetryPause is the backoff between recovery attempts.
const recoveryRetryPause = 100 * time.Millisecond

// Recover executes a plan and returns when all of its shards have leaders again. If the plan is outdated, it fails with
// ErrRefused and changes nothing. After any other error, it is safe to retry with the same plan.
func (a *Admin) Recover(ctx context.Context, plan *RecoveryPlan) error {
	ctx, cancel := context.WithDeadline(ctx, a.client.cluster.Deadline(ctx))
	defer cancel()

	mayHaveBegun := false
	for {
		begun, err := a.tryRecovery(ctx, plan.toProto())
		mayHaveBegun = mayHaveBegun || begun
		rejected := errors.Is(err, ErrRefused)
		if rejected && mayHaveBegun {
			err = &explainedError{
				Kind: ErrUnavailable,
				Message: fmt.Sprintf("the recovery may have begun: start the surviving nodes and retry with the same plan. Create a new plan "+
					"only if they are lost too (%v)", err),
			}
		}

		if err == nil {
			err = a.checkLeaders(ctx, plan)
		}
		if err == nil {
			return nil
		}
		if rejected || notify.Pause(ctx, recoveryRetryPause) != nil {
			return &Error{Op: "recover", Err: err}
		}
	}
}

// tryRecovery makes one attempt to change the cluster map as planned. After an error, it also returns whether a node may
// have begun the recovery, now or at an earlier call.
func (a *Admin) tryRecovery(ctx context.Context, plan *kvdpb.RecoveryPlan) (mayHaveBegun bool, err error) {
	survivors, err := a.inspectNodes(ctx, nil /* plan */)
	if err != nil {
		return false, err
	}

	// If the meta shard has lost quorum, the node with its surviving replica must run the recovery.
	target := survivors[0].node
	if len(plan.Shards) > 0 && plan.Shards[0].Shard == 0 {
		i := slices.IndexFunc(survivors, func(r survivor) bool { return r.inspection.Node == plan.Shards[0].Node })
		if i < 0 {
			msg := fmt.Sprintf("node %s is unreachable, but the plan needs it", plan.Shards[0].Node)
			return true, &explainedError{Kind: ErrRefused, Message: msg}
		}
		target = survivors[i].node
	}

	err = a.client.cluster.QueryWithoutTimeout(ctx, target, func(ctx context.Context, conn *grpc.ClientConn) error {
		mayHaveBegun = true
		req := &kvdpb.RecoverRequest{Header: a.client.cluster.Header(0), Plan: plan, Nodes: inspections(survivors)}
		_, err := kvdpb.NewRecoveryClient(conn).Recover(ctx, req)
		return err
	})
	return mayHaveBegun && !errors.Is(err, ErrRefused), err
}

// checkLeaders returns an error if a shard of the plan has no leader yet.
func (a *Admin) checkLeaders(ctx context.Context, plan *RecoveryPlan) error {
	st, err := a.Status(ctx)
	if err != nil {
		return err
	}
	for _, s := range st.Shards {
		if s.Leader == "" && slices.ContainsFunc(plan.Shards, func(lost LostShard) bool { return lost.ID == s.ID }) {
			return &explainedError{
				Kind:    ErrUnavailable,
				Message: fmt.Sprintf("the cluster has recovered, but shard %d has no leader yet", s.ID),
			}
		}
	}
	return nil
}

// survivor is a reachable node and its inspection result.
type survivor struct {
	node       *cluster.Node
	inspection *kvdpb.Inspection
}

func inspections(survivors []survivor) []*kvdpb.Inspection {
	out := make([]*kvdpb.Inspection, len(survivors))
	for i, r := range survivors {
		out[i] = r.inspection
	}
	return out
}

// inspectNodes queries all nodes for their replicas, and returns the nodes that respond. It fails if none does. If plan is
// not empty, the nodes also look for transactions that it would leave partially committed.
func (a *Admin) inspectNodes(ctx context.Context, plan *kvdpb.RecoveryPlan) ([]survivor, error) {
	if _, err := a.client.cluster.WaitForTable(ctx, time.Until(a.client.cluster.Deadline(ctx))); err != nil {
		return nil, err
	}

	nodes := a.client.cluster.AllNodes()
	responses := make([]*kvdpb.Inspection, len(nodes))
	errs := cluster.QueryAll(nodes, func(i int, n *cluster.Node) error {
		return a.queryRecovery(ctx, n, func(ctx context.Context, cl kvdpb.RecoveryClient) (err error) {
			responses[i], err = cl.Inspect(ctx, &kvdpb.InspectRequest{Header: a.client.cluster.Header(0), Plan: plan})
			return err
		})
	})

	var survivors []survivor
	for i, inspection := range responses {
		sameNode := func(s survivor) bool { return s.inspection.Node == inspection.Node }
		switch {
		case errors.Is(errs[i], ErrRefused):
			return nil, errs[i]
		case errs[i] == nil && !slices.ContainsFunc(survivors, sameNode):
			survivors = append(survivors, survivor{node: nodes[i], inspection: inspection})
		}
	}
	if len(survivors) == 0 {
		return nil, errors.Join(errs...)
	}
	return survivors, nil
}

// queryRecovery makes one attempt at an RPC of the Recovery service.
func (a *Admin) queryRecovery(
	ctx context.Context, n *cluster.Node, rpc func(context.Context, kvdpb.RecoveryClient) error,
) error {
	unsupported := false
	err := a.client.cluster.NewRetry(ctx).Query(n, func(ctx context.Context, conn *grpc.ClientConn) error {
		err := rpc(ctx, kvdpb.NewRecoveryClient(conn))
		unsupported = status.Code(err) == codes.Unimplemented
		return err
	})
	if unsupported {
		return &explainedError{
			Kind:    ErrRefused,
			Message: fmt.Sprintf("node %s runs an earlier release that does not support recovery: upgrade it first", n),
		}
	}
	return err
}

// newRecoveryPlan converts a plan from the protocol.
func newRecoveryPlan(pb *kvdpb.RecoveryPlan) *RecoveryPlan {
	plan := &RecoveryPlan{
		ClusterID:  pb.GetClusterId(),
		Made:       timeFromMillis(pb.GetMadeMs()),
		LostNodes:  make([]LostNode, len(pb.GetLost())),
		Shards:     make([]LostShard, len(pb.GetShards())),
		Torn:       make([]TornTxn, len(pb.GetTorn())),
		MoreTorn:   pb.GetMoreTorn(),
		Generation: pb.GetGeneration(),
		Revision:   pb.GetRevision(),
		Epoch:      pb.GetEpoch(),
	}

	for i, n := range pb.GetLost() {
		plan.LostNodes[i] = LostNode{n.Node, n.Incarnation}
	}
	for i, s := range pb.GetShards() {
		plan.Shards[i] = LostShard{
			ID:        s.Shard,
			Node:      s.Node,
			Empty:     s.Empty,
			Complete:  timeFromMillis(s.CompleteMs),
			Written:   timeFromMillis(s.WrittenMs),
			Lost:      s.Lost,
			Behind:    s.Behind,
			Replica:   s.Number,
			LastTerm:  s.LastTerm,
			LastIndex: s.LastIndex,
		}
	}

	for i, t := range pb.GetTorn() {
		plan.Torn[i] = TornTxn{ID: t.Id}
		for _, key := range t.Keys {
			plan.Torn[i].Keys = append(plan.Torn[i].Keys, string(key))
		}
	}
	return plan
}

// toProto converts the parts of the plan that nodes need to the protocol.
func (p *RecoveryPlan) toProto() *kvdpb.RecoveryPlan {
	pb := &kvdpb.RecoveryPlan{
		ClusterId:  p.ClusterID,
		Generation: p.Generation,
		Revision:   p.Revision,
		Epoch:      p.Epoch,
	}
	for _, n := range p.LostNodes {
		pb.Lost = append(pb.Lost, &kvdpb.LostNode{Node: n.ID, Incarnation: n.Incarnation})
	}
	for _, s := range p.Shards {
		pb.Shards = append(pb.Shards, &kvdpb.LostShard{
			Shard:     s.ID,
			Node:      s.Node,
			Empty:     s.Empty,
			Number:    s.Replica,
			LastTerm:  s.LastTerm,
			LastIndex: s.LastIndex,
		})
	}
	return pb
}

// timeFromMillis converts a Unix time in milliseconds. 0 becomes the zero time.
func timeFromMillis(ms uint64) time.Time {
	if ms == 0 {
		return time.Time{}
	}
	return time.UnixMilli(int64(ms)).UTC()
}
