package fsm

import (
	"slices"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// leases are granted, get keys, and end, in the same steps as with the lessors of the shards. Locks are acquired and
// released.
type leases struct {
	granted     []*grantedLease
	pendingPuts []*pendingPut
	queues      map[string][]uint64 // tokens by lock
}

type grantedLease struct {
	id            uint64
	ownerKey      string // a key in its owner slot
	ended         bool
	detachedSlots map[uint32]bool // slots without an attachment
	removed       bool
}

// pendingPut is a put with a lease. It follows the steps of leases.Lessor.Attach.
type pendingPut struct {
	lease  *grantedLease
	key    string
	shard  int
	layout uint64 // layout of the shard when the put began
	stage  int    // 0: record the slot in the lease, 1: create the attachment, 2: put the key
}

func newLeases(*world) leases { return leases{queues: make(map[string][]uint64)} }

func (l *leases) step(w *world) {
	key := w.keys[w.rng.IntN(len(w.keys))]
	shard := w.owner(key)
	switch n := w.rng.IntN(30); {
	case shard < 0: // the slot is being handed over
	case n < 2:
		if o := w.advanceShard(shard).applyCommand(grantLeaseCommand(key)); o.Code == OK {
			if slices.ContainsFunc(l.granted, func(g *grantedLease) bool { return g.id == o.Lease }) {
				w.t.Errorf("lease %d is granted twice", o.Lease)
			}
			l.granted = append(l.granted, &grantedLease{id: o.Lease, ownerKey: key, detachedSlots: make(map[uint32]bool)})
		}

	case n < 8 && len(l.granted) > 0:
		a := &pendingPut{lease: l.granted[w.rng.IntN(len(l.granted))], key: key, shard: shard, layout: w.shards[shard].store.LayoutRevision()}
		if w.owner(a.lease.ownerKey) == shard {
			a.stage = 2 // if the lease belongs to the same shard, the put creates the attachment
		}
		l.pendingPuts = append(l.pendingPuts, a)

	case n < 23 && len(l.pendingPuts) > 0:
		i := w.rng.IntN(len(l.pendingPuts))
		if a := l.pendingPuts[i]; l.stepPut(w, a) {
			l.pendingPuts = slices.DeleteFunc(l.pendingPuts, func(other *pendingPut) bool { return other == a })
		}

	case n < 25 && len(l.granted) > 0:
		l.expire(w, l.granted[w.rng.IntN(len(l.granted))])

	case n < 28:
		o := w.advanceShard(shard).applyCommand(lockCommand(key, &logpb.LockOp{Op: &logpb.LockOp_Acquire{Acquire: &logpb.LockAcquire{TtlMs: 5000}}}))
		if o.Code == OK || o.Code == TicketWaiting {
			l.queues[key] = append(l.queues[key], o.Token)
		}

	case len(l.queues[key]) > 0:
		l.release(w, key)
	}
}

// stepPut does the next step of a put with a lease. It returns true after the last one.
func (l *leases) stepPut(w *world, a *pendingPut) (done bool) {
	m := w.advanceShard(a.shard)
	switch a.stage {
	case 0:
		switch o := w.advanceShard(w.randomShard()).applyCommand(recordSlotCommand(a.lease.id, a.key)); o.Code {
		case OK:
			a.stage = 1
		case LeaseNotFound:
			a.stage = 2
		}

	case 1:
		c := addAttachmentCommand(a.lease.id, a.key, m.term)
		c.GetLease().GetAttach().Layout = a.layout
		a.stage = 2
		return m.applyCommand(c).Code != OK

	default:
		o := m.applyCommand(leasedPut(a.key, a.lease.id))
		switch {
		case o.Code == OK:
			w.recordWrite(a.key, keyChange{rev: o.Revision, value: "leased", lease: a.lease.id})
		case o.Code == LeaseNotFound && !a.lease.ended && m.store.LayoutRevision() == a.layout:
			w.t.Errorf("round %d: lease %d lives, and no key can be attached to it", w.round, a.lease.id)
		}
		return true
	}
	return false
}

// expire does the next step of ending a lease.
func (l *leases) expire(w *world, g *grantedLease) {
	home := w.owner(g.ownerKey)
	if home < 0 || g.removed {
		return
	}

	leases := w.shards[home].fsm.Leases()
	if !g.ended {
		if !leases.IsLive(g.id) {
			w.t.Errorf("round %d: lease %d is lost", w.round, g.id)
		}
		g.ended = w.advanceShard(home).applyCommand(endLeasesCommand(0, g.id)).Code == OK
	}

	info, left := leases.Get(g.id)
	for _, s := range info.Slots {
		if g.detachedSlots[s] {
			continue
		}
		key := w.keys[slices.IndexFunc(w.keys, func(key string) bool { return slotOf(key) == s })]
		if shard := w.owner(key); shard >= 0 {
			g.detachedSlots[s] = l.drop(w, g, key, shard)
		}
		return
	}

	if left {
		w.advanceShard(home).applyCommand(forgetLeaseCommand(g.id))
	}
	g.removed = true
}

// drop deletes the keys of an ended lease in one slot. It returns true when none are left.
func (l *leases) drop(w *world, g *grantedLease, key string, shard int) bool {
	l.pendingPuts = slices.DeleteFunc(l.pendingPuts, func(a *pendingPut) bool {
		return a.lease == g && a.key == key && a.shard == shard && a.stage < 2
	})
	m, s := w.advanceShard(shard), slot.Of([]byte(key))
	o := m.applyCommand(dropLeaseCommand(0, g.id, key))
	if o.DeletedCount > 0 {
		w.recordWrite(key, keyChange{rev: o.Revision, deleted: true})
	}
	return !m.fsm.Leases().HasAttachment(g.id, s)
}

// release releases the first ticket of a lock, or another one.
func (l *leases) release(w *world, name string) {
	queue := l.queues[name]
	i := w.rng.IntN(len(queue))
	if o := w.advanceShard(w.owner(name)).applyCommand(releaseLockCommand(name, queue[i], false)); o.Code != OK {
		w.t.Errorf("round %d: ticket %d of lock %s is lost: %v", w.round, queue[i], name, o.Code)
	}
	l.queues[name] = slices.Delete(queue, i, i+1)
}

// end ends all leases and releases all locks.
func (l *leases) end(w *world) {
	for _, name := range w.keys {
		for i, m := range w.shards {
			var have []uint64
			for n, t := range m.fsm.Locks().Get(name, 0 /* after */, 1000).Tickets {
				have = append(have, t.Token)
				if t.Granted != (n == 0) {
					w.t.Errorf("round %d: ticket %d of lock %s: granted is %v", w.round, n, name, t.Granted)
				}
			}
			if owns := w.owner(name) == i; (owns && !slices.Equal(have, l.queues[name])) || (!owns && len(have) > 0) {
				w.t.Errorf("round %d: shard %d has tickets %v of lock %s, want %v", w.round, i, have, name, l.queues[name])
			}
		}
		for len(l.queues[name]) > 0 && !w.t.Failed() {
			l.release(w, name)
		}
	}

	for _, g := range l.granted {
		for !g.removed && !w.t.Failed() {
			l.expire(w, g)
		}
	}

	for key, events := range w.eventsByKey {
		if last := events[len(events)-1]; last.lease != 0 {
			w.t.Errorf("round %d: %s outlives lease %d", w.round, key, last.lease)
		}
	}
	for i, m := range w.shards {
		if n := m.fsm.Leases().Len(); n > 0 {
			w.t.Errorf("round %d: %d leases are left on shard %d", w.round, n, i)
		}
	}
}
