package leases

import (
	"context"
	"fmt"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/lock"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// maxParallelAttachments is how many attachments are created at a time for one transaction.
const maxParallelAttachments = 256

// attachment identifies the attachment of a slot to a lease.
type attachment struct {
	lease uint64
	slot  uint32
}

// pendingAttachments tracks the attachments that this leader is about to create.
//
// A key and its lease may be in different shards. An attachment is the record, in the key's shard, that allows the keys of
// one slot to use the lease (see "The life of a lease" in doc.go). Creating one races with the end of the lease:
//
//  1. EnsureAttachment has the lease's shard record the slot.
//  2. The lease ends, and its shard tells this one to delete the slot's attached keys. deleteAttached finds none and
//     reports that the slot is done, so the request is not repeated.
//  3. EnsureAttachment proposes the attachment. Keys that use it would never be deleted.
//
// To prevent that, EnsureAttachment registers an attempt here before step 1. In step 2, deleteAttached cancels the attempt,
// or waits for its outcome if it is already proposed (ARCHITECTURE, invariant 12).
//
// Attempts need not be replicated: an attachment has no effect if it is proposed in one term and applied in another.
type pendingAttachments struct {
	mu       sync.Mutex // guards what follows
	attempts map[attemptKey][]*attempt
}

// attemptKey identifies attempts that can still succeed in a term. Attempts from earlier terms cannot.
type attemptKey struct {
	term uint64
	attachment
}

// attempt is one attempt to create an attachment.
type attempt struct {
	proposed  bool // the attempt can no longer be cancelled
	cancelled bool
	done      chan struct{} // closed when the outcome is known
}

func (a *pendingAttachments) begin(key attemptKey) *attempt {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.attempts == nil {
		a.attempts = make(map[attemptKey][]*attempt)
	}
	pending := &attempt{done: make(chan struct{})}
	a.attempts[key] = append(a.attempts[key], pending)
	return pending
}

// mayPropose reports whether an attempt may be proposed, because it was not cancelled. It cannot be cancelled
// afterwards.
func (a *pendingAttachments) mayPropose(pending *attempt) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	pending.proposed = !pending.cancelled
	return pending.proposed
}

func (a *pendingAttachments) end(key attemptKey, pending *attempt) {
	a.mu.Lock()
	defer a.mu.Unlock()
	close(pending.done)

	remaining := a.attempts[key][:0]
	for _, other := range a.attempts[key] {
		if other != pending {
			remaining = append(remaining, other)
		}
	}
	if len(remaining) == 0 {
		delete(a.attempts, key)
	} else {
		a.attempts[key] = remaining
	}
}

// cancel cancels the attempts that are not proposed yet, and waits for the outcome of the others.
func (a *pendingAttachments) cancel(ctx context.Context, key attemptKey) error {
	a.mu.Lock()
	var proposed []*attempt
	for _, pending := range a.attempts[key] {
		pending.cancelled = !pending.proposed
		if pending.proposed {
			proposed = append(proposed, pending)
		}
	}
	a.mu.Unlock()

	for _, pending := range proposed {
		select {
		case <-pending.done:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	return nil
}

// EnsureAttachment ensures that a slot of this shard has an attachment for a lease, so that keys of the slot can be
// attached to it. It fails with the same errors as Replica.Propose.
//
// It also returns nil if the lease has ended. The caller then proposes its put without an attachment, and the state
// machine rejects that. Only the state machine can tell whether an earlier attempt of the same put has succeeded.
//
// It returns slot.ErrWrongShard if the slot moves meanwhile, or while this node's map does not have the new shard
// of the lease.
func (l *Lessor) EnsureAttachment(ctx context.Context, lease uint64, s uint16) error {
	owned, layout := l.replica.Slots()
	if owned.Has(slot.OfLease(lease)) || l.replica.Leases().HasAttachment(lease, s) {
		// In the lease's own shard, the put itself creates the attachment.
		return nil
	}
	leaseShard := l.replica.ShardOf(uint32(slot.OfLease(lease)))
	if leaseShard == l.shard || !owned.Has(s) {
		return fmt.Errorf("attach to lease %d: %w", lease, slot.ErrWrongShard)
	}

	term, err := l.replica.AwaitLeadership(ctx)
	if err != nil {
		return err
	}

	key := attemptKey{term, attachment{lease, uint32(s)}}
	pending := l.pending.begin(key)
	defer l.pending.end(key, pending)

	// Register the slot with the lease's shard before creating the attachment.
	register := &logpb.LeaseRegisterSlot{Lease: lease, Slot: key.slot}
	reply, err := l.replica.Call(ctx, leaseShard, &peerpb.ShardRequest{
		Op: &peerpb.ShardRequest_LeaseRegisterSlot{LeaseRegisterSlot: register},
	})
	if err != nil {
		return fmt.Errorf("attach to lease %d: %w", lease, err)
	}

	if !reply.GetLeaseRegisterSlot().GetRegistered() {
		return l.cancelPending(ctx, key.attachment)
	}
	if !l.pending.mayPropose(pending) {
		return l.EnsureAttachment(ctx, lease, s) // only the lease's shard can confirm that the lease has ended
	}

	attach := &logpb.LeaseAttach{
		Lease:  lease,
		Slot:   key.slot,
		Term:   term,
		Owner:  reply.GetLeaseRegisterSlot().Owner,
		Layout: layout,
	}
	cmd := leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_Attach{Attach: attach}})
	outcomes, err := l.replica.ProposeToCompletion(ctx, cmd, 0 /* above */)
	switch {
	case err != nil:
		return err
	case outcomes[0].Code == fsm.WrongShard:
		// Another shard may have had the slot meanwhile, and reported that its keys are deleted.
		return fmt.Errorf("attach to lease %d: %w: slots have moved", lease, slot.ErrWrongShard)
	case outcomes[0].Code != fsm.OK:
		return l.replica.NotLeader() // a new term has begun, so the caller retries
	}
	return nil
}

// cancelPending ensures that an attachment of an ended lease either exists already or is never created. The state machine
// does not record LeaseNotFound, so a later attachment would let a duplicate of a rejected put execute (invariant 7).
func (l *Lessor) cancelPending(ctx context.Context, a attachment) error {
	term, err := l.replica.AwaitLeadership(ctx)
	if err != nil {
		return err
	}
	return l.pending.cancel(ctx, attemptKey{term, a})
}

// EnsureAttachments calls EnsureAttachment for all keys that a transaction puts with a lease. The shard must own their
// slots. It creates many attachments at a time, so that they share log entries.
func (l *Lessor) EnsureAttachments(ctx context.Context, t *logpb.Txn) error {
	needed := make(map[attachment]bool)
	for _, writes := range [][]*logpb.Write{t.Then, t.Otherwise} {
		for _, w := range writes {
			if put := w.GetPut(); put.GetLease() != 0 {
				needed[attachment{put.Lease, uint32(slot.Of(put.Key))}] = true
			}
		}
	}
	if len(needed) == 0 {
		return nil
	}

	// failed is done after the first error, and only then. Attachments in progress are not canceled.
	group, failed := errgroup.WithContext(context.WithoutCancel(ctx))
	group.SetLimit(maxParallelAttachments)
	for a := range needed {
		if failed.Err() != nil {
			break
		}
		group.Go(func() error { return l.EnsureAttachment(ctx, a.lease, uint16(a.slot)) })
	}
	return group.Wait()
}

// Serve handles requests from other shards' lessors.
func (l *Lessor) Serve(ctx context.Context, req *peerpb.ShardRequest) (*peerpb.ShardReply, error) {
	switch op := req.Op.(type) {
	case *peerpb.ShardRequest_LeaseRegisterSlot:
		return l.recordSlot(ctx, op.LeaseRegisterSlot)
	case *peerpb.ShardRequest_LeaseOwner:
		return l.localOwner(ctx, op.LeaseOwner)
	case *peerpb.ShardRequest_LeaseDrop:
		remaining, err := l.deleteAttached(ctx, op.LeaseDrop)
		reply := &peerpb.LeaseDropReply{Remaining: remaining}
		return &peerpb.ShardReply{Result: &peerpb.ShardReply_LeaseDrop{LeaseDrop: reply}}, err
	}
	return nil, fmt.Errorf("shard %d: unknown kind of request", l.shard)
}

// recordSlot records, on behalf of EnsureAttachment, that a slot is about to get an attachment for one of this shard's
// leases. The reply reports whether the slot was recorded, which fails if the lease has ended.
func (l *Lessor) recordSlot(ctx context.Context, op *logpb.LeaseRegisterSlot) (*peerpb.ShardReply, error) {
	if _, err := l.replica.AwaitLeadership(ctx); err != nil {
		return nil, err
	}
	cmd := leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_RegisterSlot{RegisterSlot: op}})
	outcomes, err := l.replica.Propose(ctx, cmd, 0 /* above */)
	if err != nil {
		return nil, err
	}

	switch outcomes[0].Code {
	case fsm.OK:
		return l.localOwner(ctx, op.Lease)
	case fsm.WrongShard:
		return nil, fmt.Errorf("record a slot of lease %d: %w", op.Lease, slot.ErrWrongShard)
	case fsm.LimitReached:
		return nil, fmt.Errorf("attach a key to the TTL of another key: shard %d has %d leases", l.shard, lock.MaxLeases)
	}
	return registerSlotReply(lock.LeaseInfo{}, false /* found */), nil
}
