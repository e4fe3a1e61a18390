package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// Status is the state of a cluster, merged from the responses of its nodes.
type Status struct {
	Epoch     uint64
	ClusterID string
	Revision  uint64 // highest revision that the client has seen
	Nodes     []NodeStatus
	Shards    []ShardStatus
	// FeatureLevel determines which features the nodes use; see FinishUpgrade.
	FeatureLevel int
	// MigrationStep is set while that level is too low for this client to read or write, and says what to do.
	MigrationStep string
}

// NodeStatus is the state of a node.
type NodeStatus struct {
	ID         string
	ClientAddr string
	PeerAddr   string
	HTTPAddr   string
	Version    string
	// FeatureLevel is the highest level that the node's binary supports.
	FeatureLevel int
	// Alive is true if the node responded.
	Alive bool
	// Err is set if the node did not respond.
	Err error
	// NotReady is why the node is not ready, or "" if it is.
	NotReady string
	// Warnings are problems of a node that is ready, such as a certificate that expires soon.
	Warnings []string
	// WarningAlerts maps each of the Warnings that belongs to an alerting rule to the name of that rule.
	WarningAlerts map[string]string
	// WarningShards and WarningUsers map those warnings to the shard and the user that they name, if any.
	WarningShards map[string]uint32
	WarningUsers  map[string]string
	// Slow is why the node's disk counts as slow. It is "" if the disk is not slow.
	Slow string
	// AvoidsLeadership is why the node leaves some or all of its shards to other leaders, or "" if it does not.
	AvoidsLeadership string
	// AlivePeers lists the nodes that this node has recently heard from.
	AlivePeers []string
	// ClockOffset is the difference between its clock and the median of its peers' clocks.
	ClockOffset time.Duration
	// ZooKeeperConnections is the number of ZooKeeper client connections to the node.
	ZooKeeperConnections int
}

// ShardStatus is the state of a shard. Term, Applied, Revision and the sizes come from the leader or, if it is
// unreachable, from the most up-to-date replica.
type ShardStatus struct {
	ID     uint32
	Leader string // id of the node; empty if no leader responds
	// Named is the leader according to other nodes, if this client cannot reach it.
	Named      string
	Term       uint64
	Applied    uint64
	Revision   uint64
	Keys       uint64 // keys in the slots that the shard owns
	Bytes      uint64
	BytesInUse uint64
	Slots      int
	Leaving    bool // the shard is being removed: its slots move to other shards
	Receiving  bool // slots are moving to the shard
	// FailedCalls is the number of requests to the shard that failed in the last ten seconds.
	FailedCalls int
	// SlowestCall is the highest request latency in that period, including requests in flight. It is 0 if all were
	// below a second.
	SlowestCall time.Duration
	Replicas    []ReplicaStatus // replicas that vote
	// Copies lists the non-voting replicas that exist and are reachable.
	Copies []ReplicaStatus
}

// ReplicaStatus is the state of a replica.
type ReplicaStatus struct {
	Node string
	// Role is leader, follower, candidate or stopped. If the node is unreachable, Role is empty and the other fields
	// are unknown.
	Role               string
	Term               uint64
	Applied            uint64 // log index
	Committed          uint64
	Revision           uint64
	Keys               uint64 // stored keys, including those in slots that have left or are being copied
	Bytes              uint64 // size of the data file
	BytesInUse         uint64
	MemtableBytes      uint64
	CheckpointRevision uint64
}

// Status queries all nodes and merges their responses. A node that does not respond within Config.AttemptTimeout is
// reported as not alive. Errors: ErrUnavailable if no node returns the cluster map, ErrMixedClusters if an endpoint
// belongs to another cluster, ErrDenied without the view permission, ErrClosed and ctx.Err().
func (a *Admin) Status(ctx context.Context) (Status, error) {
	mapResp, err := a.client.cluster.GetMap(ctx)
	m, err := a.newMap(mapResp, err) // omit the client's cached leaders, which may be down
	if err != nil {
		return Status{}, &Error{Op: "status", Err: errors.Unwrap(err)}
	}

	endpointCheck := make(chan error, 1)
	go func() { endpointCheck <- a.client.cluster.CheckEndpoints(ctx, mapResp) }()

	responses := make([]*kvdpb.NodeStatusResponse, len(m.Nodes))
	st := Status{
		Epoch:        m.Epoch,
		ClusterID:    m.ClusterID,
		Nodes:        make([]NodeStatus, len(m.Nodes)),
		FeatureLevel: m.FeatureLevel,
	}
	errs := a.queryNodes(ctx, m, func(ctx context.Context, i int, cl kvdpb.ClusterClient) (*kvdpb.ResponseHeader, error) {
		resp, err := cl.NodeStatus(ctx, &kvdpb.NodeStatusRequest{Header: a.client.cluster.Header(0)})
		if err == nil {
			responses[i] = resp
		}
		return resp.GetHeader(), err
	})
	if err := <-endpointCheck; err != nil {
		return Status{}, &Error{Op: "status", Err: err}
	}

	for i, mn := range m.Nodes {
		st.Nodes[i] = NodeStatus{
			ID:           mn.ID,
			ClientAddr:   mn.ClientAddr,
			PeerAddr:     mn.PeerAddr,
			HTTPAddr:     mn.HTTPAddr,
			Version:      mn.Version,
			FeatureLevel: mn.FeatureLevel,
			Err:          errs[i],
		}
	}
	for _, n := range st.Nodes {
		if isAccessError(n.Err) {
			return Status{}, &Error{Op: "status", Err: n.Err}
		}
	}

	for i, resp := range responses {
		if resp != nil {
			st.Nodes[i].merge(resp, m.FeatureLevel)
		}
	}
	supported := make(map[string]int)
	for _, n := range st.Nodes {
		supported[n.ID] = n.FeatureLevel
	}
	st.MigrationStep, _ = cluster.MigrationStep(st.FeatureLevel, supported)

	for _, ms := range m.Shards {
		st.Shards = append(st.Shards, mergeShard(ms, m.Leaders[ms.ID], responses))
	}
	st.Revision = a.client.cluster.Revision()
	return st, nil
}

// queryNodes makes one attempt at an RPC to each node of a map, concurrently. It returns one error per node.
func (a *Admin) queryNodes(
	ctx context.Context, m *Map, rpc func(ctx context.Context, i int, cl kvdpb.ClusterClient) (*kvdpb.ResponseHeader, error),
) []error {
	return a.queryByName(m.nodeNames(), func(i int, n *cluster.Node) error {
		return a.client.cluster.NewRetry(ctx).Query(n, func(ctx context.Context, conn *grpc.ClientConn) error {
			header, err := rpc(ctx, i, kvdpb.NewClusterClient(conn))
			if err == nil {
				a.client.cluster.ObserveHeader(header)
			}
			return err
		})
	})
}

// queryByName is cluster.QueryAll for the nodes with these names. Nodes without a known address get errNoAddress.
func (a *Admin) queryByName(names []string, query func(i int, n *cluster.Node) error) []error {
	t := a.client.cluster.RoutingTable()
	nodes := make([]*cluster.Node, len(names))
	for i, name := range names {
		nodes[i] = t.Nodes[name]
	}
	return cluster.QueryAll(nodes, func(i int, n *cluster.Node) error {
		if n == nil {
			return errNoAddress
		}
		return query(i, n)
	})
}

func (m *Map) nodeNames() []string {
	names := make([]string, len(m.Nodes))
	for i, n := range m.Nodes {
		names[i] = n.ID
	}
	return names
}

// merge adds the node's response. clusterLevel is the feature level of the cluster.
func (n *NodeStatus) merge(resp *kvdpb.NodeStatusResponse, clusterLevel int) {
	n.Alive = true
	n.Version = resp.Version
	n.NotReady = resp.NotReady
	n.Warnings = resp.Warnings
	n.WarningAlerts = make(map[string]string, len(resp.AlertWarnings))
	n.WarningShards = map[string]uint32{}
	n.WarningUsers = map[string]string{}
	for _, w := range resp.AlertWarnings {
		n.WarningAlerts[w.Text] = w.Alert
		if w.Shard != nil {
			n.WarningShards[w.Text] = *w.Shard
		}
		if w.User != "" {
			n.WarningUsers[w.Text] = w.User
		}
	}
	n.Slow = resp.Slow
	n.AvoidsLeadership = resp.AvoidsLeadership
	n.FeatureLevel = int(resp.FeatureLevel)
	if n.FeatureLevel < clusterLevel {
		n.NotReady = fmt.Sprintf("its version, %s, is too old now that the cluster upgrade is finished: upgrade it to match the other nodes",
			n.Version)
	}
	n.AlivePeers = resp.AlivePeers
	n.ClockOffset = time.Duration(resp.ClockOffsetMs) * time.Millisecond
	n.ZooKeeperConnections = int(resp.ZookeeperConnections)
}

// mergeShard merges the nodes' responses for a shard. If several replicas claim to lead it, the one with the
// highest term is the leader. leader is the one that the node with the map has reported, or "".
func mergeShard(ms MapShard, leader string, responses []*kvdpb.NodeStatusResponse) ShardStatus {
	status := ShardStatus{ID: ms.ID, Slots: ms.Slots, Leaving: ms.Leaving, Receiving: ms.Receiving}
	var best *kvdpb.ReplicaStatus   // the leader, or else the most up-to-date replica
	var newest *kvdpb.ReplicaStatus // the replica with the highest term among those that know a leader
	for _, id := range ms.Replicas {
		r := findReplica(responses, id, ms.ID)
		status.Replicas = append(status.Replicas, newReplicaStatus(id, r))
		if r.GetLeader() != "" && r.GetTerm() >= newest.GetTerm() {
			newest = r
		}
		if r == nil {
			continue
		}

		noLeaderYet := status.Leader == ""
		supersedesLeader := noLeaderYet || r.Term > status.Term
		mostUpToDate := best == nil || r.Applied > best.Applied
		switch {
		case r.Role == roleLeader && supersedesLeader:
			status.Leader = id
			status.Term = r.Term
			best = r
		case noLeaderYet && mostUpToDate:
			best = r
		}
	}

	for _, id := range ms.Copies {
		if r := findReplica(responses, id, ms.ID); r != nil {
			status.Copies = append(status.Copies, newReplicaStatus(id, r))
		}
	}

	status.addRequestStats(responses)

	named := cmp.Or(newest.GetLeader(), leader)
	knownOnlyIndirectly := status.Leader == "" && named != ""
	if knownOnlyIndirectly && findReplica(responses, named, ms.ID) == nil {
		status.Named = named
	}

	if best != nil {
		status.copyStateFrom(best)
	}
	return status
}

// addRequestStats adds the failures and latencies from all replicas of the shard, because former leaders report them too.
func (s *ShardStatus) addRequestStats(responses []*kvdpb.NodeStatusResponse) {
	for _, resp := range responses {
		for _, r := range resp.GetReplicas() {
			if r.Shard == s.ID {
				s.FailedCalls += int(r.FailedCalls)
				s.SlowestCall = max(s.SlowestCall, time.Duration(r.SlowestCallMs)*time.Millisecond)
			}
		}
	}
}

// copyStateFrom sets the shard's log position and sizes to those of a replica.
func (s *ShardStatus) copyStateFrom(r *kvdpb.ReplicaStatus) {
	s.Term = r.Term
	s.Applied = r.Applied
	s.Revision = r.Revision
	s.Keys = r.Keys
	if r.OwnedKeys != nil {
		s.Keys = *r.OwnedKeys
	}
	s.Bytes = r.Bytes
	s.BytesInUse = r.BytesInUse
}

const roleLeader = "leader"

func findReplica(responses []*kvdpb.NodeStatusResponse, node string, shard uint32) *kvdpb.ReplicaStatus {
	for _, resp := range responses {
		if resp.GetNode() != node {
			continue
		}
		for _, r := range resp.Replicas {
			if r.Shard == shard {
				return r
			}
		}
	}
	return nil
}

func newReplicaStatus(node string, r *kvdpb.ReplicaStatus) ReplicaStatus {
	if r == nil {
		return ReplicaStatus{Node: node}
	}
	return ReplicaStatus{
		Node:               node,
		Role:               r.Role,
		Term:               r.Term,
		Applied:            r.Applied,
		Committed:          r.Committed,
		Revision:           r.Revision,
		Keys:               r.Keys,
		Bytes:              r.Bytes,
		BytesInUse:         r.BytesInUse,
		MemtableBytes:      r.MemtableBytes,
		CheckpointRevision: r.CheckpointRevision,
	}
}
