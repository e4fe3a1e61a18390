package etcd

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
)

var (
	errNotElected       = status.Error(codes.Unknown, "election: not leader")
	errNoElectionLeader = status.Error(codes.Unknown, "election: no leader")
	errLeaderMissing    = status.Error(codes.Unknown, `"leader" field must be provided`)
)

// electionServer implements the Election service. It interoperates with etcd's concurrency.Election.
type electionServer struct {
	etcdpb.UnimplementedElectionServer
	*Server
}

// Campaign waits until the caller is the leader.
func (s *electionServer) Campaign(ctx context.Context, req *etcdpb.CampaignRequest) (*etcdpb.CampaignResponse, error) {
	c, err := s.clientOf(ctx)
	if err != nil {
		return nil, err
	}

	self, err := s.createCandidate(ctx, c, req.Name, req.Lease, req.Value)
	if err != nil {
		return nil, err
	}
	exists, revision, err := s.waitForTurn(ctx, c, req.Name, self)
	if err != nil {
		return nil, err
	}
	if !exists {
		return nil, errNotElected
	}

	return &etcdpb.CampaignResponse{Header: s.header(revision), Leader: &etcdpb.LeaderKey{
		Name:  req.Name,
		Key:   s.keyspace.clientKey(self.key),
		Rev:   int64(self.createRevision),
		Lease: self.lease,
	}}, nil
}

// proclaim changes the value of a candidate.
func (s *electionServer) proclaim(ctx context.Context, c *client.Client, self candidate, value []byte) error {
	lease, err := s.storedLeaseID(ctx, c, self.lease)
	if err != nil {
		return err
	}

	res, err := c.Txn(ctx, client.Txn{
		If:   []client.Compare{client.IfCreateRevision(self.key, client.Equal, self.createRevision)},
		Then: []client.Op{client.OpPut(self.key, value, client.WithLease(lease), client.AllowReserved())},
	})
	if err == nil && !res.Succeeded {
		return errNotElected
	}
	return toEtcdError(err)
}

// candidateOf returns the candidate for the leader key in a request.
func (s *electionServer) candidateOf(l *etcdpb.LeaderKey) (candidate, error) {
	switch {
	case l == nil:
		return candidate{}, errLeaderMissing
	case len(l.Key) == 0:
		return candidate{}, errEmptyKey
	}
	return candidate{key: s.keyspace.storedKey(l.Key), lease: l.Lease, createRevision: uint64(l.Rev)}, nil
}

// Proclaim changes the value of the leader.
func (s *electionServer) Proclaim(ctx context.Context, req *etcdpb.ProclaimRequest) (*etcdpb.ProclaimResponse, error) {
	self, err := s.candidateOf(req.Leader)
	if err != nil {
		return nil, err
	}

	c, err := s.clientOf(ctx)
	if err != nil {
		return nil, err
	}
	if err := s.proclaim(ctx, c, self, req.Value); err != nil {
		return nil, err
	}

	header, err := s.currentHeader(ctx, c)
	return &etcdpb.ProclaimResponse{Header: header}, errorAfterWrite(err)
}

// Resign gives up leadership. It succeeds even if the caller is no longer the leader.
func (s *electionServer) Resign(ctx context.Context, req *etcdpb.ResignRequest) (*etcdpb.ResignResponse, error) {
	self, err := s.candidateOf(req.Leader)
	if err != nil {
		return nil, err
	}

	c, err := s.clientOf(ctx)
	if err != nil {
		return nil, err
	}
	revision, err := s.deleteCandidate(ctx, c, self)
	if err != nil {
		return nil, err
	}
	return &etcdpb.ResignResponse{Header: s.header(revision)}, nil
}

// currentLeader returns the oldest candidate, or nil if there is none, and the revision of the read.
func (s *Server) currentLeader(ctx context.Context, c *client.Client, name []byte) (*client.KeyValue, uint64, error) {
	var (
		oldest *client.KeyValue
		info   client.RangeInfo
	)
	for kv, err := range c.Range(ctx, s.keyspace.selectCandidates(name), client.Info(&info)) {
		if err != nil {
			return nil, 0, toEtcdError(err)
		}
		if oldest == nil || kv.CreateRevision < oldest.CreateRevision {
			oldest = &kv
		}
	}
	return oldest, info.Revision, nil
}

// leaderResponse returns the response for a leader.
func (s *electionServer) leaderResponse(
	ctx context.Context, c *client.Client, kv *client.KeyValue, revision uint64,
) (*etcdpb.LeaderResponse, error) {
	resp := &etcdpb.LeaderResponse{Header: s.header(revision), Kv: s.keyspace.toEtcdKeyValue(kv)}
	return resp, s.setClientLeaseIDs(ctx, c, resp.Kv)
}

// Leader returns the leader and its value.
func (s *electionServer) Leader(ctx context.Context, req *etcdpb.LeaderRequest) (*etcdpb.LeaderResponse, error) {
	c, err := s.clientOf(ctx)
	if err != nil {
		return nil, err
	}

	kv, revision, err := s.currentLeader(ctx, c, req.Name)
	if err != nil {
		return nil, err
	}
	if kv == nil {
		return nil, errNoElectionLeader
	}
	return s.leaderResponse(ctx, c, kv, revision)
}

// Observe sends each leader, and each new value of a leader.
func (s *electionServer) Observe(req *etcdpb.LeaderRequest, stream etcdpb.Election_ObserveServer) error {
	ctx := stream.Context()
	c, err := s.clientOf(ctx)
	for err == nil {
		err = s.observeLeader(ctx, c, req.Name, stream)
	}
	return err
}

// observeLeader sends the values of one leader, until its leadership ends.
func (s *electionServer) observeLeader(
	ctx context.Context, c *client.Client, name []byte, stream etcdpb.Election_ObserveServer,
) error {
	leader, revision, err := s.currentLeader(ctx, c, name)
	if err != nil {
		return err
	}

	// Watch the leader's key or, if there is no leader, all candidates.
	selector := client.WatchOption(s.keyspace.selectCandidates(name))
	if leader != nil {
		selector = client.Key(leader.Key)
		resp, err := s.leaderResponse(ctx, c, leader, revision)
		if err != nil {
			return err
		}
		if err := stream.Send(resp); err != nil {
			return err
		}
	}

	for update, err := range c.Watch(ctx, selector, client.FromRevision(revision+1)) {
		if err != nil {
			return toEtcdError(err)
		}
		for _, ev := range update.Events {
			if ev.Deleted || leader == nil {
				return nil
			}
			// update.Revision may be ahead of the last write, which would make a later read appear to go back in time.
			resp, err := s.leaderResponse(ctx, c, &ev.KV, ev.KV.ModRevision)
			if err != nil {
				return err
			}
			if err := stream.Send(resp); err != nil {
				return err
			}
		}
	}
	return toEtcdError(ctx.Err())
}
