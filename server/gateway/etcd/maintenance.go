package etcd

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

const (
	// Version is the version of etcd whose API kvd implements. Clients use it to detect features.
	Version = "3.7.4"
	// storageVersion is the storage version that Status reports. It is unrelated to kvd's on-disk format.
	storageVersion = "3.7.0"
)

// currentRevisionTimeout is how long Status waits for the shard's current revision.
const currentRevisionTimeout = time.Second

// Errors of maintenance calls, with etcd's texts.
var (
	errNotCapable          = status.Error(codes.FailedPrecondition, "etcdserver: not capable")
	errNotLeader           = status.Error(codes.FailedPrecondition, "etcdserver: not leader")
	errBadLeader           = status.Error(codes.FailedPrecondition, "etcdserver: bad leader transferee")
	errNoDowngrade         = status.Error(codes.FailedPrecondition, "etcdserver: no inflight downgrade job")
	errSnapshotUnsupported = status.Error(codes.Unimplemented,
		"kvd: snapshots in etcd's format are not supported: 'kvctl backup' backs up the cluster, and 'etcdctl make-mirror' copies keys to an etcd cluster")
)

type maintenanceServer struct {
	etcdpb.UnimplementedMaintenanceServer
	*Server
}

// Status returns the state of the keyspace's shard, from its replica on this node. A node without a replica returns
// only the leader.
func (s *maintenanceServer) Status(ctx context.Context, _ *etcdpb.StatusRequest) (*etcdpb.StatusResponse, error) {
	c, err := s.clientOf(ctx)
	if err != nil {
		return nil, err
	}

	// The read also makes the client discover the leader. It fails without read permission or without a quorum.
	readCtx, cancel := context.WithTimeout(ctx, currentRevisionTimeout)
	current, revisionErr := s.currentRevision(readCtx, c)
	cancel()

	clusterMap, err := c.Admin().ClusterMap(ctx)
	if err != nil {
		return nil, toEtcdError(err)
	}

	resp := &etcdpb.StatusResponse{Header: s.header(0 /* revision */), Version: Version, StorageVersion: storageVersion}
	leader := clusterMap.Leaders[s.keyspaceShard(clusterMap)]
	if replica := s.keyspaceReplica(); replica != nil {
		resp.RaftTerm = replica.Term
		resp.RaftIndex = replica.Committed
		resp.RaftAppliedIndex = replica.Applied
		resp.DbSize = int64(replica.Bytes)
		resp.DbSizeInUse = int64(replica.BytesInUse)
		resp.Header.RaftTerm = replica.Term
		leader = replica.Leader
	}

	if leader == "" {
		resp.Errors = append(resp.Errors, status.Convert(errNoLeader).Message())
		return resp, nil
	}
	resp.Leader = numericID(clusterMap.ClusterID, leader)
	if revisionErr == nil {
		resp.Header.Revision = int64(current)
	}
	return resp, nil
}

// keyspaceShard returns the shard of the keyspace.
func (s *Server) keyspaceShard(m *client.Map) uint32 {
	return m.Owners[slot.Of([]byte(s.keyspace.tag))]
}

// keyspaceReplica returns the status of the keyspace's replica on this node, or nil if there is none.
func (s *Server) keyspaceReplica() *kvdpb.ReplicaStatus {
	if s.node == nil {
		return nil
	}
	return s.node.Replica(s.keyspace.tag)
}

// HashKV returns a hash of the data in this node's replica, which is the same on all nodes at the same revision. It
// covers the whole shard, which may also have keys outside of the keyspace.
func (s *maintenanceServer) HashKV(ctx context.Context, req *etcdpb.HashKVRequest) (*etcdpb.HashKVResponse, error) {
	if s.keyspaceReplica() == nil {
		return nil, errNotCapable // the data is on other nodes
	}
	c, err := s.clientOf(ctx)
	if err != nil {
		return nil, err
	}

	revs, err := s.keyspaceRevisions(ctx, c)
	if err == nil {
		err = revs.checkReadable(req.Revision)
	}
	if err != nil {
		return nil, err
	}

	hashRev := revs.revision
	if req.Revision > 0 {
		hashRev = uint64(req.Revision)
		if _, err := c.GetWithInfo(ctx, s.keyspace.compactedKey(), client.AtRevision(hashRev)); err != nil {
			return nil, toEtcdError(err) // the shard may have compacted this revision
		}
	}

	m, err := c.Admin().ClusterMap(ctx)
	if err != nil {
		return nil, toEtcdError(err)
	}
	digest, err := c.Admin().ReplicaDigest(ctx, s.node.Name(), s.keyspaceShard(m), hashRev)
	if err != nil {
		return nil, toEtcdError(err)
	}

	return &etcdpb.HashKVResponse{
		Header:          s.header(revs.revision),
		Hash:            uint32(digest.DataHash),
		HashRevision:    int64(hashRev),
		CompactRevision: int64(revs.compactedRevision),
	}, nil
}

// Hash is like HashKV at the current revision.
func (s *maintenanceServer) Hash(ctx context.Context, _ *etcdpb.HashRequest) (*etcdpb.HashResponse, error) {
	resp, err := s.HashKV(ctx, new(etcdpb.HashKVRequest))
	if err != nil {
		return nil, err
	}
	return &etcdpb.HashResponse{Header: resp.Header, Hash: resp.Hash}, nil
}

// Defragment does nothing: kvd reuses and frees disk space by itself.
func (s *maintenanceServer) Defragment(ctx context.Context, _ *etcdpb.DefragmentRequest) (*etcdpb.DefragmentResponse, error) {
	if _, err := s.clientOf(ctx); err != nil {
		return nil, err
	}
	return &etcdpb.DefragmentResponse{Header: s.header(0 /* revision */)}, nil
}

// Alarm returns an empty list, because kvd has no alarms that an operator has to disarm.
func (s *maintenanceServer) Alarm(ctx context.Context, req *etcdpb.AlarmRequest) (*etcdpb.AlarmResponse, error) {
	if _, err := s.clientOf(ctx); err != nil {
		return nil, err
	}
	if req.Action == etcdpb.AlarmRequest_ACTIVATE {
		return nil, errNotCapable
	}
	return &etcdpb.AlarmResponse{Header: s.header(0 /* revision */)}, nil
}

// MoveLeader transfers leadership of the keyspace's shard to another node. Leadership returns to the preferred leader
// after a few seconds.
func (s *maintenanceServer) MoveLeader(ctx context.Context, req *etcdpb.MoveLeaderRequest) (*etcdpb.MoveLeaderResponse, error) {
	c, err := s.clientOf(ctx)
	if err == nil {
		err = s.requireOperate(ctx, c)
	}
	if err != nil {
		return nil, err
	}

	m, err := c.Admin().ClusterMap(ctx)
	if err != nil {
		return nil, toEtcdError(err)
	}
	if r := s.keyspaceReplica(); r == nil || r.Leader != s.node.Name() {
		return nil, errNotLeader
	}
	if err := s.transferLeadership(ctx, m, req.TargetID); err != nil {
		return nil, err
	}
	return &etcdpb.MoveLeaderResponse{Header: s.header(0 /* revision */)}, nil
}

// transferLeadership transfers leadership of the keyspace's shard to a member, and returns an etcd error.
func (s *Server) transferLeadership(ctx context.Context, m *client.Map, member uint64) error {
	i := slices.IndexFunc(m.Nodes, func(n client.MapNode) bool { return numericID(m.ClusterID, n.ID) == member })
	if i < 0 {
		return errBadLeader
	}
	target := m.Nodes[i].ID
	if s.node.MoveLeader(ctx, s.keyspace.tag, target) == nil {
		return nil
	}

	shard := m.Owners[slot.Of([]byte(s.keyspace.tag))]
	isVoter := slices.ContainsFunc(m.Shards, func(sh client.MapShard) bool {
		return sh.ID == shard && slices.Contains(sh.Replicas, target)
	})
	if isVoter && target != s.node.Name() {
		return errTimeout // the transfer may still complete, or succeed on a retry
	}
	return errBadLeader
}

// requireOperate returns an error if the caller has no permission to operate the cluster.
func (s *Server) requireOperate(ctx context.Context, c *client.Client) error {
	caller, err := c.Admin().WhoAmI(ctx)
	if err != nil {
		return toEtcdError(err)
	}

	allowsOperate := func(p client.Permission) bool { return p.Kind == "operate" || p.Kind == "admin" }
	if caller.Mode == client.AccessOn && !slices.ContainsFunc(caller.Rights, allowsOperate) {
		return errDenied
	}
	return nil
}

// Downgrade is not supported: kvd has its own releases.
func (s *maintenanceServer) Downgrade(_ context.Context, req *etcdpb.DowngradeRequest) (*etcdpb.DowngradeResponse, error) {
	if req.Action == etcdpb.DowngradeRequest_CANCEL {
		return nil, errNoDowngrade
	}
	return nil, errNotCapable
}

// Snapshot returns an error that names the alternatives.
func (s *maintenanceServer) Snapshot(*etcdpb.SnapshotRequest, etcdpb.Maintenance_SnapshotServer) error {
	return errSnapshotUnsupported
}
