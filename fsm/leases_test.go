package fsm

import (
	"slices"
	"testing"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
)

func grantLeaseCommand(name string) *logpb.Command {
	return leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_Grant{Grant: &logpb.LeaseGrant{Slot: slotOf(name), TtlMs: 1000}}})
}

// endLeasesCommand ends expired leases, as proposed by the leader of a term. With term 0, a client revokes a lease.
func endLeasesCommand(term uint64, leases ...uint64) *logpb.Command {
	if term == 0 {
		return leaseCommand(LeaseRevoke{leases[0]}.Op())
	}
	return leaseCommand(LeaseExpire{Leases: leases, Term: term}.Op())
}

func recordSlotCommand(lease uint64, key string) *logpb.Command {
	return leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_RegisterSlot{RegisterSlot: &logpb.LeaseRegisterSlot{Lease: lease, Slot: slotOf(key)}}})
}

func addAttachmentCommand(lease uint64, key string, term uint64) *logpb.Command {
	return leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_Attach{Attach: &logpb.LeaseAttach{Lease: lease, Slot: slotOf(key), Term: term}}})
}

func dropLeaseCommand(limit uint32, lease uint64, keys ...string) *logpb.Command {
	op := &logpb.LeaseDrop{Limit: limit}
	for _, key := range keys {
		op.Slots = append(op.Slots, &logpb.LeaseSlot{Lease: lease, Slot: slotOf(key)})
	}
	return leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_Drop{Drop: op}})
}

func forgetLeaseCommand(lease uint64) *logpb.Command {
	return leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_Forget{Forget: &logpb.LeaseForget{Leases: []uint64{lease}}}})
}

func slotOf(key string) uint32 { return uint32(slot.Of([]byte(key))) }

func leasedPut(key string, lease uint64) *logpb.Command {
	c := put(key, "leased")
	c.GetPut().Lease = lease
	return c
}

func acquireLockCommand(name string, lease uint64) *logpb.Command {
	return lockCommand(name, &logpb.LockOp{Op: &logpb.LockOp_Acquire{Acquire: &logpb.LockAcquire{Lease: lease}}})
}

func releaseLockCommand(name string, token uint64, force bool) *logpb.Command {
	return lockCommand(name, &logpb.LockOp{Op: &logpb.LockOp_Release{Release: &logpb.LockRelease{Token: token, Force: force}}})
}

// withFence adds a fence to a transaction.
func withFence(name string, token uint64, c *logpb.Command) *logpb.Command {
	c.GetTxn().Fences = append(c.GetTxn().Fences, &logpb.Fence{Name: []byte(name), Token: token})
	return c
}

// TestLeaseEndDeletesKeys: keys exist as long as their lease, and are deleted in steps after its end.
func TestLeaseEndDeletesKeys(t *testing.T) {
	m := newMachine(t)
	lease := m.applyCommand(grantLeaseCommand("home")).Lease
	keys := []string{"{x}1", "{x}2", "{x}3", "y"}
	for _, key := range keys {
		wantCode(t, m.applyCommand(leasedPut(key, lease)), OK)
	}
	wantCode(t, m.applyCommand(txn(nil, writesOf(leasedPut("z", lease), put("kept", "1")), nil)), OK)
	m.applyCommand(put("{x}2", "without")) // detaches the key
	m.applyCommand(del("z"))

	m.checkpoint()
	m.reopen()
	if keys, _ := m.fsm.Leases().Keys(lease, nil /* after */, 10); len(keys) != 3 {
		t.Fatalf("%q are attached, want three", keys)
	}

	wantCode(t, m.applyCommand(endLeasesCommand(m.term+1, lease)), AttemptEnded) // another leader restarts the TTL
	wantCode(t, m.applyCommand(endLeasesCommand(m.term, lease)), OK)
	wantCode(t, m.applyCommand(endLeasesCommand(0, lease)), LeaseNotFound)
	for _, c := range []*logpb.Command{
		leasedPut("{x}1", lease), leasedPut("w", lease), recordSlotCommand(lease, "w"), acquireLockCommand("home", lease),
		txn(nil, writesOf(put("none", ""), leasedPut("w", lease)), nil),
	} {
		wantCode(t, m.applyCommand(c), LeaseNotFound)
	}

	if out := m.applyCommand(dropLeaseCommand(1, lease, keys...)); out.DeletedCount != 1 || !out.More {
		t.Errorf("dropped %+v, want one of more", out)
	}
	if out := m.applyCommand(dropLeaseCommand(0, lease, append(keys, "z")...)); out.DeletedCount != 2 || out.More {
		t.Errorf("dropped %+v, want two, and that is all", out)
	}
	for _, key := range []string{"{x}1", "{x}3", "y", "none"} {
		m.wantValue(key, "")
	}
	m.wantValue("{x}2", "without")

	m.applyCommand(forgetLeaseCommand(lease))
	if m.fsm.Leases().Len() != 0 || m.fsm.Leases().HasAttachment(lease, slot.Of([]byte("y"))) {
		t.Error("something is left of the lease")
	}
	if next := m.applyCommand(grantLeaseCommand("home")).Lease; next <= lease {
		t.Errorf("lease %d after %d", next, lease)
	}
}

// TestAttachKeyToLeaseOfOtherShard: a key can be attached to a lease of another shard only if its slot has an
// attachment. The attachment can be created only in the term in which the other shard has recorded the slot.
func TestAttachKeyToLeaseOfOtherShard(t *testing.T) {
	m := newMachineWithoutSlots(t)
	owned := slot.FullSet()
	owned.Remove(slot.Of([]byte("home")))
	m.apply(m.entry(group(0, initSlotsCommand(owned))))
	lease := uint64(slotOf("home"))<<ownerSlotShift | 1

	wantCode(t, m.applyCommand(grantLeaseCommand("home")), WrongShard)
	wantCode(t, m.applyCommand(endLeasesCommand(0, lease)), WrongShard)
	wantCode(t, m.applyCommand(leasedPut("k", lease)), LeaseNotFound)
	wantCode(t, m.applyCommand(addAttachmentCommand(lease, "k", m.term-1)), LeaseNotFound)
	wantCode(t, m.applyCommand(leasedPut("k", lease)), LeaseNotFound)
	wantCode(t, m.applyCommand(addAttachmentCommand(lease, "home", m.term)), WrongShard)

	wantCode(t, m.applyCommand(addAttachmentCommand(lease, "k", m.term)), OK)
	wantCode(t, m.applyCommand(leasedPut("k", lease)), OK)
	wantCode(t, m.applyCommand(leasedPut("elsewhere", lease)), LeaseNotFound)

	// A prepared transaction can still attach its keys, so the attachment remains until then.
	wantCode(t, m.applyCommand(prepareCommand(newTxnID(1, 1), 0, txn(nil, writesOf(leasedPut("{k}2", lease)), nil))), OK)
	if out := m.applyCommand(dropLeaseCommand(0, lease, "k")); out.DeletedCount != 0 || !out.More {
		t.Errorf("dropped %+v under a prepared transaction", out)
	}
	wantCode(t, m.commit(newTxnID(1, 1)), OK)
	m.wantValue("{k}2", "leased")

	// Once the keys of a lease are being deleted, no more can be attached. Otherwise the deletion might never end.
	if out := m.applyCommand(dropLeaseCommand(1, lease, "k")); out.DeletedCount != 1 || !out.More {
		t.Errorf("dropped %+v, want one of both", out)
	}
	m.checkpoint()
	m.reopen()
	wantCode(t, m.applyCommand(leasedPut("k", lease)), LeaseNotFound)
	wantCode(t, m.applyCommand(txn(nil, writesOf(leasedPut("{k}3", lease)), nil)), LeaseNotFound)

	if out := m.applyCommand(dropLeaseCommand(0, lease, "k")); out.DeletedCount != 1 || out.More {
		t.Errorf("dropped %+v, want the other", out)
	}
	wantCode(t, m.applyCommand(leasedPut("k", lease)), LeaseNotFound)
}

// TestFence: a transaction is executed only while the lock is held. While it is prepared, the lock cannot be released in
// any way, but other leases can end.
func TestFence(t *testing.T) {
	m := newMachine(t)
	lease := m.applyCommand(grantLeaseCommand("l")).Lease
	other := m.applyCommand(grantLeaseCommand("l")).Lease
	bystander := m.applyCommand(grantLeaseCommand("x")).Lease
	held, waits := m.applyCommand(acquireLockCommand("l", lease)), m.applyCommand(acquireLockCommand("l", other))
	wantCode(t, held, OK)
	wantCode(t, waits, TicketWaiting)

	write := func(token uint64) *logpb.Command {
		return withFence("l", token, txn(nil, writesOf(put("k", "1")), nil))
	}
	wantCode(t, m.applyCommand(write(held.Token)), OK)
	wantCode(t, m.applyCommand(write(waits.Token)), LockNotHeld)
	wantCode(t, m.applyCommand(write(held.Token-1)), Fenced)
	wantCode(t, m.applyCommand(prepareCommand(newTxnID(1, 1), 0, write(waits.Token))), LockNotHeld)
	wantCode(t, m.applyCommand(prepareCommand(newTxnID(1, 2), 0, write(held.Token-1))), Fenced)

	wantCode(t, m.applyCommand(prepareCommand(newTxnID(1, 3), 0, write(held.Token))), OK)
	for _, c := range []*logpb.Command{
		releaseLockCommand("l", held.Token, false), releaseLockCommand("l", 0, true), endLeasesCommand(0, lease),
		endLeasesCommand(m.term, bystander, lease),
	} {
		wantCode(t, m.applyCommand(c), Blocked)
	}
	if m.fsm.Leases().IsLive(bystander) || !m.fsm.Leases().IsLive(lease) {
		t.Error("the end of one lease has kept another alive, or the other way round")
	}

	wantCode(t, m.commit(newTxnID(1, 3)), OK)
	wantCode(t, m.applyCommand(endLeasesCommand(m.term, lease)), OK)
	for _, c := range []*logpb.Command{write(held.Token), prepareCommand(newTxnID(1, 4), 0, write(held.Token)), withFence("l", waits.Token, write(held.Token))} {
		wantCode(t, m.applyCommand(c), Fenced)
	}
	wantCode(t, m.applyCommand(write(waits.Token)), OK)
	wantCode(t, m.applyCommand(releaseLockCommand("l", held.Token, false)), LockNotHeld)
}

// TestTokensRise: a later request for a lock has a higher token, even after restarts and after all leases have ended. A
// retry returns the token of the first request.
func TestTokensRise(t *testing.T) {
	m := newMachine(t)
	lease := m.applyCommand(grantLeaseCommand("l")).Lease
	var tokens []uint64
	for range 5 {
		out := m.applyCommand(acquireLockCommand("l", lease))
		tokens = append(tokens, out.Token)
		m.applyCommand(releaseLockCommand("l", out.Token, false))
		m.checkpoint()
		m.reopen()
	}
	if !slices.IsSorted(tokens) || len(slices.Compact(tokens)) != 5 {
		t.Errorf("tokens are %d", tokens)
	}

	for range 2 {
		first := m.applyGroup(attemptGroup(7, m.nextRevision, m.nextRevision, acquireLockCommand("l", lease)))[0]
		retry := m.applyGroup(attemptGroup(7, m.nextRevision-1, m.nextRevision, acquireLockCommand("l", lease)))[0]
		if !retry.Repeated || retry.Token != first.Token || retry.Code != first.Code {
			t.Errorf("at first %+v, then %+v", first, retry)
		}
	}
	if n := m.fsm.Locks().Len(); n != 2 {
		t.Errorf("%d tickets, want 2", n)
	}
}

// TestPrepareBlockedByEarlierAttempt: an attempt conflicts with an earlier one of the same transaction, which may still be
// executed. The outcome must not be that its lease has ended, because the client would conclude that nothing will be
// written.
func TestPrepareBlockedByEarlierAttempt(t *testing.T) {
	m := newMachine(t)
	lease := m.applyCommand(grantLeaseCommand("home")).Lease
	part := func() *logpb.Command { return txn(nil, writesOf(leasedPut("k", lease)), nil) }
	wantCode(t, m.applyCommand(prepareCommand(newTxnID(1, 1), 0, part())), OK)
	wantCode(t, m.applyCommand(endLeasesCommand(m.term, lease)), OK)
	wantCode(t, m.applyCommand(prepareCommand(newTxnID(1, 2), 0, part())), Blocked)
	wantCode(t, m.commit(newTxnID(1, 1)), OK)
	wantCode(t, m.applyCommand(prepareCommand(newTxnID(1, 2), 0, part())), LeaseNotFound)
}

// TestRevokeSeveral: a LeaseEnd without a term ends all of its leases. Clients revoke one at a time, but a replica with an
// older version would end all of them, and the results must be equal.
func TestRevokeSeveral(t *testing.T) {
	m := newMachine(t)
	first, second := m.applyCommand(grantLeaseCommand("l")).Lease, m.applyCommand(grantLeaseCommand("l")).Lease
	end := &logpb.LeaseEnd{Leases: []uint64{first, second}}
	wantCode(t, m.applyCommand(leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_End{End: end}})), OK)
	for _, lease := range end.Leases {
		if m.fsm.Leases().IsLive(lease) {
			t.Errorf("lease %d lives", lease)
		}
	}
}
