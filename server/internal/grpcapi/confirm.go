package grpcapi

import (
	"bytes"
	"context"
	"errors"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/store"
)

// This file serves two requests with which clients keep their reads consistent. Confirm is optimistic: it reports afterwards
// whether the keys have changed. Hold is pessimistic: it takes a client latch, a short-lived lock that delays the writers of
// the keys. The client chooses the ID of the latch, and may pass it to Confirm, which releases it.
//
// For example, shard A, whose clock is ahead, acknowledges a write of x at revision 105. After that, shard B writes y at
// revision 98. A read of both keys at revision 100 sees y but misses the earlier x. Confirm on A reports that x has changed
// above 100, so the client retries.

// Hold implements kvdpb.KVServer.
func (s *kvService) Hold(ctx context.Context, req *kvdpb.HoldRequest) (*kvdpb.HoldResponse, error) {
	r, err := s.takeLatch(ctx, req)
	if err != nil {
		return nil, s.statusError(err, r)
	}
	return &kvdpb.HoldResponse{
		Header:  s.responseHeader(r.ID()),
		Present: s.shardNode.Clock().Now(),
		Applied: r.Store().Revision(),
		Layout:  r.Store().LayoutRevision(),
	}, nil
}

// takeLatch acquires a client latch on keys, or releases it if the request lists no keys or ranges.
func (s *service) takeLatch(ctx context.Context, req *kvdpb.HoldRequest) (*shard.Replica, error) {
	count := len(req.Keys) + len(req.Ranges)
	switch {
	case req.Hold == 0:
		return nil, apierr.Errorf(kvdpb.Reason_REASON_INVALID, "a Hold request requires a nonzero number")
	case count > 2*MaxTxnOps: // up to MaxTxnOps keys are read, and as many are written
		return nil, apierr.Errorf(kvdpb.Reason_REASON_INVALID,
			"the Hold request has %d keys and ranges: the limit is %d", count, 2*MaxTxnOps)
	case len(req.Ranges) > MaxTxnRanges:
		return nil, apierr.Errorf(kvdpb.Reason_REASON_INVALID,
			"the Hold request has %d ranges: the limit is %d", len(req.Ranges), MaxTxnRanges)
	}
	for _, key := range req.Keys {
		if err := checkKey(key); err != nil {
			return nil, err
		}
	}
	for _, kr := range req.Ranges {
		if err := checkRangeBounds(kr.Start, kr.End); err != nil {
			return nil, err
		}
	}

	caller := s.caller(ctx)
	accesses, readOnly, perm := caller.AuthorizeLatch(req)
	r, err := s.route(perm, req.Header, nil /* key */)
	if err != nil {
		return nil, err
	}
	if count == 0 {
		r.ReleaseLatch(req.Hold)
		return r, nil
	}

	ctx, cancel := withRequestTimeout(ctx)
	defer cancel()
	since := req.Since
	if since == 0 { // the client knows no revision yet
		since = s.shardNode.Clock().Now()
	}
	latch := replica.ClientLatch{
		ID:          req.Hold,
		Age:         fsm.Age{Revision: since, ClientID: req.Hold},
		Accesses:    accesses,
		AlwaysWaits: req.Patient,
		Duration:    time.Duration(req.ForMs) * time.Millisecond,
	}
	if req.Exclusive && !readOnly {
		_, err = r.LatchKeys(ctx, latch)
		return r, err
	}

	l := &readLatch{
		shard:     r.ID(),
		duration:  latch.Duration,
		readOnly:  readOnly,
		forTxn:    req.Exclusive,
		impatient: !req.Patient,
	}
	if caller.User() != nil {
		l.user = caller.User().ID
	}
	return r, s.latchForRead(ctx, r, latch, l)
}

// Confirm implements kvdpb.KVServer.
//
// A client that has read several shards at revision T checks with each of them whether one of the keys was written above
// T. If none was, the read is a consistent snapshot of all shards. Before that, T has to be closed on all shards, so that
// every later write is above T.
//
// If clients did not call Confirm, a read could miss an acknowledged write on a shard whose clock is ahead, and see a later
// write on another shard.
func (s *kvService) Confirm(ctx context.Context, req *kvdpb.ConfirmRequest) (*kvdpb.ConfirmResponse, error) {
	r, changed, err := s.confirm(ctx, req)
	if err != nil {
		return nil, s.statusError(withOwnedSlots(err, r), r)
	}
	return &kvdpb.ConfirmResponse{Header: s.responseHeader(r.ID()), Changed: changed, Present: s.shardNode.Clock().Now()}, nil
}

func (s *service) confirm(ctx context.Context, req *kvdpb.ConfirmRequest) (r *shard.Replica, changed bool, err error) {
	if err := checkConfirm(req); err != nil {
		return nil, false, err
	}
	slots, err := parseSlots(req.Slots)
	if err != nil {
		return nil, false, err
	}

	r, err = s.route(s.caller(ctx).AuthorizeConfirm(req), req.Header, nil /* key */)
	if err != nil {
		return nil, false, err
	}
	defer r.ReleaseLatch(req.Hold)

	ctx, cancel := withRequestTimeout(ctx)
	defer cancel()
	if err := r.Linearize(ctx); err != nil {
		return r, false, err
	}

	// Wait for transactions that were decided before the call. In this shard they may still be only prepared, and then
	// their writes are not in the store yet.
	if err := r.AwaitIntents(ctx, accessesOfConfirm(req), 0 /* upTo */); err != nil {
		return r, false, err
	}

	layout := r.Store().LayoutRevision()
	changed, err = r.Store().AnyChanged(ctx, req.Revision, readKeyFilter(req))
	if movedErr := s.checkScopeOwner(r, req, slots, layout); movedErr != nil {
		return r, false, movedErr
	}
	if errors.Is(err, store.ErrCompacted) {
		return r, true, nil // the required history was compacted, so the client has to retry
	}
	return r, changed, err
}

// checkScopeOwner returns an error unless the shard has owned the keys of a request since it had the given layout.
func (s *service) checkScopeOwner(r *shard.Replica, req *kvdpb.ConfirmRequest, slots *slot.Set, layout uint64) error {
	// checkReadLayout sees the current slots, including any that arrived after the read. Compare the layout revision after it,
	// so that such an arrival is always detected.
	if len(req.Keys) == 0 {
		if moved := s.checkReadLayout(r, req.Header, req.Start, req.End, slots); moved != nil {
			return moved
		}
	}
	if r.Store().LayoutRevision() != layout {
		return s.wrongShardError(r)
	}
	for _, key := range req.Keys {
		if moved := s.checkSlotOwner(r, slot.Of(key), layout); moved != nil {
			return moved
		}
	}
	return nil
}

// accessesOfConfirm returns the keys that the client has read.
func accessesOfConfirm(req *kvdpb.ConfirmRequest) []conflict.Access {
	if len(req.Keys) == 0 {
		return []conflict.Access{conflict.Range(req.Start, req.End, false /* write */)}
	}
	accesses := make([]conflict.Access, len(req.Keys))
	for i, key := range req.Keys {
		accesses[i] = conflict.Key(key, false /* write */)
	}
	return accesses
}

func checkConfirm(req *kvdpb.ConfirmRequest) error {
	if req.Revision == 0 {
		return apierr.Errorf(kvdpb.Reason_REASON_INVALID, "the request is missing the revision at which the keys were read")
	}
	return checkScope(req)
}

// checkScope checks the keys or the range of a request.
func checkScope(req *kvdpb.ConfirmRequest) error {
	for _, key := range req.Keys {
		if err := checkKey(key); err != nil {
			return err
		}
	}
	return checkRangeBounds(req.Start, req.End)
}

// readKeyFilter returns a function that reports whether the client has read a key.
func readKeyFilter(req *kvdpb.ConfirmRequest) func(key []byte) bool {
	if len(req.Keys) == 0 {
		return func(key []byte) bool {
			if bytes.Compare(key, req.Start) < 0 {
				return false
			}
			return len(req.End) == 0 || bytes.Compare(key, req.End) < 0
		}
	}

	keys := make(map[string]bool, len(req.Keys))
	for _, key := range req.Keys {
		keys[string(key)] = true
	}
	return func(key []byte) bool { return keys[string(key)] }
}
