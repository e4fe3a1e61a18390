package grpcapi

import (
	"context"
	"errors"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/server/internal/authz"
	"github.com/kvd-io/kvd/shard"
)

// ShardRevision implements kvdpb.ClusterServer.
func (s *clusterService) ShardRevision(ctx context.Context, req *kvdpb.ShardRevisionRequest) (*kvdpb.ShardRevisionResponse, error) {
	ctx, cancel := withRequestTimeout(ctx)
	defer cancel()
	r, err := s.routeReplica(s.caller(ctx).RequireCompare(), req.Header, req.Shard)
	if err != nil {
		return nil, s.statusError(err, nil)
	}
	if err := r.Linearize(ctx); err != nil {
		return nil, s.statusError(err, r)
	}

	rev := r.Store().Revision()
	if rev == 0 {
		err := apierr.Errorf(kvdpb.Reason_REASON_UNAVAILABLE, "shard %d has applied nothing yet: try again", r.ID())
		return nil, s.statusError(err, r)
	}
	return &kvdpb.ShardRevisionResponse{Header: s.responseHeader(r.ID()), Revision: rev}, nil
}

// Digest implements kvdpb.ClusterServer. It counts against the limit on concurrent ranges, because it scans all data. If
// the replica does not reach the revision in time, the response has Behind set; that is not an error.
func (s *clusterService) Digest(ctx context.Context, req *kvdpb.DigestRequest) (*kvdpb.DigestResponse, error) {
	r, err := s.routeReplica(s.caller(ctx).RequireCompare(), req.Header, req.Shard)
	if err != nil {
		return nil, s.statusError(err, nil)
	}
	resp, err := s.digest(ctx, r, req)
	if err != nil {
		return nil, s.statusError(err, r)
	}
	resp.Header = s.responseHeader(r.ID())
	resp.AppliedRevision = r.Store().Revision()
	return resp, nil
}

func (s *clusterService) digest(ctx context.Context, r *shard.Replica, req *kvdpb.DigestRequest) (*kvdpb.DigestResponse, error) {
	if req.Revision == 0 {
		return nil, apierr.Errorf(kvdpb.Reason_REASON_INVALID,
			"the request has no revision: pass the one returned by ShardRevision")
	}

	timeout := min(time.Duration(req.WaitMs)*time.Millisecond, maxTimeout)
	waitCtx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	if err := r.AwaitRevision(waitCtx, req.Revision); err != nil {
		// If only the wait timed out, the digest below reports that the replica is behind.
		waitTimedOut := waitCtx.Err() != nil && ctx.Err() == nil
		if !waitTimedOut {
			return nil, err
		}
	}

	end, err := s.beginRange(ctx)
	if err != nil {
		return nil, err
	}
	defer end()

	var d fsm.ReplicaDigest
	if len(req.Slots) == 0 {
		d, err = r.Digest(ctx, req.Revision, s.longReads.throttle(r.Store()))
	} else {
		slots, parseErr := slot.ParseSet(req.Slots)
		if parseErr != nil {
			return nil, apierr.Errorf(kvdpb.Reason_REASON_INVALID, "slots: %v", parseErr)
		}
		d.Keys, d.DataHash, err = r.SlotsDigest(ctx, req.Revision, slots, s.longReads.throttle(r.Store()))
	}

	switch {
	case errors.Is(err, fsm.ErrReplicaBehind):
		return &kvdpb.DigestResponse{Behind: true}, nil
	case err != nil:
		return nil, err
	}
	return &kvdpb.DigestResponse{
		Keys:      d.Keys,
		DataHash:  d.DataHash,
		Applied:   d.Index,
		StateHash: d.StateHash,
	}, nil
}

// routeReplica is like route, for requests in which shard 0 means the meta shard.
func (s *clusterService) routeReplica(perm authz.Permission, h *kvdpb.Header, id uint32) (*shard.Replica, error) {
	if err := s.admitRequest(perm, h); err != nil {
		return nil, err
	}
	if r, ok := s.shardNode.Replica(id); ok {
		return r, nil
	}
	return nil, s.noReplicaError(s.shardNode.Map(), id)
}
