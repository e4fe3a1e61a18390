package leases

import (
	"context"
	"slices"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/proto/logpb"
)

// maxDropWait limits how long the reply of deleteAttached waits for blocked keys, whose deletion continues afterward. The lease's
// shard sends one batch at a time, so the keys of other ended leases wait for the reply.
const maxDropWait = 500 * time.Millisecond

// deleteAttached deletes the keys that are attached to ended leases in slots of this shard, and then the attachments.
// It returns the slots that still have such keys: there were too many for one entry, a prepared transaction accesses
// some of them, or the slot belongs to another shard.
func (l *Lessor) deleteAttached(ctx context.Context, op *logpb.LeaseDrop) (remaining []*logpb.LeaseSlot, err error) {
	term, err := l.replica.AwaitLeadership(ctx)
	if err != nil {
		return nil, err
	}

	owned, layout := l.replica.Slots()
	isOwned := func(s *logpb.LeaseSlot) bool { return owned.Has(uint16(s.Slot)) }
	if !slices.ContainsFunc(op.Slots, isOwned) {
		return op.Slots, nil
	}

	for _, s := range op.Slots {
		if err := l.pending.cancel(ctx, attemptKey{term, attachment{s.Lease, s.Slot}}); err != nil {
			return nil, err
		}
	}

	cmd := leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_Drop{Drop: op}})
	if _, err := l.replica.Propose(ctx, cmd, 0 /* above */); err != nil {
		return nil, err
	}
	remaining = l.slotsNotDone(layout, op.Slots)
	deletions := l.deleteBlocked(term, remaining, op.Limit)
	if len(deletions) == 0 || len(remaining) < len(op.Slots) {
		return remaining, nil // report progress immediately, without waiting for transactions
	}

	ctx, cancel := context.WithTimeout(ctx, maxDropWait)
	defer cancel()
	for _, done := range deletions {
		select {
		case <-done:
		case <-ctx.Done():
		}
	}
	return l.slotsNotDone(layout, remaining), nil
}

// blockedDrop identifies what a prepared transaction keeps from being deleted: a key, or with an empty key a whole attachment.
type blockedDrop struct {
	attachment
	key string
}

// deleteBlocked deletes the next keys of these slots in the background, if prepared transactions access them. Each key waits
// by itself, so that one in doubt delays no other. The channels are closed when these deletions have returned.
func (l *Lessor) deleteBlocked(term uint64, slots []*logpb.LeaseSlot, limit uint32) (deletions []<-chan struct{}) {
	keysLeft := fsm.MaxLeaseDropKeys
	for _, s := range slots {
		drop := &logpb.LeaseDrop{Slots: []*logpb.LeaseSlot{s}, Limit: limit}
		deleteAfter := func(key []byte, access conflict.Access) {
			if !l.replica.HasConflict(access) {
				return
			}
			done, _ := l.blockedDrops.start(blockedDrop{attachment{s.Lease, s.Slot}, string(key)}, func(ctx context.Context) {
				// After an error, the lease's shard repeats its request.
				cmd := leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_Drop{Drop: drop}})
				_, _ = l.replica.ProposeFirst(ctx, term, cmd, []conflict.Access{access})
			})
			if done != nil {
				deletions = append(deletions, done)
			}
		}

		deleteAfter(nil /* key */, conflict.Lease(s.Lease, true /* write */))
		keys, _ := l.replica.Leases().KeysInSlot(s.Lease, uint16(s.Slot), keysLeft)
		for _, key := range keys {
			deleteAfter(key, conflict.Key(key, true /* write */))
		}
		keysLeft -= len(keys)
	}
	return deletions
}

// slotsNotDone returns the slots that are not done, because they still have an attachment for their lease, or belong to
// another shard. The lease's shard retries these. A layout is the revision at which the shard's slots last changed. If it
// has changed again, the result is uncertain, and slotsNotDone returns all slots.
func (l *Lessor) slotsNotDone(layout uint64, slots []*logpb.LeaseSlot) (remaining []*logpb.LeaseSlot) {
	owned, _ := l.replica.Slots()
	for _, s := range slots {
		if l.replica.Leases().HasAttachment(s.Lease, uint16(s.Slot)) || !owned.Has(uint16(s.Slot)) {
			remaining = append(remaining, s)
		}
	}
	if _, current := l.replica.Slots(); current != layout {
		return slots
	}
	return remaining
}
