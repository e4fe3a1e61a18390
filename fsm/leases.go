package fsm

import (
	"bytes"
	"math"

	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/lock"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store"
)

// This file applies the commands for leases and locks; package lock describes their state. A lease lives in the shard that
// owns the slot in its ID, but its keys may be in any shard. For a key in another shard, the commands are:
//
//	command        shard of    effect
//	Grant          the lease   creates the lease
//	RegisterSlot   the lease   records the key's slot, so that the cleanup will find it
//	Attach         the key     creates the slot's attachment, which lets puts in that slot use the lease
//	End            the lease   revokes or expires the lease, and releases its locks
//	Drop           the key     deletes the keys in batches, and then the attachment
//	Forget         the lease   removes the ended lease
//
// An expiry or an Attach rests on what a leader observed earlier. So it carries the Raft term and the layout (the version
// of the shard's set of slots), and has no effect if either has changed.

// MaxLeaseDropKeys is the maximum number of keys that one LeaseDrop deletes.
const MaxLeaseDropKeys = 1000

// LeaseRevoke ends a lease at a client's request. Like other client commands, it is executed exactly once.
type LeaseRevoke struct{ Lease uint64 }

// LeaseExpire ends leases that were not renewed in time, as measured by the leader of a term. In another term it has no
// effect, because each leader restarts the timers.
type LeaseExpire struct {
	Leases         []uint64
	Term           uint64
	LayoutRevision uint64 // the shard's layout while the leader's timers were running
}

// Op returns the command for the log: a LeaseEnd without a term.
func (e LeaseRevoke) Op() *logpb.LeaseOp {
	end := &logpb.LeaseEnd{Leases: []uint64{e.Lease}}
	return &logpb.LeaseOp{Op: &logpb.LeaseOp_End{End: end}}
}

// Op returns the command for the log: a LeaseEnd with a term.
func (e LeaseExpire) Op() *logpb.LeaseOp {
	end := &logpb.LeaseEnd{Leases: e.Leases, Term: e.Term, Layout: e.LayoutRevision}
	return &logpb.LeaseOp{Op: &logpb.LeaseOp_End{End: end}}
}

// revokeOf returns a LeaseEnd from the log as a LeaseRevoke. ok is false if it is a LeaseExpire, or if it has several
// leases, which no client sends.
func revokeOf(op *logpb.LeaseEnd) (e LeaseRevoke, ok bool) {
	if op.Term != 0 || len(op.Leases) != 1 {
		return e, false
	}
	return LeaseRevoke{op.Leases[0]}, true
}

// clientLeaseSlot returns the slot to which the dedupe record of a client's command belongs. fromClient is false for
// commands that leaders propose on their own. These need no record.
func clientLeaseSlot(op *logpb.LeaseOp) (recordSlot uint16, fromClient bool) {
	switch o := op.Op.(type) {
	case *logpb.LeaseOp_Grant:
		return uint16(o.Grant.Slot), true
	case *logpb.LeaseOp_End:
		if revoke, ok := revokeOf(o.End); ok {
			return slot.OfLease(revoke.Lease), true
		}
	}
	return 0, false
}

// applyLeaseOp executes a lease command.
func (r *applier) applyLeaseOp(op *logpb.LeaseOp, o *Outcome) error {
	leases := r.fsm.leases
	o.Code = OK
	o.Revision = r.rev

	switch op := op.Op.(type) {
	case *logpb.LeaseOp_Grant:
		r.grantLease(op.Grant, o)

	case *logpb.LeaseOp_End:
		expired := op.End.Term != 0
		if expired && (op.End.Term != r.term || op.End.Layout != r.fsm.layoutRevision) {
			// The leader has changed, or has restarted its timers.
			o.Code = AttemptEnded
			return nil
		}
		if revoke, ok := revokeOf(op.End); ok {
			// No limit applies, because the lease ends immediately.
			if _, err := r.grantForKey(revoke.Lease, math.MaxInt); err != nil {
				return err
			}
		}
		r.endLeases(op.End.Leases, expired, o)

	case *logpb.LeaseOp_GrantForKeys:
		for _, id := range op.GrantForKeys.Leases {
			if ok, err := r.grantForKeyWithinLimit(id, o); !ok {
				return err
			}
		}

	case *logpb.LeaseOp_RegisterSlot:
		if ok, err := r.grantForKeyWithinLimit(op.RegisterSlot.Lease, o); !ok {
			return err
		}
		switch {
		case !r.ownsSlot(slot.OfLease(op.RegisterSlot.Lease)):
			o.Code = WrongShard
		case op.RegisterSlot.Slot >= slot.Count || !leases.RecordSlot(op.RegisterSlot.Lease, uint16(op.RegisterSlot.Slot)):
			o.Code = LeaseNotFound
		}

	case *logpb.LeaseOp_Attach:
		switch s := op.Attach.Slot; {
		case op.Attach.Term != r.term || s >= slot.Count:
			o.Code = LeaseNotFound
		case !r.ownsSlot(uint16(s)) || op.Attach.Layout != r.fsm.layoutRevision:
			o.Code = WrongShard
		default:
			leases.AddAttachment(op.Attach.Lease, uint16(s), op.Attach.Owner)
		}

	case *logpb.LeaseOp_Drop:
		return r.dropLeases(op.Drop, o)

	case *logpb.LeaseOp_Forget:
		for _, id := range op.Forget.Leases {
			leases.RemoveEnded(id)
		}

	case *logpb.LeaseOp_Checkpoint:
		r.checkpointLeases(op.Checkpoint, o)

	case *logpb.LeaseOp_DiscardCheckpoints:
		leases.ClearCheckpoints(slot.FullSet())
	}
	return nil
}

// checkpointLeases advances the lease clock, and sets and clears checkpoints.
func (r *applier) checkpointLeases(op *logpb.LeaseCheckpoint, o *Outcome) {
	if op.Term != r.term {
		o.Code = AttemptEnded // the leases may have been renewed since, and the clock was restarted
		return
	}

	leases := r.fsm.leases
	leases.AdvanceClock(op.ClockMs)
	for _, id := range op.Clear {
		leases.ClearCheckpoint(id)
	}

	if op.Layout != r.fsm.layoutRevision {
		return // the leases may have been renewed in another shard since
	}
	for _, c := range op.Set {
		leases.SetCheckpoint(c.Lease, c.ElapsedMs)
	}
}

func (r *applier) ownsSlot(s uint16) bool { return r.fsm.slots.Has(s) }

// grantLease grants a lease and returns its ID in o.Lease.
func (r *applier) grantLease(op *logpb.LeaseGrant, o *Outcome) {
	if op.Slot >= slot.Count || op.TtlMs == 0 {
		o.Code = Invalid
		return
	}

	lease := &logpb.Lease{
		TtlMs:    op.TtlMs,
		Revision: r.rev,
		Owner:    op.Owner,
		Copy:     op.Copy,
	}
	if op.FullTtlMs > op.TtlMs {
		// The lease begins with a checkpoint, as if it had moved here from another shard.
		lease.TtlMs = op.FullTtlMs
		lease.ElapsedMs = op.FullTtlMs - op.TtlMs
	}

	id, ok := r.fsm.leases.Grant(uint16(op.Slot), lease, r.term)
	if !ok {
		o.Code = LimitReached
		return
	}
	o.Lease = id
	r.onLeaseGranted(id)
}

func (r *applier) onLeaseGranted(id uint64) {
	info, _ := r.fsm.leases.Get(id)
	r.fsm.cfg.OnLeaseGranted(info)
}

// endLeases ends the given leases. It skips any lease holding a lock that fences a prepared transaction, and reports
// Blocked in that case.
func (r *applier) endLeases(leases []uint64, expired bool, o *Outcome) {
	found := false
	for _, id := range leases {
		if !r.ownsSlot(slot.OfLease(id)) || !r.fsm.leases.IsLive(id) {
			continue
		}
		found = true
		if r.holdsFencedLock(id) {
			o.Code = Blocked
			continue
		}
		r.endLease(id, expired)
	}

	if !found {
		o.Code = LeaseNotFound
	}
}

// endLease ends a lease, which must exist.
func (r *applier) endLease(id uint64, expired bool) {
	if expired && r.clockMs != 0 {
		r.fsm.leases.Expire(id)
	} else {
		r.fsm.leases.End(id)
	}
	for _, d := range r.fsm.locks.EndLease(id, expired, r.rev) {
		r.fsm.cfg.OnLockDelay(d)
	}
	_, attached := r.fsm.leases.Get(id)
	r.fsm.cfg.OnLeaseEnd(id, attached)
}

// holdsFencedLock reports whether the lease holds a lock that a prepared transaction requires.
func (r *applier) holdsFencedLock(lease uint64) bool {
	if !r.fsm.intents.nonEmpty() {
		return false
	}
	for _, name := range r.fsm.locks.NamesOfLease(lease) {
		if r.fsm.intents.conflicts(conflict.Lock([]byte(name), true)) {
			return true
		}
	}
	return false
}

// closeEndedAttachments closes this shard's attachments of its ended leases. Until now, the lease itself has rejected puts.
// Once a handover separates the two, an open attachment would accept a delayed duplicate of such a put.
func (r *applier) closeEndedAttachments() {
	for _, lease := range r.fsm.leases.Ending() {
		for _, s := range lease.Slots {
			if r.ownsSlot(uint16(s)) {
				r.fsm.leases.CloseAttachment(lease.ID, uint16(s))
			}
		}
	}
}

// dropLeases deletes the keys attached to ended leases in the given slots, then drops those attachments. It skips keys
// that a prepared transaction accesses, and sets o.More so that the command is retried.
func (r *applier) dropLeases(op *logpb.LeaseDrop, o *Outcome) error {
	limit := int(op.Limit)
	if limit == 0 || limit > MaxLeaseDropKeys {
		limit = MaxLeaseDropKeys
	}

	for _, attachment := range op.Slots {
		s := uint16(attachment.Slot)
		if attachment.Slot >= slot.Count || !r.ownsSlot(s) {
			continue
		}

		r.fsm.leases.CloseAttachment(attachment.Lease, s)
		if r.fsm.intents.conflicts(conflict.Lease(attachment.Lease, true /* write */)) {
			o.More = true // the transaction may attach a key
			continue
		}

		keys, more := r.fsm.leases.KeysInSlot(attachment.Lease, s, limit-int(o.DeletedCount))
		for _, key := range keys {
			if r.fsm.intents.conflicts(conflict.Key(key, true /* write */)) {
				more = true
				continue
			}
			deleteKey := r.deleteKey
			if attachment.Expired {
				deleteKey = r.expireKey
			}
			if _, _, err := deleteKey(r.rev, key); err != nil {
				return err
			}
			o.DeletedCount++
		}

		if more {
			o.More = true
			continue
		}
		r.fsm.leases.DropAttachment(attachment.Lease, s)
	}
	return nil
}

// checkLeases reports whether the leases of all puts exist and can take more keys. If not, it sets the outcome.
func (r *applier) checkLeases(writes []*logpb.Write, o *Outcome) (bool, error) {
	for _, w := range writes {
		if put := w.GetPut(); put != nil {
			if ok, err := r.checkLease(put, o); !ok {
				return false, err
			}
		}
	}
	return true, nil
}

// checkLease performs the checks of checkLeases for a single put.
func (r *applier) checkLease(op *logpb.Put, o *Outcome) (bool, error) {
	if op.Ttl != nil && !isIncrement(op) && r.clockMs == 0 {
		if ok, err := r.mayGrantKeyLease(op.Key, op.Ttl); !ok {
			o.Code = LimitReached
			return false, err
		}
	}

	if op.Lease == 0 {
		return true, nil
	}

	keySlot := slot.Of(op.Key)
	ownsLease := r.ownsSlot(slot.OfLease(op.Lease))
	if ownsLease && !r.fsm.leases.IsLive(op.Lease) {
		// The ID may belong to a TTL. A key that keeps its own TTL needs no lease.
		v, found, err := r.batch.FindByLease(op.Lease)
		if err != nil {
			return false, err
		}
		if found && r.hasOwnExpiry(&v) && bytes.Equal(v.Key, op.Key) {
			return true, nil
		}
		if ok, err := r.grantForKeyWithinLimit(op.Lease, o); !ok {
			return false, err
		}
	}

	switch {
	case !r.fsm.leases.PrepareAttach(op.Lease, keySlot, ownsLease):
		o.Code = LeaseNotFound
	case r.fsm.leases.AttachmentsFull() && !r.fsm.leases.HasKey(op.Lease, keySlot, op.Key):
		o.Code = LimitReached
	default:
		return true, nil
	}
	return false, nil
}

// checkFences reports whether the locks that a transaction requires are held. If not, it sets the outcome.
func (r *applier) checkFences(fences []*logpb.Fence, o *Outcome) bool {
	code := CheckFences(r.fsm.locks, fences)
	if code != OK {
		o.Code = code
	}
	return code == OK
}

// CheckFences returns OK if all required locks are held. It returns LockNotHeld if a ticket still waits for its lock, and
// Fenced if a lock is not held with the token and never will be again.
func CheckFences(locks *lock.Locks, fences []*logpb.Fence) Code {
	for _, f := range fences {
		held, waiting := locks.TicketStatus(string(f.Name), f.Token)
		switch {
		case waiting:
			return LockNotHeld
		case !held:
			return Fenced
		}
	}
	return OK
}

// applyLockOp executes a command on a lock.
func (r *applier) applyLockOp(op *logpb.LockOp, o *Outcome) error {
	if !validKey(op.Name) {
		o.Code = Invalid
		return nil
	}
	if lease := op.GetAcquire().GetLease(); lease != 0 && slot.OfLease(lease) == slot.Of(op.Name) {
		if ok, err := r.grantForKeyWithinLimit(lease, o); !ok {
			return err
		}
	}

	locks := r.fsm.locks
	name := string(op.Name)
	o.Code = OK
	o.Revision = r.rev
	found := true
	switch op := op.Op.(type) {
	case *logpb.LockOp_Acquire:
		r.acquireLock(name, op.Acquire, o)
	case *logpb.LockOp_Release:
		if r.fsm.intents.conflicts(conflict.Lock([]byte(name), true)) {
			o.Code = Blocked
			return nil
		}
		found = r.releaseLock(name, op.Release, o)
	case *logpb.LockOp_Update:
		if op.Update.Bounded && !locks.UpdateFits(name, op.Update.Token, op.Update.Value) {
			o.Code = LimitReached
			return nil
		}
		found = locks.Update(name, op.Update)
	case *logpb.LockOp_EndDelay:
		found = locks.EndDelay(name, op.EndDelay)
	}

	if !found {
		o.Code = LockNotHeld
	}
	return nil
}

// releaseLock releases a lock, and ends the lease that was granted together with it.
func (r *applier) releaseLock(name string, op *logpb.LockRelease, o *Outcome) (found bool) {
	if op.Force {
		return r.forceReleaseLock(name, op, o)
	}

	ticketLease := r.fsm.locks.LeaseGrantedWithTicket(name, op.Token)
	found, released := r.fsm.locks.Release(name, op)
	o.DeletedCount = uint32(released)

	// The ticket can outlive a release, because a lease may hold the same lock several times.
	keepLease := r.fsm.locks.LeaseGrantedWithTicket(name, op.Token) != 0
	if ticketLease != 0 && !keepLease && !r.holdsFencedLock(ticketLease) {
		r.endLease(ticketLease, false /* expired */)
	}
	return found
}

// forceReleaseLock evicts one ticket, or all holders. It ends the leases that were granted with them, so that their renewals
// fail. It spares a lease that has other tickets, because their locks would be granted again before their holder could notice.
func (r *applier) forceReleaseLock(name string, op *logpb.LockRelease, o *Outcome) (found bool) {
	locks := r.fsm.locks
	var leases []uint64
	if op.Token == 0 {
		leases = locks.LeasesGrantedWithHolders(name)
	} else if lease := locks.LeaseGrantedWithTicket(name, op.Token); lease != 0 {
		leases = append(leases, lease)
	}

	found, released := locks.Release(name, op)
	o.DeletedCount = uint32(released)

	for _, lease := range leases {
		if op.ForceEndsLeases && len(locks.NamesOfLease(lease)) == 0 {
			r.endLease(lease, false /* expired */)
		}
	}
	return found
}

// acquireLock adds a ticket to the queue of a lock. If the command has a TTL, it first grants a lease for the ticket.
func (r *applier) acquireLock(name string, op *logpb.LockAcquire, o *Outcome) {
	ownerSlot := slot.Of([]byte(name))
	grantsLease := op.TtlMs != 0
	if grantsLease {
		lease := &logpb.Lease{TtlMs: op.TtlMs, Revision: r.rev, Owner: op.LeaseOwner}
		id, ok := r.fsm.leases.Grant(ownerSlot, lease, r.term)
		if !ok {
			o.Code = LimitReached
			return
		}
		op.Lease = id // the applier is the only reader of the decoded entry
	}

	if slot.OfLease(op.Lease) != ownerSlot || !r.fsm.leases.IsLive(op.Lease) {
		o.Code = LeaseNotFound
		return
	}

	token, verdict := r.fsm.locks.Acquire(name, op, r.rev)
	o.Token = token
	if grantsLease {
		if token == 0 {
			// No ticket was issued, so the new lease is not needed.
			r.fsm.leases.End(op.Lease)
		} else {
			o.Lease = op.Lease
			r.onLeaseGranted(op.Lease)
		}
	}

	switch verdict {
	case lock.Waiting:
		o.Code = TicketWaiting
	case lock.Rejected:
		o.Code = ConditionFailed
	case lock.TooManyTickets:
		o.Code = LimitReached
	}
}

var _ lock.Records = (*store.Records)(nil)
