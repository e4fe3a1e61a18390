package fsm

import (
	"bytes"

	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store"
)

// A key's TTL is part of its version: a deadline on the shard's lease clock (package lock). Each entry carries the leader's
// reading of that clock, which never runs faster than real time. For example:
//
//	reading   command              effect
//	 7,000    put k with TTL 5 s   k gets the deadline 12,000, and a new lease ID
//	 9,000    increment k          the new version keeps the deadline and the ID
//	12,050    ExpireKeys k         k is deleted
//
// The leader chooses the keys to expire (package shard/leases), and the state machine checks each deadline again. Readings of
// different shards cannot be compared, so a slot move or a restore carries the remaining time, and sets a new deadline.
//
// No lease exists for the key's lease ID until a client renews it, revokes it, or attaches something to it. grantForKey then
// grants that lease without writing the key, and the deadline no longer applies.

// maxKeptValueBytes limits the values that one entry copies for takes, and for puts that change only a TTL. These are small,
// so an entry could otherwise exceed any memory limit. The others are blocked, and retried in later entries.
const maxKeptValueBytes = 4 << 20

// LeftMs returns the time until a TTL expires, at a reading of the lease clock. It is negative if the TTL has elapsed.
func LeftMs(e *store.Expiry, clockMs uint64) int64 {
	return min(int64(e.DeadlineMs)-int64(clockMs), int64(e.TTLMs))
}

// advanceClock applies an entry's reading of the lease clock, if it has one.
func (r *applier) advanceClock(ms uint64) {
	if ms == 0 {
		return
	}
	r.fsm.leases.AdvanceClock(ms)
	r.clockMs = r.fsm.leases.Clock()
	r.fsm.cfg.OnLeaseClock(r.clockMs)
}

// newExpiry returns the expiry of a TTL of which leftMs remain now.
func (r *applier) newExpiry(ttlMs uint64, leftMs int64, owner uint64) *store.Expiry {
	deadline := uint64(max(int64(r.clockMs)+leftMs, 1))
	if r.ttlCount == 0 || deadline < r.firstDeadlineMs {
		r.firstDeadlineMs = deadline
	}
	r.ttlCount++

	// The keys of an entry mostly have the same TTL, and can share its memory.
	e := store.Expiry{TTLMs: max(ttlMs, uint64(max(leftMs, 1))), DeadlineMs: deadline, Owner: owner}
	if r.lastExpiry == nil || *r.lastExpiry != e {
		r.lastExpiry = new(e)
	}
	return r.lastExpiry
}

// validExpiry reports whether the entry can write a copied expiry, which may be nil. A leader that does not know the cluster's
// feature level yet logs no clock.
func (r *applier) validExpiry(e *logpb.Expiry) bool { return e == nil || r.clockMs != 0 }

// hasOwnExpiry reports whether a version expires by its deadline, and not with a lease.
func (r *applier) hasOwnExpiry(v *store.Version) bool {
	if v.Expiry == nil {
		return false
	}
	_, granted := r.fsm.leases.Get(v.Lease)
	return !granted
}

// expireKeys deletes the keys that are due. The outcome is Blocked if a prepared transaction accesses one of them.
func (r *applier) expireKeys(op *logpb.ExpireKeys, o *Outcome) error {
	o.Code = OK
	o.Revision = r.rev
	for _, key := range op.Keys {
		if !validKey(key) || r.fsm.slots == nil || !r.ownsSlot(slot.Of(key)) {
			continue
		}
		v, _, err := r.batch.GetMeta(key)
		if err != nil {
			return err
		}

		// Readings are rounded down, so the clock must have passed the deadline.
		due := r.hasOwnExpiry(&v) && v.Expiry.DeadlineMs < r.clockMs
		switch {
		case !due:
		case r.fsm.intents.conflicts(conflict.Key(key, true /* write */)):
			o.Code = Blocked
		default:
			if _, _, err := r.expireKey(r.rev, key); err != nil {
				return err
			}
			o.DeletedCount++
		}
	}
	return nil
}

// expireKey is like deleteKey, but watches and the history show that the key has expired.
func (r *applier) expireKey(rev uint64, key []byte) (prev store.Version, existed bool, err error) {
	r.noteExpiredQueueKey(key)
	prev, existed, err = r.batch.Expire(rev, key)
	r.detachKey(&prev)
	return prev, existed, err
}

// fillInValue gives a put the key's current value. It reports whether the put may proceed, and sets the outcome if not.
func (r *applier) fillInValue(op *logpb.Put, o *Outcome) (bool, error) {
	if r.keptValueBytes >= maxKeptValueBytes {
		o.Code = Blocked
		return false, nil
	}

	// The applier is the only reader of the decoded entry.
	found, err := r.batch.ViewValue(op.Key, func(value []byte) { op.Value = bytes.Clone(value) })
	if !found {
		o.Code = ConditionFailed
		return false, err
	}
	r.keptValueBytes += len(op.Value)
	return true, err
}
