package fsm

import (
	"encoding/binary"
	"testing"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store"
)

// lockNames are in one slot, which is the owner slot of all granted leases.
var lockNames = []string{"{l}a", "{l}b"}

// ownerSlotShift is the position of the owner slot in the id of a lease.
const ownerSlotShift = 50

// leaseID returns the id of a lease that was granted, may be granted later, or belongs to another shard.
func (g *generator) leaseID() uint64 {
	if g.rng.IntN(8) == 0 {
		return 1<<ownerSlotShift | uint64(g.rng.IntN(2))
	}
	return uint64(slot.Of([]byte(lockNames[0])))<<ownerSlotShift | 1 + g.rng.Uint64N(g.leaseCount+1)
}

// lease returns a random command on leases, from a leader or a client.
func (g *generator) lease() *logpb.Command {
	id, slotID := g.leaseID(), uint32(slot.Of([]byte(g.key())))
	switch g.rng.IntN(8) {
	case 0:
		g.tokens = append(g.tokens, g.commandRevision) // a delay may begin there
		end := &logpb.LeaseEnd{Leases: []uint64{id}}
		if g.rng.IntN(2) == 0 {
			end.Leases, end.Term = append(end.Leases, g.leaseID()), g.term-g.rng.Uint64N(2)
		}
		return leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_End{End: end}})

	case 1:
		return leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_RegisterSlot{RegisterSlot: &logpb.LeaseRegisterSlot{Lease: id, Slot: slotID}}})

	case 2:
		return leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_Attach{Attach: &logpb.LeaseAttach{Lease: id, Slot: slotID, Term: g.term, Owner: id % 3}}})

	case 3, 4:
		drop := &logpb.LeaseDrop{Limit: uint32(g.rng.IntN(3))}
		for range 1 + g.rng.IntN(100) {
			drop.Slots = append(drop.Slots, &logpb.LeaseSlot{Lease: id, Slot: uint32(slot.Of([]byte(g.key())))})
		}
		return leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_Drop{Drop: drop}})

	case 5:
		return leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_Forget{Forget: &logpb.LeaseForget{Leases: []uint64{id}}}})

	default:
		g.leaseCount++
		return leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_Grant{Grant: &logpb.LeaseGrant{
			Slot:  uint32(slot.Of([]byte(lockNames[0]))),
			TtlMs: 1000 + g.rng.Uint64N(9),
			Owner: g.leaseCount % 3,
		}}})
	}
}

// recentToken returns the revision of a recent command, which is a token if the command was a lock request.
func (g *generator) recentToken() uint64 {
	if len(g.tokens) == 0 {
		return 1
	}
	return g.tokens[max(len(g.tokens)-1-g.rng.IntN(8), 0)]
}

// lock returns a random command on a lock.
func (g *generator) lock() *logpb.Command {
	op := new(logpb.LockOp)
	switch g.rng.IntN(8) {
	case 0, 1:
		op.Op = &logpb.LockOp_Release{Release: &logpb.LockRelease{
			Token:           g.recentToken(),
			Force:           g.rng.IntN(4) == 0,
			AllIfWaiting:    g.rng.IntN(4) == 0,
			KeepIfGranted:   g.rng.IntN(8) == 0,
			ForceEndsLeases: g.rng.IntN(4) != 0,
		}}
	case 2:
		op.Op = &logpb.LockOp_Update{Update: &logpb.LockUpdate{Token: g.recentToken(), Value: []byte("new")}}
	case 3:
		op.Op = &logpb.LockOp_EndDelay{EndDelay: &logpb.LockEndDelay{Since: g.recentToken()}}
	default:
		g.tokens = append(g.tokens, g.commandRevision)
		acquire := &logpb.LockAcquire{
			Lease:     g.leaseID(),
			Owner:     []byte("owner"),
			Shared:    g.rng.IntN(2) == 0,
			Limit:     uint32(g.rng.IntN(3)),
			NoWait:    g.rng.IntN(8) == 0,
			Reentrant: g.rng.IntN(4) == 0,
			Value:     []byte("old"),
			DelayMs:   uint64(g.rng.IntN(2)),
		}
		if g.rng.IntN(4) == 0 { // the lock gets its own lease
			g.leaseCount++
			acquire.Lease = 0
			acquire.TtlMs = 1000
			acquire.LeaseOwner = g.leaseCount % 3
		}
		op.Op = &logpb.LockOp_Acquire{Acquire: acquire}
	}
	return lockCommand(lockNames[g.rng.IntN(len(lockNames))], op)
}

// fences returns a fence in some cases.
func (g *generator) fences() []*logpb.Fence {
	if g.rng.IntN(4) > 0 {
		return nil
	}
	return []*logpb.Fence{{Name: []byte(lockNames[g.rng.IntN(len(lockNames))]), Token: g.recentToken()}}
}

// maybeAddLease sometimes adds a lease to a put.
func (g *generator) maybeAddLease(c *logpb.Command) *logpb.Command {
	if g.rng.IntN(6) == 0 {
		c.GetPut().Lease = g.leaseID()
	}
	return c
}

// checkAttachedKeys checks that exactly those keys are attached to a lease whose versions have one.
func (r *replica) checkAttachedKeys(t *testing.T) {
	t.Helper()
	page, err := r.store.Range(ctx, store.RangeOptions{Slots: slot.FullSet()})
	if err != nil || page.More {
		t.Fatal(page.More, err)
	}

	leased := make(map[string]uint64)
	left := new(slot.Set) // slots that have left, whose keys remain for some time
	for _, f := range r.fsm.UnownedSlots() {
		left.Union((*slot.Set)(f.Slots))
	}
	for _, v := range page.Versions {
		if v.Lease != 0 && !left.Has(slot.Of(v.Key)) {
			leased[string(v.Key)] = v.Lease
		}
	}

	const attachment = 8 + 2 // length of a lease and a slot, after which the name has a key
	err = r.store.Records(store.AttachedKeys).Each(func(name string, _ []byte) error {
		if len(name) == attachment {
			return nil
		}
		lease, key := binary.BigEndian.Uint64([]byte(name)), name[attachment:]
		if leased[key] != lease {
			t.Errorf("%q is attached to lease %d, and says %d", key, lease, leased[key])
		}
		delete(leased, key)
		return nil
	})
	if err != nil || len(leased) > 0 {
		t.Errorf("%v say that they have leases, and are not attached: %v", leased, err)
	}
}
