package grpcapi

import (
	"context"
	"crypto/sha256"
	"encoding/binary"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/shard"
)

// A memo is a pair of numbers that a user records under a name, to implement idempotency keys. It is not a key in the store.
// It reuses the shard's deduplication records, which are indexed by client ID and sequence number: the client ID is a hash
// of the user and the name, and the sequence number is fsm.MemoSeq. A memo is therefore proposed as a Settle command, and
// its outcome uses the terms of write attempts:
//
//   - OK: the memo exists, and the fields Lease and Token hold its two numbers.
//   - AttemptVoid: there is no such memo. A request without a value only looks the memo up.
//   - AttemptExpired: the shard has too many recent memos.

// Memo implements kvdpb.KVServer.
func (s *kvService) Memo(ctx context.Context, req *kvdpb.MemoRequest) (*kvdpb.MemoResponse, error) {
	r, out, err := s.proposeMemo(ctx, req)
	if err != nil {
		return nil, s.statusError(err, r)
	}

	switch out.Code {
	case fsm.OK:
		return &kvdpb.MemoResponse{
			Header:   s.responseHeader(r.ID()),
			Value:    []uint64{out.Lease, out.Token},
			Revision: out.Revision,
		}, nil
	case fsm.AttemptVoid:
		return &kvdpb.MemoResponse{Header: s.responseHeader(r.ID())}, nil
	case fsm.AttemptExpired:
		err = apierr.Errorf(kvdpb.Reason_REASON_OVERLOADED,
			"shard %d has too many recent idempotency keys: retry later, or add shards", r.ID())
	default:
		err = &apierr.Error{Proto: s.outcomeError(r, out)}
	}
	return nil, s.statusError(err, r)
}

func (s *kvService) proposeMemo(ctx context.Context, req *kvdpb.MemoRequest) (*shard.Replica, *fsm.Outcome, error) {
	if err := checkKey(req.Name); err != nil {
		return nil, nil, err
	}
	if len(req.Value) != 0 && len(req.Value) != fsm.MemoWords {
		return nil, nil, apierr.Errorf(kvdpb.Reason_REASON_INVALID,
			"the value has %d numbers: must have %d, or none", len(req.Value), fsm.MemoWords)
	}

	c := s.caller(ctx)
	r, err := s.route(c.RequireLoginUnlessObserving(), req.Header, req.Name)
	if err != nil {
		return nil, nil, err
	}
	if err := s.requireLevel(req.Header, level.IdempotencyKeys, "idempotency keys"); err != nil {
		return r, nil, err
	}

	var userID uint64
	if user := c.User(); user != nil {
		userID = user.ID
	}
	memo := &logpb.Settle{
		ClientId: memoID(userID, req.Name),
		Seq:      fsm.MemoSeq,
		FirstRev: r.MaxFloorForMemos(),
		Slot:     uint32(slot.Of(req.Name)),
		Peek:     len(req.Value) == 0,
		Memo:     req.Value,
	}
	if !memo.Peek {
		if err := s.admitRecord(ctx, r, memo.ClientId, memo.Seq); err != nil {
			return r, nil, err
		}
	}

	ctx, cancel := withRequestTimeout(ctx)
	defer cancel()
	cmd := &logpb.Command{Op: &logpb.Command_Settle{Settle: memo}}
	out, err := s.proposeCommand(ctx, r, attempt{}, cmd)
	return r, out, err
}

// memoID returns the client ID under which a user's memo is recorded. All releases must compute the same ID.
func memoID(userID uint64, name []byte) uint64 {
	prefix := binary.BigEndian.AppendUint64(nil, userID)
	sum := sha256.Sum256(append(prefix, name...))
	// Client ID 0 means that there is no client.
	return max(binary.BigEndian.Uint64(sum[:]), 1)
}
