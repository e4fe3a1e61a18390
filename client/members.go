package client

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// Members are the nodes of the cluster, with the changes in progress.
type Members struct {
	Nodes []Member
	// Open lists the changes in progress.
	Open   []Move
	Policy Policy
	// ShardAdvice is set if the cluster may need more shards. It says what the cluster will do, or what an operator should.
	ShardAdvice string
}

// Member is a node of the cluster.
type Member struct {
	ID string
	// State is "in" for a normal member, else "joining", "drained", "leaving", or "silent" if the node is
	// unreachable.
	State    string
	Zone     string // empty if the node has none
	Replicas int    // number of complete replicas
	Wanted   int    // number of replicas that the node should have
	Leads    int    // number of shards that the node leads
	Bytes    uint64 // size of the node's data files
	// MetaReplicas, MetaWanted and MetaLeads are the meta shard's contribution (0 or 1) to Replicas, Wanted and Leads.
	MetaReplicas, MetaWanted, MetaLeads int
	// Heard is the time since the meta shard's leader last heard from the node. If it has not, it is the time since its own start.
	Heard time.Duration
	// Note describes what happens to the node next. It may be empty.
	Note string
}

// Move is a replica move or slot move in progress.
type Move struct {
	Shard uint32 // 0 for the meta shard, which stores the cluster map
	// The replica moves from node From to node To. Either may be empty.
	From, To string
	// ToShard gets the given number of Slots from Shard. It is 0 if a replica moves.
	ToShard uint32
	Slots   int
	// Doing is the current step, such as "copies" or "waits", and Since the time since it began.
	Doing string
	Since time.Duration
	Why   string // why the change is blocked, and the remedy
	Cause string // why the slots move; empty for a replica
	// Copied is the number of bytes that are copied already, and Of is the total.
	Copied, Of uint64
}

// Members returns the nodes of the cluster and the changes in progress. Errors: ErrUnavailable and ErrClosed.
func (a *Admin) Members(ctx context.Context) (Members, error) {
	var state *kvdpb.ClusterState
	err := a.queryCluster(ctx, "list nodes",
		func(ctx context.Context, cl kvdpb.ClusterClient, h *kvdpb.Header) (*kvdpb.ResponseHeader, error) {
			resp, err := cl.GetState(ctx, &kvdpb.GetStateRequest{Header: h})
			state = resp.GetState()
			return resp.GetHeader(), err
		})
	if err != nil {
		return Members{}, err
	}

	m := Members{Open: newMoves(state.GetOpen()), Policy: newPolicy(state.GetPolicy()), ShardAdvice: state.GetShardAdvice()}
	for _, n := range state.GetNodes() {
		m.Nodes = append(m.Nodes, Member{
			ID:           n.Node,
			State:        n.State,
			Zone:         n.Zone,
			Replicas:     int(n.Replicas),
			Wanted:       int(n.Wanted),
			Leads:        int(n.Leads),
			Bytes:        n.Bytes,
			Heard:        time.Duration(n.HeardMs) * time.Millisecond,
			Note:         n.Note,
			MetaReplicas: int(n.MetaReplicas),
			MetaWanted:   int(n.MetaWanted),
			MetaLeads:    int(n.MetaLeads),
		})
	}
	return m, nil
}

func newMoves(work []*kvdpb.OpenWork) []Move {
	out := make([]Move, len(work))
	for i, w := range work {
		out[i] = Move{
			Shard:   w.Shard,
			From:    w.From,
			To:      w.To,
			ToShard: w.ToShard,
			Slots:   int(w.Slots),
			Doing:   w.Doing,
			Since:   time.Duration(w.SinceMs) * time.Millisecond,
			Why:     w.Why,
			Cause:   w.Cause,
			Copied:  w.Copied,
			Of:      w.Of,
		}
	}
	return out
}

// NodeState is the desired state of a node.
type NodeState uint8

const (
	// NodeActive leaves the node in the cluster. It cancels NodeDrained and NodeDecommissioned.
	NodeActive NodeState = iota
	// NodeDrained transfers leadership away from the node and places no new replicas on it. It keeps its existing replicas.
	NodeDrained
	// NodeDecommissioned removes the node: its replicas move to other nodes, and then it leaves the cluster.
	NodeDecommissioned
)

// wireNodeStates maps each NodeState to its protocol value.
var wireNodeStates = [...]kvdpb.Wish_State{
	NodeActive:         kvdpb.Wish_STATE_UNSPECIFIED,
	NodeDrained:        kvdpb.Wish_STATE_DRAINED,
	NodeDecommissioned: kvdpb.Wish_STATE_LEAVING,
}

// SetNodeState sets the desired state of nodes and returns the required changes. The cluster applies them in the background,
// and Members reports the progress. With dryRun, nothing is changed.
//
// It fails with ErrRefused, and changes nothing, unless the state is possible for all of the nodes. See Members for
// other errors. It is safe to retry.
func (a *Admin) SetNodeState(ctx context.Context, state NodeState, dryRun bool, nodes ...string) ([]Move, error) {
	const op = "change nodes"
	if int(state) >= len(wireNodeStates) || len(nodes) == 0 {
		return nil, &Error{Op: op, Err: &explainedError{Kind: ErrInvalid, Message: "specify a valid Wish and at least one node"}}
	}

	var work []Move
	err := a.changeCluster(ctx, op, func(ctx context.Context, cl kvdpb.ClusterClient, h *kvdpb.Header) (*kvdpb.ResponseHeader, error) {
		resp, err := cl.SetWish(ctx, &kvdpb.SetWishRequest{
			Header: h,
			Nodes:  nodes,
			State:  wireNodeStates[state],
			DryRun: dryRun,
		})
		work = newMoves(resp.GetWork())
		return resp.GetHeader(), err
	})
	return work, err
}

// FinishUpgrade finalizes a rolling upgrade: it enables all features that every node supports and returns the new
// feature level. The cluster cannot be downgraded afterwards. To ignore permanently lost nodes, list them in without.
// It waits up to three seconds until every reachable node uses the new level.
// It returns ErrRefused if any other node supports a lower level than the rest. See SetNodeState for other errors.
func (a *Admin) FinishUpgrade(ctx context.Context, without ...string) (level int, err error) {
	err = a.queryCluster(ctx, "finish upgrade",
		func(ctx context.Context, cl kvdpb.ClusterClient, h *kvdpb.Header) (*kvdpb.ResponseHeader, error) {
			// A node raises the level only as far as its own release supports, so an outdated node would report success.
			mapResp, err := cl.GetMap(ctx, &kvdpb.GetMapRequest{Header: h})
			if err != nil {
				return nil, err
			}
			if isOutdated(mapResp.GetMap(), mapResp.GetNode(), without) {
				// This code makes queryCluster try the next node.
				return nil, status.Error(codes.Unimplemented, "the node is not upgraded yet")
			}

			resp, err := cl.FinishUpgrade(ctx, &kvdpb.FinishUpgradeRequest{Header: h, Without: without})
			level = int(resp.GetFeatureLevel())
			return resp.GetHeader(), err
		})
	if err == nil {
		a.awaitNewestMap(ctx, without)
	}
	return level, err
}

// mapSpreadTimeout bounds the wait for a new cluster map to reach a node.
const mapSpreadTimeout = 3 * time.Second

// awaitNewestMap waits until this client and all nodes but the lost ones have the newest cluster map. Errors are ignored: a
// node that does not respond gets the map once it is back.
func (a *Admin) awaitNewestMap(ctx context.Context, lost []string) {
	ctx, cancel := context.WithTimeout(ctx, mapSpreadTimeout)
	defer cancel()
	c := a.client.cluster
	m, err := a.newMap(c.GetNewestMap(ctx))
	if err != nil {
		return
	}

	names := slices.DeleteFunc(m.nodeNames(), func(name string) bool { return slices.Contains(lost, name) })
	a.queryByName(names, func(_ int, n *cluster.Node) error {
		return c.QueryWithoutTimeout(ctx, n, func(ctx context.Context, conn *grpc.ClientConn) error {
			// A node responds to Newest only once its own map is up to date.
			req := &kvdpb.GetMapRequest{Header: c.Header(0), Newest: true, OnlyLeaders: true}
			_, err := kvdpb.NewClusterClient(conn).GetMap(ctx, req)
			return err
		})
	})
}

// isOutdated reports whether a node supports a lower feature level than another node, not counting lost ones.
func isOutdated(m *kvdpb.ClusterMap, node string, lost []string) bool {
	var nodeLevel, newest uint32
	for _, n := range m.GetNodes() {
		if n.Id == node {
			nodeLevel = n.FeatureLevel
		}
		if !slices.Contains(lost, n.Id) {
			newest = max(newest, n.FeatureLevel)
		}
	}
	return nodeLevel < newest
}

// clusterCall makes an RPC to the Cluster service.
type clusterCall = func(context.Context, kvdpb.ClusterClient, *kvdpb.Header) (*kvdpb.ResponseHeader, error)

// changeCluster is queryCluster for a change whose options all nodes must understand.
func (a *Admin) changeCluster(ctx context.Context, op string, rpc clusterCall) error {
	if err := a.client.cluster.NewRetry(ctx).AwaitOldestLevel(); err != nil {
		return &Error{Op: op, Err: err}
	}
	return a.queryCluster(ctx, op, rpc)
}

// queryCluster makes a Cluster service RPC, which any node can serve.
func (a *Admin) queryCluster(ctx context.Context, op string, rpc clusterCall) error {
	err := a.client.cluster.QueryAny(ctx, func(ctx context.Context, conn *grpc.ClientConn) error {
		header, err := rpc(ctx, kvdpb.NewClusterClient(conn), a.client.cluster.Header(0))
		a.client.cluster.ObserveHeader(header)
		return err
	})
	if err != nil {
		return &Error{Op: op, Err: err}
	}
	return nil
}
