package grpcapi

import (
	"context"

	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/shard"
)

// A shard that has to drop dedupe records from the last minute rejects all new arbitrary idempotency keys, whoever caused that. So its
// leader gives each user a fair share of the records that no acknowledgment removes: memos, settled attempts, and the writes
// of clients that have acknowledged nothing, which include all writes with such a key. Limiting memos alone would not
// do, because a user's memos are spread over all shards while its writes may go to one. A write with an issued key counts unless it
// replaces the record of the previous one. Batched writes are exempt unless they have an attempt of their own, as those with a key do.

// admitWriteRecord applies the caller's share of dedupe records to a write.
func (s *service) admitWriteRecord(ctx context.Context, r *shard.Replica, a attempt, seq uint64) error {
	if a.isIssued {
		return s.admitToShare(ctx, r, func(user uint64) bool { return r.AdmitIssuedRecord(user, a.clientID, a.ackedSeq, seq) })
	}
	if a.clientID == 0 || a.ackedSeq != 0 {
		return nil
	}
	return s.admitRecord(ctx, r, a.clientID, seq)
}

// admitRecord counts a dedupe record against the caller's share, or returns an error if that is used up.
func (s *service) admitRecord(ctx context.Context, r *shard.Replica, clientID, seq uint64) error {
	return s.admitToShare(ctx, r, func(user uint64) bool { return r.AdmitDedupeRecord(user, clientID, seq) })
}

// admitToShare returns an error if the caller has a share, and admit rejects its user.
func (s *service) admitToShare(ctx context.Context, r *shard.Replica, admit func(user uint64) bool) error {
	c := s.caller(ctx)
	if c.Unrestricted() || c.OnlyCountsDenials() || !c.HasLogin() {
		return nil
	}
	if admit(c.User().ID) {
		return nil
	}
	return apierr.OverloadedErrorf("%s has used its share of the recent idempotency keys and new clients in shard %d: retry later, or add shards",
		c.Name(), r.ID())
}
