package etcd

import (
	"context"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
)

type clusterServer struct {
	etcdpb.UnimplementedClusterServer
	*Server
}

// MemberList returns the nodes of the cluster. Nodes that do not serve the keyspace have no client address. As in etcd,
// the header has no revision.
func (s *clusterServer) MemberList(ctx context.Context, _ *etcdpb.MemberListRequest) (*etcdpb.MemberListResponse, error) {
	c, err := s.clientOf(ctx)
	if err != nil {
		return nil, err
	}
	clusterMap, err := c.Admin().ClusterMap(ctx)
	if err != nil {
		return nil, toEtcdError(err)
	}

	resp := &etcdpb.MemberListResponse{Header: s.header(0 /* revision */)}
	for i := range clusterMap.Nodes {
		resp.Members = append(resp.Members, s.toEtcdMember(&clusterMap.Nodes[i], clusterMap.ClusterID, isOverTLS(ctx)))
	}
	return resp, nil
}

// Members cannot be changed with the etcd API: nodes join by themselves, and kvctl removes them.

// MemberAdd implements etcdpb.ClusterServer.
func (s *clusterServer) MemberAdd(context.Context, *etcdpb.MemberAddRequest) (*etcdpb.MemberAddResponse, error) {
	return nil, errNotCapable
}

// MemberRemove implements etcdpb.ClusterServer.
func (s *clusterServer) MemberRemove(context.Context, *etcdpb.MemberRemoveRequest) (*etcdpb.MemberRemoveResponse, error) {
	return nil, errNotCapable
}

// MemberUpdate implements etcdpb.ClusterServer.
func (s *clusterServer) MemberUpdate(context.Context, *etcdpb.MemberUpdateRequest) (*etcdpb.MemberUpdateResponse, error) {
	return nil, errNotCapable
}

// MemberPromote implements etcdpb.ClusterServer.
func (s *clusterServer) MemberPromote(context.Context, *etcdpb.MemberPromoteRequest) (*etcdpb.MemberPromoteResponse, error) {
	return nil, errNotCapable
}

// toEtcdMember converts a node to an etcd member. If the caller uses TLS (secured), it receives https URLs for the nodes
// that support TLS.
func (s *Server) toEtcdMember(n *client.MapNode, cluster string, secured bool) *etcdpb.Member {
	scheme := "http://"
	if secured && n.TLS {
		scheme = "https://"
	}
	member := &etcdpb.Member{ID: numericID(cluster, n.ID), Name: n.ID, PeerURLs: []string{scheme + n.PeerAddr}}
	if addr := n.EtcdAddrOf(s.keyspace.Name); addr != "" {
		member.ClientURLs = []string{scheme + addr}
	}
	return member
}

// isOverTLS reports whether the request arrived over TLS.
func isOverTLS(ctx context.Context) bool {
	p, ok := peer.FromContext(ctx)
	if !ok {
		return false
	}
	info, ok := p.AuthInfo.(interface {
		GetCommonAuthInfo() credentials.CommonAuthInfo
	})
	return ok && info.GetCommonAuthInfo().SecurityLevel == credentials.PrivacyAndIntegrity
}
