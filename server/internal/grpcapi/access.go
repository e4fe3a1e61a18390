package grpcapi

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/meta"
)

// accessService implements the gRPC service Access: who may do what.
type accessService struct {
	kvdpb.UnimplementedAccessServer
	*service
	nodeName string
}

var _ kvdpb.AccessServer = (*accessService)(nil)

// WhoAmI implements kvdpb.AccessServer. If authentication is enabled, an unauthenticated caller gets no information about
// the node or the cluster, and does not advance the node's clock.
func (s *accessService) WhoAmI(ctx context.Context, req *kvdpb.WhoAmIRequest) (*kvdpb.WhoAmIResponse, error) {
	resp, nodeInfo, err := s.auth.WhoAmI(ctx)
	if err != nil && !s.shardNode.IsMember() {
		// A node that is still joining knows no users, so the client has to try another one.
		err = shard.ErrOldAccess
	}
	if err != nil {
		return nil, s.statusError(err, nil)
	}
	if nodeInfo.Err() == nil {
		if err := s.admitRequest(nodeInfo, req.Header); err != nil {
			return nil, s.statusError(err, nil)
		}
		resp.Header, resp.Node = s.responseHeader(0), s.nodeName
	}
	return resp, nil
}

// GetAccess implements kvdpb.AccessServer.
func (s *accessService) GetAccess(ctx context.Context, req *kvdpb.GetAccessRequest) (*kvdpb.GetAccessResponse, error) {
	if err := s.admitRequest(s.caller(ctx).RequireAdmin(), req.Header); err != nil {
		return nil, s.statusError(err, nil)
	}

	r := s.shardNode.KnownAccess().Records()
	resp := &kvdpb.GetAccessResponse{
		Header: s.responseHeader(0),
		State: &kvdpb.AccessState{
			Rights:   r.State.GetRights(),
			Tls:      r.State.GetTls(),
			Changes:  r.State.GetChanges(),
			ReadOnly: r.State.GetReadOnly(),
		},
		Roles:  r.Roles,
		Users:  r.Users,
		Tokens: make([]*kvdpb.Token, len(r.Tokens)),
	}
	for i, t := range r.Tokens { // copy everything except the hash
		resp.Tokens[i] = &kvdpb.Token{Id: t.Id, User: t.User, UserId: t.UserId, EndsMs: t.EndsMs, Note: t.Note, CreatedMs: t.CreatedMs}
	}
	return resp, nil
}

// newestMapTimeout bounds how long a backup waits for the newest cluster map.
const newestMapTimeout = time.Second

// GetAccessRecords implements kvdpb.AccessServer.
func (s *accessService) GetAccessRecords(ctx context.Context, req *kvdpb.GetAccessRecordsRequest) (*kvdpb.AccessRecords, error) {
	if err := s.admitRequest(s.caller(ctx).RequireBackup(), req.Header); err != nil {
		return nil, s.statusError(err, nil)
	}
	records := s.shardNode.KnownAccess().Records().Backup()
	ctx, cancel := context.WithTimeout(ctx, newestMapTimeout)
	defer cancel()
	m, err := s.shardNode.NewestMap(ctx)
	if err != nil { // the meta shard may have lost its majority, and the other shards still need a backup
		m = s.shardNode.Map()
	}
	records.Policy, records.Spaces = meta.PolicyForBackup(m.Policy), m.Spaces
	return records, nil
}

// GetCallers implements kvdpb.AccessServer.
func (s *accessService) GetCallers(ctx context.Context, req *kvdpb.GetCallersRequest) (*kvdpb.GetCallersResponse, error) {
	c := s.caller(ctx)
	if err := s.admitRequest(c.RequireView(), req.Header); err != nil {
		return nil, s.statusError(err, nil)
	}

	callers, since := s.auth.RecentCallers()
	resp := &kvdpb.GetCallersResponse{
		Header:  s.responseHeader(0),
		Node:    s.nodeName,
		Callers: callers,
		SinceMs: uint64(since.UnixMilli()),
	}
	if !c.OnlyCountsDenials() && !c.HasClusterGrant(kvdpb.Grant_KIND_ADMIN) {
		for _, caller := range resp.Callers {
			caller.Example = "" // it names keys, which users with the role view may not know
		}
	}
	return resp, nil
}
