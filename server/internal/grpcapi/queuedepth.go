package grpcapi

import (
	"context"
	"errors"
	"slices"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/limits"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/server/internal/authz"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/store"
)

// Depth implements kvdpb.QueueServer.
func (s *queueService) Depth(ctx context.Context, req *kvdpb.QueueDepthRequest) (*kvdpb.QueueDepthResponse, error) {
	r, prefixes, err := s.routeDepths(s.caller(ctx), req)
	if err != nil {
		return nil, s.statusError(err, r)
	}
	depths, err := s.depths(ctx, r, prefixes)
	if err != nil {
		return nil, s.statusError(err, r)
	}

	resp := depths[0]
	resp.Header = s.responseHeader(r.ID())
	resp.MoreDepths = depths[1:]
	return resp, nil
}

// routeDepths authorizes all queues of a request, and returns the replica of the first.
func (s *queueService) routeDepths(c *authz.Caller, req *kvdpb.QueueDepthRequest) (first *shard.Replica, prefixes []queue.Prefix, _ error) {
	if n := 1 + len(req.MoreQueues); n > limits.MaxDepthQueues {
		return nil, nil, apierr.Errorf(kvdpb.Reason_REASON_INVALID, "the request has %d queues: the limit is %d", n, limits.MaxDepthQueues)
	}
	for _, name := range slices.Concat([][]byte{req.Queue}, req.MoreQueues) {
		r, prefix, err := s.routeQueue(c, req.Header, name)
		if err == nil {
			err = c.RequireQueueParts(authz.ReadGrant, prefix, queue.Dead).Err()
		}
		if err != nil {
			return r, nil, err
		}
		if first == nil {
			first = r
		}
		prefixes = append(prefixes, prefix)
	}
	return first, prefixes, nil
}

// depths measures queues, which share a proof of leadership. The shard has to own only the first, by which the client routes its retries.
func (s *queueService) depths(ctx context.Context, r *shard.Replica, prefixes []queue.Prefix) ([]*kvdpb.QueueDepthResponse, error) {
	ctx, cancel := withRequestTimeout(ctx)
	defer cancel()
	reads := make([]conflict.Access, len(prefixes))
	for i, prefix := range prefixes {
		reads[i] = fsm.QueueAccess(prefix, "" /* part */, false /* write */)
	}
	if err := prepareRead(ctx, r, reads); err != nil {
		return nil, err
	}

	depths := make([]*kvdpb.QueueDepthResponse, len(prefixes))
	for i, prefix := range prefixes {
		var err error
		depths[i], err = s.depth(ctx, r, prefix)
		if apiErr := apierr.Find(err); i > 0 && apiErr != nil && apiErr.Proto.Reason == kvdpb.Reason_REASON_WRONG_SHARD {
			depths[i] = new(kvdpb.QueueDepthResponse)
		} else if err != nil {
			return nil, err
		}
	}
	return depths, nil
}

// depth measures a queue on a replica that is prepared for the read.
func (s *queueService) depth(ctx context.Context, r *shard.Replica, prefix queue.Prefix) (*kvdpb.QueueDepthResponse, error) {
	slotID, _ := prefix.Slot()
	layout := r.Store().LayoutRevision()
	if err := s.checkSlotOwner(r, slotID, layout); err != nil {
		return nil, err
	}

	q := r.Queues().Open(prefix)
	defer q.Close()
	d, err := q.Depth(ctx)
	if err == nil && !d.Counted {
		d.Counts, d.Counted, err = s.countMessages(ctx, r, prefix, d.Revision)
	}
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

// countMessages counts a queue that the shard's tally lacks. ok is false if its keys exceed the first page of a range.
func (s *queueService) countMessages(ctx context.Context, r *shard.Replica, prefix queue.Prefix, rev uint64) (counts queue.Counts, ok bool, _ error) {
	page, err := firstPageReader{s.service, r.Store()}.Range(ctx, store.RangeOptions{
		Start:    []byte(prefix),
		End:      slot.EndOfPrefix([]byte(prefix)),
		Revision: rev,
		Limit:    maxFirstPageKeys,
		MaxBytes: maxFirstPageBytes,
		KeysOnly: true,
	})
	switch {
	case errors.Is(err, store.ErrCompacted):
		return counts, false, nil
	case err != nil || page.More:
		return counts, false, err
	}

	for i := range page.Versions {
		if owner, state, ok := queue.CountedStateOf(string(page.Versions[i].Key)); ok && owner == prefix {
			counts[state]++
		}
	}
	return counts, true, nil
}
