package grpcapi

import (
	"context"
	"errors"
	"math/rand/v2"
	"time"

	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/internal/timing"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/server/keys"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/store"
)

// A replica must be prepared before its store is read. There is one function for each kind of read:
//
//   - prepareRead: the read sees every write that was acknowledged before the call.
//   - prepareReadAt: the read sees the keys as they were at a revision.
//   - staleness: the read sees the replica's local state, whether or not it is the leader.
//
// The first two wait for intents. An intent is the part of a cross-shard transaction that is prepared in this shard but not
// yet resolved, so its writes are not in the store. The transaction may nevertheless have committed:
//
//  1. A transaction that writes k is prepared in this shard at revision 10.
//  2. Its coordinator, another shard, commits it at revision 12 and responds to the client.
//  3. The client reads k here. The store has the old value until the intent is resolved, so the read must wait.
//
// A read at a revision must also close that revision, which means that later writes to its keys get higher ones. Otherwise
// a shard at revision 10 could serve a read at 15, apply a write at 11, and return another result for the same read.

// prepareRead prepares the replica for a linearizable read of keys.
func prepareRead(ctx context.Context, r *shard.Replica, keys []conflict.Access) error {
	if err := r.Linearize(ctx); err != nil {
		return err
	}
	// The order matters: only after Linearize is every previously acknowledged write either applied or prepared in this shard.
	return r.AwaitIntents(ctx, keys, 0 /* upTo */)
}

// prepareReadAt prepares the replica for reads of keys at revisions up to rev. Afterwards, such reads are repeatable.
func (s *service) prepareReadAt(ctx context.Context, r *shard.Replica, rev uint64, keys []conflict.Access) error {
	if err := s.closeRevisionsUpTo(ctx, r, rev, keys); err != nil {
		return err
	}
	return r.AwaitIntents(ctx, keys, rev)
}

// closeRevisionsUpTo makes all later writes to keys get revisions above rev.
func (s *service) closeRevisionsUpTo(ctx context.Context, r *shard.Replica, rev uint64, keys []conflict.Access) error {
	if err := s.shardNode.Clock().Observe(rev); err != nil {
		return err
	}
	_, err := r.CloseRevision(ctx, rev, keys)
	return err
}

// staleness returns how old the replica's data for keys may be. It rejects a nonzero revision, because the replica may
// lack writes up to it.
func staleness(r *shard.Replica, rev uint64, keys []conflict.Access) (age time.Duration, err error) {
	if rev != 0 {
		return 0, apierr.Errorf(kvdpb.Reason_REASON_INVALID,
			"a stale read cannot specify a revision, because this replica may not have reached it: use one or the other")
	}
	age, known := r.Staleness(keys...)
	if !known {
		return 0, apierr.Errorf(kvdpb.Reason_REASON_UNAVAILABLE,
			"this replica cannot bound its staleness: it has not caught up with a leader or verified its data file since it started, "+
				"or an earlier transaction is still in progress")
	}
	return age, nil
}

// staleRevision returns the highest revision at which a read of keys is repeatable on this replica without waiting. A prepared
// transaction can still write at any revision above its prepare revision.
func staleRevision(r *shard.Replica, keys []conflict.Access) uint64 {
	rev := r.Store().Revision()
	if prepared := r.FSM().Intents().Conflicting(keys, rev); len(prepared) > 0 {
		return prepared[0].Revision
	}
	return rev
}

// waitsBeforeLatch is how often currentRevision lets new transactions overtake a read before it delays them. A read that has waited
// for a whole time slice does so at once. Otherwise slow transactions would outlast each request, and the count would start again.
const waitsBeforeLatch = 2

// currentRevision returns the current revision. The caller must first call prepareRead for the same keys. From now on, a
// read of them at that revision always returns the same result.
//
// The keys must have no intent when the revision is chosen. Its transaction could already be acknowledged at a higher
// revision, from a coordinator whose clock is ahead. The read would miss it, and yet see later writes.
func currentRevision(ctx context.Context, r *shard.Replica, keys []conflict.Access, readBegan time.Time) (uint64, error) {
	rev, resolved := r.FSM().ResolvedRevision(keys)
	for waits := 0; !resolved; waits++ {
		// A former leader cannot latch, so the new leader's transactions could overtake the read forever.
		if r.Leadership() == nil {
			return 0, r.NotLeader()
		}

		var latchID uint64
		if waits >= waitsBeforeLatch || time.Since(readBegan) > timing.ReadTimeSlice {
			latchID = tryLatch(ctx, r, keys)
		}
		err := r.AwaitIntents(ctx, keys, 0 /* upTo */)
		rev, resolved = r.FSM().ResolvedRevision(keys)
		r.ReleaseLatch(latchID)
		if err != nil {
			return 0, err
		}
	}
	return rev, nil
}

// tryLatch blocks new transactions on keys. It returns the latch ID, or 0 if the latch is not granted in time. No time
// slice is needed, because writers have just had their turn, and the read releases the latch once earlier transactions
// finish. For the same reason it goes first: it has no age that it could keep when its client resends the read.
func tryLatch(ctx context.Context, r *shard.Replica, keys []conflict.Access) uint64 {
	ctx, cancel := context.WithTimeout(ctx, timing.MaxLatch)
	defer cancel()
	clientLatch := replica.ClientLatch{
		ID:          rand.Uint64() | 1, // never 0
		GoesFirst:   true,
		Accesses:    keys,
		AlwaysWaits: true,
		Duration:    timing.MaxLatch,
	}
	if _, err := r.LatchKeys(ctx, clientLatch); err != nil {
		return 0
	}
	return clientLatch.ID
}

// prepareGets prepares the replica for the gets of one message, which may be of different kinds. If wait is false, it does
// not wait for prepared transactions, and the caller must check each get for conflicts.
func (s *service) prepareGets(ctx context.Context, r *shard.Replica, ops []*kvdpb.GetOp, wait bool) error {
	var (
		rev          uint64 // highest revision at which a get reads
		linearizable bool   // a get is linearizable
		unproven     bool   // a get trusts that this node still leads the shard
		keys         []conflict.Access
		err          error
	)
	for _, op := range ops {
		rev = max(rev, op.GetRevision())
		if op.GetUnproven() {
			unproven = true
		} else if op.GetRevision() == 0 {
			linearizable = true
		}
	}
	if wait || rev != 0 {
		keys = keysOfGets(ops)
	}

	if rev != 0 {
		if err := s.closeRevisionsUpTo(ctx, r, rev, keys); err != nil {
			return err
		}
	}
	switch {
	case linearizable:
		err = r.Linearize(ctx)
	case unproven:
		_, err = r.AwaitLeadership(ctx)
	}
	if err != nil || !wait {
		return err
	}

	if linearizable || unproven {
		if err := r.AwaitIntents(ctx, keys, 0 /* upTo */); err != nil {
			return err
		}
	}
	if rev == 0 {
		return nil
	}
	return r.AwaitIntents(ctx, keys, rev)
}

// keysOfGets returns a read access for each get.
func keysOfGets(ops []*kvdpb.GetOp) []conflict.Access {
	keys := make([]conflict.Access, len(ops))
	for i, op := range ops {
		keys[i] = conflict.Key(op.GetKey(), false /* write */)
	}
	return keys
}

// stalenessOfGets is staleness for the gets of one message.
func stalenessOfGets(r *shard.Replica, ops []*kvdpb.GetOp) (age time.Duration, err error) {
	var rev uint64
	for _, op := range ops {
		rev = max(rev, op.GetRevision())
	}
	return staleness(r, rev, keysOfGets(ops))
}

// responseHeaderWithAge returns the response header for a read. age is 0 unless the read was stale.
func (s *service) responseHeaderWithAge(shardID uint32, age time.Duration) *kvdpb.ResponseHeader {
	h := s.responseHeader(shardID)
	h.StalenessMs = uint64((age + time.Millisecond - 1) / time.Millisecond)
	return h
}

// executeGets authorizes and executes gets, and sets a result for each. A returned error applies to all of them.
func (m *message) executeGets(ops []*kvdpb.GetOp, stale bool, results []*kvdpb.GetResult) (age time.Duration, err error) {
	m.longReads.countSmallOps(len(ops))
	allowed, indexes := m.caller.AuthorizeGets(ops, results)
	if indexes == nil {
		return m.executeAllowedGets(ops, stale, results)
	}
	if len(allowed) == 0 {
		return 0, nil
	}

	// Some gets were denied. Execute the others, and copy their results to the original positions.
	partial := make([]*kvdpb.GetResult, len(allowed))
	age, err = m.executeAllowedGets(allowed, stale, partial)
	for k, i := range indexes {
		results[i] = partial[k]
	}
	return age, err
}

// executeAllowedGets executes gets that have been authorized.
func (m *message) executeAllowedGets(ops []*kvdpb.GetOp, stale bool, results []*kvdpb.GetResult) (age time.Duration, err error) {
	r := m.replica
	if stale {
		age, err = stalenessOfGets(r, ops)
	} else {
		err = m.prepareGets(m.ctx, r, ops, m.waitForTxns)
	}
	if err != nil {
		return 0, err
	}

	r.CountGets(ops)
	filled := make([]kvdpb.GetResult, len(ops))
	for i, op := range ops {
		results[i] = &filled[i]
		if m.responseLimit.reached() {
			results[i].Error = errGetDoesNotFit.Proto
			continue
		}
		failOnConflict := !stale && !m.waitForTxns
		if failOnConflict && r.HasConflict(op.GetRevision(), conflict.Key(op.GetKey(), false /* write */)) {
			// Fail now, so that the other gets need not wait for the transaction.
			results[i].Error = apierr.ErrLocked().Proto
			continue
		}
		m.executeGet(op, results[i])
	}
	return age, nil
}

// allKeys is a read of a whole shard.
var allKeys = []conflict.Access{conflict.Range(nil, nil, false /* write */)}

// executeGet sets the result of a get. The replica has to be ready for the read.
func (m *message) executeGet(op *kvdpb.GetOp, res *kvdpb.GetResult) {
	r := m.replica
	kv, err := addResult(m.ctx, m.responseLimit, func() (kv *kvdpb.KeyValue, size int, err error) {
		if op.GetInstant() {
			applied, resolved := r.FSM().ResolvedRevision(allKeys)
			kv, res.Revision, err = m.getAtCurrentRevision(m.ctx, r, op, m.waitForTxns)
			res.Resolved = resolved && res.Revision == applied
		} else {
			kv, err = m.getAtRevision(m.ctx, r, op, op.GetRevision(), r.Store().LayoutRevision())
		}
		if bytes := kv.MemoryBytes(); exceedsGrant(bytes, op.GetGrant()) {
			res.NeededBytes = uint32(bytes)
			return nil, 0, err
		}
		return kv, keyValueBytes(kv), err
	})

	switch {
	case err == nil:
		res.Kv = kv
	case errors.Is(err, errResponseFull):
		res.Error = errGetDoesNotFit.Proto
	default:
		res.Error = m.apiErrorOf(err, r.ID())
	}
}

// getAtCurrentRevision reads a key at the current revision, and returns that revision. From now on, a read of the key at
// that revision always returns the same result.
func (s *service) getAtCurrentRevision(
	ctx context.Context, r *shard.Replica, op *kvdpb.GetOp, wait bool,
) (*kvdpb.KeyValue, uint64, error) {
	if op.Revision != 0 {
		return nil, 0, apierr.Errorf(kvdpb.Reason_REASON_INVALID,
			"the get specifies a revision and also requests the current one: use one or the other")
	}

	read := []conflict.Access{conflict.Key(op.GetKey(), false /* write */)}
	for {
		// Read the layout before choosing the revision, which could be older than the last writes to a slot that arrives in
		// between.
		layout := r.Store().LayoutRevision()
		rev := r.Store().Revision()
		switch {
		case wait:
			if err := r.AwaitIntents(ctx, read, rev); err != nil {
				return nil, 0, err
			}
		case r.HasConflict(rev, read...):
			return nil, 0, apierr.ErrLocked()
		}

		kv, err := s.getAtRevision(ctx, r, op, rev, layout)
		// Retry only if that revision was compacted meanwhile.
		if !errors.Is(err, store.ErrCompacted) {
			return kv, rev, err
		}
	}
}

// getAtRevision reads a key at rev, or at the latest revision if rev is 0. It returns nil if the key does not exist. The
// replica must be prepared for the read. layout is the shard's layout from before the read: see checkSlotOwner.
func (s *service) getAtRevision(
	ctx context.Context, r *shard.Replica, op *kvdpb.GetOp, rev, layout uint64,
) (*kvdpb.KeyValue, error) {
	if err := checkKey(op.GetKey()); err != nil {
		return nil, err
	}

	v, ok, err := r.Store().Get(ctx, op.Key, rev)
	if movedErr := s.checkSlotOwner(r, slot.Of(op.Key), layout); movedErr != nil {
		return nil, movedErr
	}
	if err != nil || !ok {
		return nil, err
	}
	return keys.ToKeyValue(ctx, s.ttlsOf(r), v), nil
}

// checkSlotOwner returns an error if another shard owns a slot, or if the shard's layout has changed. Anything read from
// the slot must then be discarded, because the other shard may have newer writes.
//
// A read must confirm leadership, get the layout, read the store, and call checkSlotOwner, in that order.
func (s *service) checkSlotOwner(r *shard.Replica, slotID uint16, layout uint64) error {
	if !r.Store().OwnsSlot(slotID) || r.Store().LayoutRevision() != layout {
		return s.wrongShardError(r)
	}
	return nil
}

// wrongShardError returns the error for a key in a slot of another shard.
func (s *service) wrongShardError(r *shard.Replica) error {
	e := apierr.Errorf(kvdpb.Reason_REASON_WRONG_SHARD, "shard %d does not own the key's slot: refresh the cluster map", r.ID())
	e.Proto.Shard = r.ID()
	e.Proto.Epoch = s.epoch()
	return e
}
