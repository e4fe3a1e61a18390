package grpcapi

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/meta"
)

// accessService implements the Access gRPC service, which manages users, roles and tokens.
type accessService struct {
	kvdpb.UnimplementedAccessServer
	*service
	nodeName string
}

var _ kvdpb.AccessServer = (*accessService)(nil)

// WhoAmI implements kvdpb.AccessServer. If authentication is enabled, an unauthenticated caller gets no information about
// the node or the cluster, and does not advance the node's clock.
func (s *accessService) WhoAmI(ctx context.Context, req *kvdpb.WhoAmIRequest) (*kvdpb.WhoAmIResponse, error) {
	resp, nodeInfoPerm, err := s.auth.WhoAmI(ctx)
	if err != nil && !s.shardNode.IsMember() {
		// A node that is still joining knows no users, so the client has to try another one.
		err = shard.ErrOldAccess
	}
	if err != nil {
		return nil, s.statusError(err, nil)
	}

	if nodeInfoPerm.Err() == nil {
		if err := s.admitRequest(nodeInfoPerm, req.Header); err != nil {
			return nil, s.statusError(err, nil)
		}
		resp.Header = s.responseHeader(0 /* shardID */)
		resp.Node = s.nodeName
	}
	return resp, nil
}

// GetAccess implements kvdpb.AccessServer.
func (s *accessService) GetAccess(ctx context.Context, req *kvdpb.GetAccessRequest) (*kvdpb.GetAccessResponse, error) {
	if err := s.admitRequest(s.caller(ctx).RequireAdmin(), req.Header); err != nil {
		return nil, s.statusError(err, nil)
	}

	records := s.shardNode.KnownAccess().Records()
	tokens := records.Tokens()
	resp := &kvdpb.GetAccessResponse{
		Header: s.responseHeader(0 /* shardID */),
		State: &kvdpb.AccessState{
			Rights:   records.State.GetRights(),
			Tls:      records.State.GetTls(),
			Changes:  records.State.GetChanges(),
			ReadOnly: records.State.GetReadOnly(),
		},
		Roles:  records.Roles(),
		Users:  records.Users(),
		Tokens: make([]*kvdpb.Token, len(tokens)),
	}
	// Copy every token field except the hash.
	for i, t := range tokens {
		resp.Tokens[i] = &kvdpb.Token{
			Id:        t.Id,
			User:      t.User,
			UserId:    t.UserId,
			EndsMs:    t.EndsMs,
			Note:      t.Note,
			CreatedMs: t.CreatedMs,
		}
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
	if err != nil {
		// The meta shard may have lost its quorum, but the other shards still need a backup.
		m = s.shardNode.Map()
	}

	records.Policy = meta.PolicyForBackup(m.Policy)
	records.Spaces = m.Spaces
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
		Header:  s.responseHeader(0 /* shardID */),
		Node:    s.nodeName,
		Callers: callers,
		SinceMs: uint64(since.UnixMilli()),
	}
	if !c.OnlyCountsDenials() && !c.HasClusterGrant(kvdpb.Grant_KIND_ADMIN) {
		for _, caller := range resp.Callers {
			// The example contains key names, which the view role must not see.
			caller.Example = ""
		}
	}
	return resp, nil
}
