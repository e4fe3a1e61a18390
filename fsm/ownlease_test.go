package fsm

import (
	"testing"

	"github.com/kvd-io/kvd/lock"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// TestLockWithOwnLease: if a lock was acquired with a TTL, its lease ends when the lock is released, even after a
// restart. It does not end with the forced release of an entry below feature level 10.
func TestLockWithOwnLease(t *testing.T) {
	m := newMachine(t)
	do := func(op *logpb.LockOp) Outcome {
		op.Name = []byte("l")
		return m.applyGroup(group(0, &logpb.Command{Op: &logpb.Command_Lock{Lock: op}}))[0]
	}
	acquire := func(try bool) Outcome {
		return do(&logpb.LockOp{Op: &logpb.LockOp_Acquire{Acquire: &logpb.LockAcquire{TtlMs: 1000, NoWait: try}}})
	}
	release := func(token uint64, force bool) Outcome {
		return do(&logpb.LockOp{Op: &logpb.LockOp_Release{Release: &logpb.LockRelease{Token: token, Force: force}}})
	}
	leases := func(want ...uint64) {
		t.Helper()
		if m.fsm.Leases().Len() != len(want) {
			t.Errorf("%+v, want %d", m.fsm.Leases().All(), want)
		}
		for _, id := range want {
			if info, ok := m.fsm.Leases().Get(id); !ok || info.TTLMs != 1000 {
				t.Errorf("lease %d is %+v, %t", id, info, ok)
			}
		}
	}

	first := acquire(false)
	second := acquire(false)
	third := acquire(false)
	if first.Code != OK || second.Code != TicketWaiting || third.Code != TicketWaiting {
		t.Fatalf("%+v, %+v, %+v", first, second, third)
	}
	if out := acquire(true); out.Code != ConditionFailed {
		t.Errorf("tried: %+v", out)
	}
	leases(first.Lease, second.Lease, third.Lease)

	m.checkpoint()
	m.reopen()
	if out := release(first.Revision, false); out.Code != OK {
		t.Errorf("released: %+v", out)
	}
	leases(second.Lease, third.Lease)

	if out := release(second.Revision, true); out.Code != OK || out.DeletedCount != 1 {
		t.Errorf("released by force: %+v", out)
	}
	leases(second.Lease, third.Lease)
	if held, _ := m.fsm.Locks().TicketStatus("l", third.Revision); !held {
		t.Error("the last one in the queue has not got the lock")
	}

	if out := release(third.Revision, false); out.Code != OK {
		t.Errorf("released: %+v", out)
	}
	leases(second.Lease)

	// If a lock was acquired twice with its own lease, the lease ends with the last release.
	fourth := acquire(false)
	reentered := do(&logpb.LockOp{Op: &logpb.LockOp_Acquire{Acquire: &logpb.LockAcquire{Lease: fourth.Lease, Reentrant: true}}})
	if reentered.Code != OK || reentered.Token != fourth.Revision {
		t.Errorf("had %+v, and again %+v", fourth, reentered)
	}
	for i, left := range [][]uint64{{second.Lease, fourth.Lease}, {second.Lease}} {
		if out := release(fourth.Revision, false); out.Code != OK {
			t.Errorf("released: %+v", out)
		}
		if held, _ := m.fsm.Locks().TicketStatus("l", fourth.Revision); held != (i == 0) {
			t.Errorf("after %d releases of two it is held: %t", i+1, held)
		}
		leases(left...)
	}
}

// TestForcedReleaseEndsOwnLeases: a forced release ends the leases that were granted with the evicted tickets. It spares the
// leases that were granted separately, and those that have another lock.
func TestForcedReleaseEndsOwnLeases(t *testing.T) {
	m := newMachine(t)
	acquire := func(name string, op *logpb.LockAcquire) Outcome {
		return m.applyGroup(group(0, lockCommand(name, &logpb.LockOp{Op: &logpb.LockOp_Acquire{Acquire: op}})))[0]
	}
	evict := func(token uint64) {
		release := &logpb.LockRelease{Token: token, Force: true, ForceEndsLeases: true}
		m.applyGroup(group(0, lockCommand("{l}", &logpb.LockOp{Op: &logpb.LockOp_Release{Release: release}})))
	}
	wantLive := func(what string, lease uint64, want bool) {
		t.Helper()
		if got := m.fsm.Leases().IsLive(lease); got != want {
			t.Errorf("the lease of %s is live: got %t, want %t", what, got, want)
		}
	}

	grant := &logpb.LeaseGrant{Slot: uint32(slot.Of([]byte("{l}"))), TtlMs: 1000}
	separate := m.applyGroup(group(0, leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_Grant{Grant: grant}})))[0].Lease
	acquire("{l}", &logpb.LockAcquire{Lease: separate, Shared: true})
	first := acquire("{l}", &logpb.LockAcquire{TtlMs: 1000, Shared: true})
	second := acquire("{l}", &logpb.LockAcquire{TtlMs: 1000, Shared: true})
	busy := acquire("{l}", &logpb.LockAcquire{TtlMs: 1000, Shared: true})
	acquire("{l}/other", &logpb.LockAcquire{Lease: busy.Lease})
	waiter := acquire("{l}", &logpb.LockAcquire{TtlMs: 1000})

	evict(0)
	wantLive("the first holder", first.Lease, false)
	wantLive("the second holder", second.Lease, false)
	wantLive("a holder that has brought it", separate, true)
	wantLive("a holder with another lock", busy.Lease, true)
	wantLive("the successor", waiter.Lease, true)

	evict(waiter.Token)
	wantLive("the successor, after its eviction by token", waiter.Lease, false)
}

// TestLockUpdatesAreBounded: updates cannot grow tickets beyond their memory limit, except in entries of earlier releases.
func TestLockUpdatesAreBounded(t *testing.T) {
	m := newMachine(t)
	do := func(op *logpb.LockOp) Outcome { return m.applyGroup(group(0, lockCommand("l", op)))[0] }
	value := make([]byte, 1<<20)
	wantUpdate := func(token uint64, bounded bool, want Code) {
		t.Helper()
		update := &logpb.LockUpdate{Token: token, Value: value, Bounded: bounded}
		if got := do(&logpb.LockOp{Op: &logpb.LockOp_Update{Update: update}}).Code; got != want {
			t.Fatalf("got %v, want %v", got, want)
		}
	}

	tokens := make([]uint64, lock.MaxTicketBytes/len(value))
	for i := range tokens {
		tokens[i] = do(&logpb.LockOp{Op: &logpb.LockOp_Acquire{Acquire: &logpb.LockAcquire{TtlMs: 1000}}}).Token
	}
	for _, token := range tokens[1:] {
		wantUpdate(token, true, OK)
	}

	wantUpdate(tokens[0], true, LimitReached)
	wantUpdate(tokens[0], false, OK)
	wantUpdate(tokens[0], true, OK) // it does not grow
}
