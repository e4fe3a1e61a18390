package grpcapi

import (
	"cmp"
	"context"

	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/server/keys"
	"github.com/kvd-io/kvd/shard"
)

// maxVersionsPerResponse bounds the versions of a key in one response.
const maxVersionsPerResponse = 1000

// History implements kvdpb.KVServer.
func (s *kvService) History(ctx context.Context, req *kvdpb.HistoryRequest) (*kvdpb.HistoryResponse, error) {
	if err := checkKey(req.Key); err != nil {
		return nil, s.statusError(err, nil)
	}
	r, err := s.route(s.caller(ctx).RequireRead(req.Key), req.Header, req.Key)
	if err != nil {
		return nil, s.statusError(err, nil)
	}

	resp, err := s.history(ctx, r, req)
	if err != nil {
		return nil, s.statusError(err, r)
	}
	return resp, nil
}

func (s *service) history(ctx context.Context, r *shard.Replica, req *kvdpb.HistoryRequest) (*kvdpb.HistoryResponse, error) {
	ctx, cancel := withRequestTimeout(ctx)
	defer cancel()

	accesses := []conflict.Access{conflict.Key(req.Key, false /* write */)}
	var err error
	if req.Revision != 0 {
		err = s.prepareReadAt(ctx, r, req.Revision, accesses)
	} else {
		err = prepareRead(ctx, r, accesses)
	}
	if err != nil {
		return nil, err
	}

	limit := min(cmp.Or(req.Limit, maxVersionsPerResponse), maxVersionsPerResponse)
	layout := r.Store().LayoutRevision()
	versions, more, err := r.Store().History(ctx, req.Key, req.Revision, int(limit), maxRangePageBytes)
	if movedErr := s.checkSlotOwner(r, slot.Of(req.Key), layout); movedErr != nil {
		return nil, movedErr
	}
	if err != nil {
		return nil, err
	}

	resp := &kvdpb.HistoryResponse{Header: s.responseHeader(r.ID()), More: more}
	for _, v := range versions {
		resp.Versions = append(resp.Versions, &kvdpb.KeyVersion{
			Kv:      keys.ToKeyValue(ctx, s.ttlsOf(r), v.Version),
			Deleted: v.Deleted,
			Expired: v.Expired,
		})
	}
	return resp, nil
}
