package grpcapi

import (
	"context"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/server/internal/authz"
	"github.com/kvd-io/kvd/shard"
)

// Depth implements kvdpb.QueueServer.
func (s *queueService) Depth(ctx context.Context, req *kvdpb.QueueDepthRequest) (*kvdpb.QueueDepthResponse, error) {
	r, prefix, err := s.routeQueue(s.caller(ctx), req.Header, req.Queue)
	if err == nil {
		err = s.caller(ctx).RequireQueueParts(authz.ReadGrant, prefix, queue.Dead).Err()
	}
	if err != nil {
		return nil, s.statusError(err, r)
	}

	resp, err := s.depth(ctx, r, prefix)
	if err != nil {
		return nil, s.statusError(err, r)
	}
	resp.Header = s.responseHeader(r.ID())
	return resp, nil
}

func (s *queueService) depth(ctx context.Context, r *shard.Replica, prefix queue.Prefix) (*kvdpb.QueueDepthResponse, error) {
	ctx, cancel := withRequestTimeout(ctx)
	defer cancel()
	if err := prepareRead(ctx, r, []conflict.Access{fsm.QueueAccess(prefix, "" /* part */, false /* write */)}); err != nil {
		return nil, err
	}
	slotID, _ := prefix.Slot()
	layout := r.Store().LayoutRevision()
	if err := s.checkSlotOwner(r, slotID, layout); err != nil {
		return nil, err
	}

	q := r.Queues().Open(prefix)
	defer q.Close()
	d, err := q.Depth(ctx)
	if err != nil {
		return nil, err
	}

	resp := &kvdpb.QueueDepthResponse{
		Counted:   d.Counted,
		Waiting:   uint64(d.Counts[queue.StateWaiting]),
		Delayed:   uint64(d.Counts[queue.StateDelayed]),
		Taken:     uint64(d.Counts[queue.StateTaken]),
		Dead:      uint64(d.Counts[queue.StateDead]),
		Paused:    d.Paused,
		Revision:  d.Revision,
		Status:    string(d.Status),
		LastError: []byte(d.LastError.Reason),
		FailedBy:  []byte(d.LastError.Worker),
	}
	if !d.WaitingSince.IsZero() {
		resp.WaitingSinceMs = d.WaitingSince.UnixMilli()
	}
	if !d.FailedAt.IsZero() {
		resp.FailedAtMs = d.FailedAt.UnixMilli()
	}
	return resp, s.checkSlotOwner(r, slotID, layout)
}
