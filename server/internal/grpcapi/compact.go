package grpcapi

import (
	"context"
	"errors"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/store"
)

// maxKeepTime caps the requested retention so that it fits a time.Duration. It is longer than any history.
const maxKeepTime = 100 * 365 * 24 * time.Hour

// Compact implements kvdpb.KVServer.
func (s *kvService) Compact(ctx context.Context, req *kvdpb.CompactRequest) (*kvdpb.CompactResponse, error) {
	r, oldest, err := s.compact(ctx, req)
	if err != nil {
		return nil, s.statusError(err, r)
	}
	return &kvdpb.CompactResponse{Header: s.responseHeader(r.ID()), Oldest: oldest}, nil
}

// compact drops the history of a shard, and returns the oldest revision that can be read.
func (s *service) compact(ctx context.Context, req *kvdpb.CompactRequest) (*shard.Replica, uint64, error) {
	if req.Revision != 0 && req.KeepMs != 0 {
		return nil, 0, apierr.Errorf(kvdpb.Reason_REASON_INVALID, "specify either a revision or a retention period, not both")
	}
	r, err := s.route(s.caller(ctx).RequireOperate(), req.Header, nil /* key */)
	if err != nil {
		return nil, 0, err
	}

	ctx, cancel := withRequestTimeout(ctx)
	defer cancel()

	dropBelow := req.Revision
	if dropBelow == 0 {
		now := s.shardNode.Clock().Now()
		keepMs := min(req.KeepMs, uint64(maxKeepTime.Milliseconds()))
		keep := time.Duration(keepMs) * time.Millisecond
		dropBelow = now - min(now, revision.FromDuration(keep))
	}

	// The store keeps the history segment that contains the shard's last revision, so an idle shard must advance first.
	if store.HistoryDropped(r.Store().Revision(), min(dropBelow, s.shardNode.Clock().Now())) {
		// An unknown outcome means that leadership was lost or ctx is done. Compact reports both as retryable errors.
		if err := r.AdvanceRevision(ctx); err != nil && !errors.Is(err, shard.ErrOutcomeUnknown) {
			return r, 0, err
		}
	}

	if dropBelow > r.Store().State().CompactedRevision {
		s.watchDispatchers.RequestReportsBeforeCompaction(ctx, r.ID())
	}
	oldest, err := r.Compact(ctx, dropBelow)
	return r, oldest, err
}
