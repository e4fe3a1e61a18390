package fsm

import (
	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/lock"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// A key lease is a lease for the TTL of one key. It lives in the key's slot, so the two move together, and the command that
// overwrites or deletes the key removes it. It expires like any other lease. Below feature level 6, every put with a TTL
// grants one. From then on, it is granted only when a client uses the key's lease ID (see ttl.go).
//
// For example, a put with a TTL grants lease A and attaches the key to it. A second such put grants lease B and moves the key
// there. A is now unused, so removeUnusedKeyLeases removes it, and the number of leases stays the same.

// refreshLimitFactor multiplies the lease limits for a put that replaces a key lease, because transactions and slot moves can
// exceed them. Such puts still need a limit: the replaced lease remains if it has other keys or locks.
const refreshLimitFactor = 2

// mayGrantKeyLease reports whether granting a key lease keeps the shard and the owner within their limits. The key's
// current key lease is excluded. Otherwise, a key could not be refreshed at the limit and would expire.
func (r *applier) mayGrantKeyLease(key []byte, ttl *logpb.KeyTTL) (bool, error) {
	leases := r.fsm.leases
	belowLimits := func(factor int) bool {
		ownerIsBelow := ttl.OwnerLimit == nil || leases.CountOwnedBy(ttl.Owner) < factor*int(*ttl.OwnerLimit)
		return ownerIsBelow && leases.Len() < factor*lock.MaxLeases
	}
	switch {
	case belowLimits(1) && !leases.AttachmentsFull():
		return true, nil
	case !belowLimits(refreshLimitFactor):
		return false, nil
	}

	// The new lease may only replace an existing one.
	current, _, err := r.batch.GetMeta(key)
	if err != nil {
		return false, err
	}
	lease, _ := leases.Get(current.Lease)
	owner, _ := leases.Owner(current.Lease)
	isOwnKeyLease := lease.ForKey && slot.OfLease(current.Lease) == slot.Of(key)
	return isOwnKeyLease && owner == ttl.Owner, nil
}

// grantKeyLease grants a lease to which the key can be attached. It applies no limit, because a committed transaction must
// not fail.
func (r *applier) grantKeyLease(rev uint64, key []byte, ttl *logpb.KeyTTL) uint64 {
	keySlot := slot.Of(key)
	lease := &logpb.Lease{
		TtlMs:    ttl.TtlMs,
		Revision: rev,
		Owner:    ttl.Owner,
		Slots:    []uint32{uint32(keySlot)},
		ForKey:   true,
	}

	id, _ := r.fsm.leases.Grant(keySlot, lease, r.term)
	r.fsm.leases.AddAttachment(id, keySlot, ttl.Owner)
	r.onLeaseGranted(id)
	return id
}

// grantForKey grants the lease whose ID a key with a TTL reports, unless the lease exists or there is no such key. The lease
// expires when the key would have. It returns false if the shard has limit leases already.
func (r *applier) grantForKey(id uint64, limit int) (withinLimit bool, err error) {
	leases := r.fsm.leases
	keySlot := slot.OfLease(id)
	if _, granted := leases.Get(id); granted || !r.ownsSlot(keySlot) {
		return true, nil
	}
	v, found, err := r.batch.FindByLease(id)
	if !found {
		return true, err
	}
	if leases.Len() >= limit {
		return false, nil
	}

	clock := leases.Clock()
	left := max(LeftMs(v.Expiry, clock), 0)
	leases.GrantWithID(id, &logpb.Lease{
		TtlMs:     v.Expiry.TTLMs,
		Revision:  v.ModRevision,
		Owner:     v.Expiry.Owner,
		Slots:     []uint32{uint32(keySlot)},
		ForKey:    true,
		ElapsedMs: v.Expiry.TTLMs - uint64(left),
		ClockMs:   clock,
	})
	leases.AddAttachment(id, keySlot, v.Expiry.Owner)
	leases.AttachKey(id, keySlot, v.Key)
	r.onLeaseGranted(id)
	return true, nil
}

// grantForKeyWithinLimit is grantForKey for a command that uses a lease. It reports whether the command may proceed, and
// sets the outcome if not.
func (r *applier) grantForKeyWithinLimit(id uint64, o *Outcome) (bool, error) {
	withinLimit, err := r.grantForKey(id, lock.MaxLeases)
	if !withinLimit {
		o.Code = LimitReached
	}
	return withinLimit && err == nil, err
}

// removeUnusedKeyLeases removes the key leases whose keys the command has detached. It runs after the whole command,
// because a transaction may hand a lease from one key to another. A lease that clients also use for other keys or for locks
// is left to expire.
func (r *applier) removeUnusedKeyLeases() {
	leases := r.fsm.leases
	for _, id := range r.detachedLeases {
		lease, _ := leases.Get(id)
		if !lease.ForKey || lease.Ending || len(lease.Slots) > 1 {
			continue
		}

		_, hasKeys := leases.KeysInSlot(id, slot.OfLease(id), 0 /* limit */)
		inUse := hasKeys || len(r.fsm.locks.NamesOfLease(id)) > 0
		if inUse || r.fsm.intents.conflicts(conflict.Lease(id, true /* write */)) {
			continue
		}

		leases.DropAttachment(id, slot.OfLease(id))
		leases.Remove(id)
		r.fsm.cfg.OnLeaseEnd(id, false /* attached */)
	}
	r.detachedLeases = r.detachedLeases[:0]
}
