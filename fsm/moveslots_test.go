package fsm

import (
	"errors"
	"testing"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store"
)

// halfOfSlots returns every second slot.
func halfOfSlots() *slot.Set {
	set := new(slot.Set)
	for s := uint16(0); s < slot.Count; s += 2 {
		set.Add(s)
	}
	return set
}

// newMove returns an owner of all slots, an owner of none, and a mover that moves half of the slots from the first to the
// second.
func newMove(t *testing.T) (from, to *machine, v *mover) {
	from, to = newMachineWithSlots(t, slot.FullSet()), newMachineWithSlots(t, new(slot.Set))
	return from, to, &mover{from: from, to: to, moveID: 7, slots: halfOfSlots(), pieceLimit: 3}
}

// keysInSlots returns the first n keys in some slots.
func keysInSlots(slots *slot.Set, n int) (keys []string) {
	for i := 0; len(keys) < n; i++ {
		if slots.Has(slot.Of([]byte(numberedKey(i)))) {
			keys = append(keys, numberedKey(i))
		}
	}
	return keys
}

func otherSlots(slots *slot.Set) *slot.Set {
	set := slot.FullSet()
	set.Subtract(slots)
	return set
}

// After a move, the new owner has all data in the slots: keys with their revisions and history, leases, locks and dedupe
// records. The old owner rejects commands for these slots, and keeps everything else.
func TestMoveSlots(t *testing.T) {
	from, to, v := newMove(t)
	gone, stays := keysInSlots(v.slots, 20), keysInSlots(otherSlots(v.slots), 5)
	for _, key := range append(stays, gone...) {
		from.applyCommand(put(key, "1"))
	}
	compactAll(from)
	v.copyPiece()
	v.copyPiece()

	from.applyCommand(put(gone[0], "2"))
	from.applyCommand(del(gone[1]))
	from.applyCommand(del(gone[2]))
	from.applyCommand(put(gone[2], "again"))
	from.applyGroup(attemptGroup(5, 1, from.nextRevision, put(gone[3], "once")))
	lease := from.applyCommand(grantLeaseCommand(gone[4])).Lease
	wantCode(t, from.applyCommand(leasedPut(gone[5], lease)), OK)
	wantCode(t, from.applyCommand(leasedPut("{"+stays[0]+"}", lease)), OK)
	token := from.applyCommand(acquireLockCommand(gone[4], lease)).Token

	want := make(map[string][]store.KeyVersion)
	for _, key := range gone {
		want[key], _, _ = from.store.History(t.Context(), []byte(key), 0, 9, 1<<20)
	}
	v.moveSlots(1)

	for _, key := range gone {
		have, _, err := to.store.History(t.Context(), []byte(key), 0, 9, 1<<20)
		if err != nil || len(have) != len(want[key]) {
			t.Fatalf("%s has versions %+v, want %+v: %v", key, have, want[key], err)
		}
		for i := range have {
			if string(have[i].Value) != string(want[key][i].Value) || have[i].ModRevision != want[key][i].ModRevision ||
				have[i].CreateRevision != want[key][i].CreateRevision || have[i].Version.Version != want[key][i].Version.Version || have[i].Lease != want[key][i].Lease {
				t.Errorf("%s has version %+v, want %+v", key, have[i], want[key][i])
			}
		}
		wantCode(t, from.applyCommand(put(key, "3")), WrongShard)
	}
	for _, key := range stays {
		wantCode(t, to.applyCommand(put(key, "3")), WrongShard)
		from.wantValue(key, "1")
	}

	if o := to.applyGroup(attemptGroup(5, 1, from.nextRevision, put(gone[3], "once")))[0]; !o.Repeated {
		t.Errorf("a retry at the new owner is executed: %+v", o)
	}
	if from.fsm.Leases().IsLive(lease) || !to.fsm.Leases().IsLive(lease) {
		t.Error("the lease has not moved")
	}
	if held, _ := to.fsm.Locks().TicketStatus(gone[4], token); !held || from.fsm.Locks().Len() != 0 {
		t.Error("the lock has not moved")
	}
	if next := to.applyCommand(grantLeaseCommand(gone[4])).Lease; next == lease {
		t.Errorf("the new owner gives number %d of a lease again", next)
	}

	a, b := from.store.State(), to.store.State()
	if *a.Slots != *otherSlots(v.slots) || *b.Slots != *v.slots || a.LayoutRevision == 0 || b.LayoutRevision <= a.LayoutRevision {
		t.Errorf("%d slots with layout %d, and %d with %d", a.Slots.Len(), a.LayoutRevision, b.Slots.Len(), b.LayoutRevision)
	}

	for _, m := range []*machine{from, to} {
		before, foreign := m.digest(), len(m.fsm.UnownedSlots())
		m.checkpoint()
		m.reopen()
		if after := m.digest(); after != before || len(m.fsm.UnownedSlots()) != foreign {
			t.Errorf("after a restart: %+v, want %+v", after, before)
		}
	}
}

// The slots of a move can be taken in several steps. The others remain with the old owner meanwhile, and are still being
// copied.
func TestMoveInParts(t *testing.T) {
	from, to, v := newMove(t)
	moving := v.slots
	first := new(slot.Set)
	second := new(slot.Set)
	for s := range moving.All() {
		if s < slot.Count/2 {
			first.Add(s)
		} else {
			second.Add(s)
		}
	}

	comes, waits := keysInSlots(first, 1)[0], keysInSlots(second, 1)[0]
	leases := make(map[string]uint64)
	for _, key := range []string{comes, waits} {
		leases[key] = from.applyCommand(grantLeaseCommand(key)).Lease
		wantCode(t, from.applyCommand(leasedPut(key, leases[key])), OK)
	}

	v.copyPieces()
	v.slots = first
	id := newTxnID(1, 1)
	wantCode(t, v.giveUpSlots(id), OK)
	wantCode(t, from.applyCommand(put(waits, "2")), OK)
	v.slots = moving
	v.copyPieces()
	v.slots = first
	v.copyRest()

	o := v.takeSlots(id)
	wantCode(t, o, OK)
	from.nextRevision = max(from.nextRevision, o.Revision+1)
	wantCode(t, from.applyCommand(commitCommand(id, o.Revision)), OK)
	if owned := to.store.State().Slots; *owned != *first || !to.fsm.Leases().IsLive(leases[comes]) || to.fsm.Leases().IsLive(leases[waits]) {
		t.Errorf("%d slots have come, want %d with their leases", owned.Len(), first.Len())
	}
	wantCode(t, to.applyCommand(put(waits, "3")), WrongShard)
	wantCode(t, from.applyCommand(put(waits, "3")), OK)

	v.slots = second
	v.moveSlots(2)
	if owned := to.store.State().Slots; *owned != *moving || !to.fsm.Leases().IsLive(leases[waits]) || len(to.fsm.UnownedSlots()) > 0 {
		t.Errorf("%d slots have come, want %d: %v", owned.Len(), moving.Len(), to.fsm.UnownedSlots())
	}
	to.wantValue(waits, "3")
}

// If an attempt is aborted, the old owner gets its slots back unchanged, with a new layout.
func TestMoveAborted(t *testing.T) {
	from, to, v := newMove(t)
	key := keysInSlots(v.slots, 1)[0]
	lease := from.applyCommand(grantLeaseCommand(key)).Lease
	from.applyCommand(leasedPut(key, lease))

	v.copyPieces()
	wantCode(t, v.giveUpSlots(newTxnID(1, 1)), OK)
	given := from.store.LayoutRevision()
	if !from.fsm.HasSlots(v.slots) {
		t.Error("the last changes cannot be copied")
	}
	wantCode(t, from.applyCommand(put(key, "2")), WrongShard)
	wantCode(t, from.applyCommand(settleCommand(4, 1, from.nextRevision, key)), WrongShard)

	from.checkpoint()
	from.reopen()
	wantCode(t, from.applyCommand(abortCommand(newTxnID(1, 1), 0)), OK)
	wantCode(t, from.applyCommand(put(key, "2")), OK)
	if given == 0 || from.store.LayoutRevision() <= given || !from.fsm.Leases().IsLive(lease) {
		t.Errorf("layout %d follows %d", from.store.LayoutRevision(), given)
	}
	wantCode(t, v.giveUpSlots(newTxnID(1, 1)), AttemptEnded) // late

	v.moveSlots(2)
	if from.fsm.HasSlots(v.slots) || !from.fsm.HasSlots(otherSlots(v.slots)) || !to.fsm.HasSlots(v.slots) {
		t.Error("slots that have moved are copied from their old owner")
	}
	to.wantValue(key, "2")
}

// A shard gives up slots only if it owns all of them and no transaction is prepared.
func TestGiveUpSlotsRejected(t *testing.T) {
	from, _, v := newMove(t)
	wantCode(t, from.applyCommand(prepareCommand(newTxnID(1, 1), 0, txn(nil, writesOf(put("a", "1")), nil))), OK)
	wantCode(t, v.giveUpSlots(newTxnID(1, 2)), Blocked)
	wantCode(t, from.applyCommand(abortCommand(newTxnID(1, 1), 0)), OK)
	wantCode(t, v.giveUpSlots(newTxnID(1, 3)), OK)
	if o := v.giveUpSlots(newTxnID(1, 3)); o.Code != OK || !o.Repeated {
		t.Errorf("again: %+v", o)
	}
	wantCode(t, v.giveUpSlots(newTxnID(1, 4)), Blocked)
	if rev, more := from.fsm.Intents().CompleteRevision(from.store.Revision()); rev != from.store.Revision() || more != nil {
		t.Error("slots that were given up keep readers waiting")
	}
	other := keysInSlots(otherSlots(v.slots), 1)[0]
	wantCode(t, from.applyCommand(prepareCommand(newTxnID(1, 5), 0, txn(nil, writesOf(put(other, "1")), nil))), OK)
	from.nextRevision++
	wantCode(t, from.applyCommand(commitCommand(newTxnID(1, 3), from.nextRevision-1)), OK)
	wantCode(t, from.applyCommand(abortCommand(newTxnID(1, 5), 0)), OK)
	wantCode(t, v.giveUpSlots(newTxnID(1, 6)), WrongShard)
}

// A shard becomes the owner of slots only if it has all their data and no range is prepared.
func TestTakeSlotsRejected(t *testing.T) {
	from, to, v := newMove(t)
	from.applyCommand(put(keysInSlots(v.slots, 1)[0], "1"))
	id := newTxnID(1, 1)
	wantCode(t, v.takeSlots(id), AttemptEnded)
	v.copyPiece()
	wantCode(t, v.takeSlots(id), AttemptEnded) // the shard does not have all keys yet

	v.copyPieces()
	wantCode(t, v.giveUpSlots(id), OK)
	v.copyRest()
	wantCode(t, to.applyCommand(prepareCommand(newTxnID(1, 2), 0, txn(compareList(ifUnchanged("a", "b", 1)), nil, nil))), OK)
	wantCode(t, v.takeSlots(id), Blocked)
	wantCode(t, to.applyCommand(abortCommand(newTxnID(1, 2), 0)), OK)

	stale := &logpb.Txn{Decide: &logpb.Decide{Id: id}, Take: &logpb.TakeSlots{Move: v.moveID, Pieces: 1}}
	wantCode(t, to.applyCommand(&logpb.Command{Op: &logpb.Command_Txn{Txn: stale}}), AttemptEnded)
	stale.Take.Pieces, stale.Decide.CompareFailed = v.moveRecords()[0].Pieces, true
	wantCode(t, to.applyCommand(&logpb.Command{Op: &logpb.Command_Txn{Txn: stale}}), AttemptEnded)
	if to.store.State().Slots.Len() != 0 {
		t.Error("slots were taken")
	}

	wantCode(t, v.takeSlots(id), OK)
	wantCode(t, v.takeSlots(id), AttemptEnded)
}

// Commands whose ranges were divided according to another layout have no effect.
func TestCommandsForOtherLayoutRejected(t *testing.T) {
	from, _, v := newMove(t)
	from.applyCommand(put("a", "1"))
	old := from.store.LayoutRevision()
	v.moveSlots(1)
	now := from.store.LayoutRevision()

	commandsFor := func(layout *uint64) []*logpb.Command {
		d := delRange("a", "b", 0)
		x := txn(compareList(ifUnchanged("x", "y", 0)), nil, nil)
		p := txn(compareList(ifUnchanged("x", "y", 0)), nil, nil)
		d.GetDeleteRange().Layout = layout
		x.GetTxn().Layout = layout
		p.GetTxn().Layout = layout
		return []*logpb.Command{d, x, prepareCommand(newTxnID(1, 5), 0, p)}
	}

	for i, c := range commandsFor(&old) {
		if o := from.applyCommand(c); o.Code != WrongShard {
			t.Errorf("command %d of another layout: %+v", i, o)
		}
	}
	for _, layout := range []*uint64{&now, nil} {
		for i, c := range commandsFor(layout) {
			if o := from.applyCommand(c); o.Code != OK {
				t.Errorf("command %d: %+v", i, o)
			}
		}
	}
}

// If slots come back, only the changes since they left are copied. Keys that were deleted before or meanwhile stay deleted,
// and the history is complete.
func TestSlotsComeBack(t *testing.T) {
	from, to, v := newMove(t)
	keys := keysInSlots(v.slots, 6)
	for _, key := range keys {
		from.applyCommand(put(key, "1"))
	}
	from.applyCommand(del(keys[0]))
	v.moveSlots(1)
	from.checkpoint() // drops the tombstone
	left := from.fsm.UnownedSlots()
	if len(left) != 1 || left[0].Move != 0 || left[0].UpTo == 0 || *(*slot.Set)(left[0].Slots) != *v.slots {
		t.Fatalf("what has left: %v", left)
	}
	to.applyCommand(del(keys[1]))
	to.applyCommand(put(keys[2], "2"))
	to.applyCommand(put(keys[0], "2"))

	back := &mover{from: to, to: from, moveID: 8, slots: slot.SetOf(slot.Of([]byte(keys[0])), slot.Of([]byte(keys[1])), slot.Of([]byte(keys[2])))}
	for back.copyPiece() {
		if parts := back.moveRecords(); len(parts) != 1 || parts[0].UpTo < left[0].UpTo {
			t.Fatalf("the slots start over: %v", parts)
		}
	}
	back.moveSlots(2)
	from.wantValue(keys[0], "2")
	from.wantValue(keys[1], "")
	from.wantValue(keys[2], "2")
	if versions, _, err := from.store.History(t.Context(), []byte(keys[0]), 0, 9, 1<<20); err != nil || len(versions) != 3 {
		t.Errorf("%s has versions %+v: %v", keys[0], versions, err)
	}
	wantCode(t, from.applyCommand(put(keys[3], "2")), WrongShard)
	wantCode(t, to.applyCommand(put(keys[3], "2")), OK)
	wantCode(t, to.applyCommand(put(keys[2], "3")), WrongShard)
	from.checkpoint()
	checkStores(t, from, to)
}

// Keys in slots that have left are deleted when no readable history needs them. Then the slots can be copied again. A move
// of slots that are partly purged must wait until all their keys are deleted.
func TestPurge(t *testing.T) {
	from, to, v := newMove(t)
	keys, stays := keysInSlots(v.slots, 50), keysInSlots(otherSlots(v.slots), 50)
	for i := range keys {
		from.applyCommand(put(keys[i], "1"))
		from.applyCommand(put(stays[i], "1"))
	}
	v.moveSlots(1)

	purge := func() Outcome {
		return from.applyCommand(&logpb.Command{Op: &logpb.Command_PurgeSlots{PurgeSlots: &logpb.PurgeSlots{Limit: 30}}})
	}
	if o := purge(); o.DeletedCount != 0 || o.More || from.store.Stats().Keys != 100 {
		t.Fatalf("keys that history still has are deleted: %+v", o)
	}

	compactAll(from)
	if o := purge(); o.DeletedCount == 0 || !o.More {
		t.Fatalf("nothing is deleted: %+v", o)
	}
	back := &mover{from: to, to: from, moveID: 8, slots: v.slots}
	wantCode(t, back.sendPiece(&logpb.CopySlots{}), Blocked)
	for purge().More {
	}
	if n := from.store.Stats().Keys; n != 50 || len(from.fsm.UnownedSlots()) != 0 {
		t.Errorf("%d keys and %v are left", n, from.fsm.UnownedSlots())
	}

	back.moveSlots(2)
	for i := range keys {
		from.wantValue(keys[i], "1")
		from.wantValue(stays[i], "1")
	}
	from.checkpoint()
	checkStores(t, from, to)
}

// After a copy was aborted, its data can be purged, and another copy can begin.
func TestCopySlotsAfterAbort(t *testing.T) {
	from, to, v := newMove(t)
	keys := keysInSlots(v.slots, 9)
	for _, key := range keys {
		from.applyCommand(put(key, "1"))
	}
	compactAll(from)
	v.copyPiece()
	v.copyPiece()

	o := to.applyCommand(&logpb.Command{Op: &logpb.Command_PurgeSlots{PurgeSlots: &logpb.PurgeSlots{Move: v.moveID}}})
	if unowned := to.fsm.UnownedSlots(); o.Code != OK || len(unowned) != 1 || unowned[0].Move != 0 {
		t.Fatalf("%+v, %v", o, unowned)
	}
	wantCode(t, v.sendPiece(&logpb.CopySlots{}), Blocked)

	compactAll(to)
	wantCode(t, to.applyCommand(&logpb.Command{Op: &logpb.Command_PurgeSlots{PurgeSlots: &logpb.PurgeSlots{}}}), OK)
	v.moveSlots(1)
	for _, key := range keys {
		to.wantValue(key, "1")
	}
}

// An invalid piece, or one that is not the next, has no effect.
func TestCopyRejected(t *testing.T) {
	from, to, v := newMove(t)
	in, out := keysInSlots(v.slots, 1)[0], keysInSlots(otherSlots(v.slots), 1)[0]
	versionOf := func(key string, mod uint64) []*logpb.Version {
		return []*logpb.Version{{Key: []byte(key), CreateRevision: mod, ModRevision: mod, Version: 1}}
	}

	wantCode(t, (&mover{from: to, to: from, moveID: 9, slots: v.slots}).sendPiece(&logpb.CopySlots{}), WrongShard)
	wantCode(t, (&mover{from: from, to: to, slots: v.slots}).sendPiece(&logpb.CopySlots{}), Invalid)
	for name, op := range map[string]*logpb.CopySlots{
		"another slot":   {Versions: versionOf(out, 5)},
		"the future":     {Versions: versionOf(in, 1<<60)},
		"no key":         {Versions: versionOf("", 5)},
		"no revision":    {Versions: versionOf(in, 0)},
		"a broken lease": {Records: []*logpb.SlotRecord{{Kind: logpb.SlotRecord_KIND_LEASE, Key: []byte("l")}}},
		"no client":      {Records: []*logpb.SlotRecord{{Kind: logpb.SlotRecord_KIND_CLIENT, Key: []byte("1")}}},
	} {
		if o := v.sendPiece(op); o.Code != Invalid || len(to.fsm.UnownedSlots()) != 0 {
			t.Errorf("%s: %+v", name, o)
		}
	}

	wantCode(t, v.sendPiece(&logpb.CopySlots{}), OK)
	wantCode(t, v.sendPiece(&logpb.CopySlots{UpTo: 9, Versions: versionOf(in, 5)}), OK)
	wantCode(t, v.sendPiece(&logpb.CopySlots{UpTo: 9, Versions: []*logpb.Version{{Key: []byte(in), ModRevision: 7, Deleted: true}}}), OK)
	if _, found := to.get(in); !found {
		t.Error("what the shard has up to a revision is written once more")
	}

	duplicate := &logpb.CopySlots{Move: v.moveID, Piece: 1, Slots: v.slots[:]}
	wantCode(t, to.applyCommand(&logpb.Command{Op: &logpb.Command_CopySlots{CopySlots: duplicate}}), AttemptEnded)
	wantCode(t, (&mover{from: from, to: to, moveID: 8, slots: slot.SetOf(2)}).sendPiece(&logpb.CopySlots{}), Blocked)
	if _, _, _, err := from.fsm.ExportSlots(v.slots); err == nil {
		t.Error("records of slots that can still change are exported")
	}
}

// TestLateAttachment: before a slot gets its attachment, the shard of the lease records the slot. If the slot has moved
// since, the lease may have ended in the meantime, and the attachment is not created.
func TestLateAttachment(t *testing.T) {
	from, to, v := newMove(t)
	home, key := keysInSlots(otherSlots(v.slots), 1)[0], keysInSlots(v.slots, 1)[0]
	lease := from.applyCommand(grantLeaseCommand(home)).Lease
	v.moveSlots(1)
	asked := to.store.LayoutRevision()
	wantCode(t, from.applyCommand(recordSlotCommand(lease, key)), OK)
	wantCode(t, to.applyCommand(recordSlotCommand(lease, key)), WrongShard)
	(&mover{from: to, to: from, moveID: 8, slots: v.slots}).moveSlots(2)
	wantCode(t, from.applyCommand(endLeasesCommand(0, lease)), OK)
	wantCode(t, from.applyCommand(dropLeaseCommand(0, lease, key)), OK)
	wantCode(t, from.applyCommand(forgetLeaseCommand(lease)), OK)
	(&mover{from: from, to: to, moveID: 9, slots: v.slots}).moveSlots(3)
	late := addAttachmentCommand(lease, key, to.term)
	late.GetLease().GetAttach().Layout = asked
	wantCode(t, to.applyCommand(late), WrongShard)
	wantCode(t, to.applyCommand(leasedPut(key, lease)), LeaseNotFound)
}

// Keys in slots that the shard does not own do not count for the limit of keys in a transaction.
func TestRangeWithUnownedKeys(t *testing.T) {
	from, to, v := newMove(t)
	for batch := range 13 {
		g := group(0)
		for i := range 1000 {
			g.Commands = append(g.Commands, put(numberedKey(1000*batch+i), ""))
		}
		from.applyGroup(g)
	}
	count := func(m *machine) Code {
		return m.applyCommand(txn(compareList(ifUnchanged("", "", 1<<60)), nil, nil)).Code
	}
	wantCode(t, from.applyCommand(txn(compareList(ifUnchanged("", "", 1<<60)), nil, nil)), TooManyKeys)
	v.pieceLimit = 0
	v.moveSlots(1)
	if a, b := count(from), count(to); a != OK || b != OK {
		t.Errorf("%v and %v", a, b)
	}
}

// Replicas cannot be compared at a revision before the last change of slots.
func TestReplicaDigestAfterMove(t *testing.T) {
	from, _, v := newMove(t)
	from.applyCommand(put("a", "1"))
	before := from.store.Revision()
	v.moveSlots(1)
	var gone *store.CompactedError
	if _, err := from.fsm.ReplicaDigest(ctx, before, from.store); !errors.As(err, &gone) {
		t.Errorf("at a revision before the slots left: %v", err)
	}
	if _, err := from.fsm.ReplicaDigest(ctx, from.store.Revision(), from.store); err != nil {
		t.Error(err)
	}
}

// compactAll compacts the whole history of a machine.
func compactAll(m *machine) {
	m.t.Helper()
	m.nextRevision += 100 * revisionsPerSecond
	e := m.entry(group(0, put("now", "")))
	e.CompactedRevision = e.BaseRevision
	m.apply(e)
}

func checkStores(t *testing.T, machines ...*machine) {
	t.Helper()
	for _, m := range machines {
		m.checkpoint()
		result, err := m.store.Check(ctx)
		if err != nil || len(result.Faults) > 0 {
			t.Errorf("check: %v, %v", result.Faults, err)
		}
	}
}

// A shard continues with a replica from before its last hand-over. It adopts the slots that it has according to the cluster
// map.
func TestAdoptSlots(t *testing.T) {
	from, to, v := newMove(t)
	key, other := keysInSlots(v.slots, 1)[0], keysInSlots(otherSlots(v.slots), 1)[0]
	lease := from.applyCommand(grantLeaseCommand(key)).Lease
	wantCode(t, from.applyCommand(leasedPut(key, lease)), OK)
	v.copyPieces()
	id := newTxnID(1, 1)
	wantCode(t, v.giveUpSlots(id), OK)
	v.copyRest()
	adopt := func(m *machine, slots *slot.Set, layout uint64) Outcome {
		return m.applyCommand(&logpb.Command{
			Op: &logpb.Command_SlotStep{SlotStep: &logpb.SlotStep{Kind: logpb.SlotStep_KIND_ADOPT, Slots: slots[:], Layout: layout}},
		})
	}
	wantCode(t, adopt(to, v.slots, to.nextRevision), OK) // as if the entry that took the slots were lost
	to.wantValue(key, "leased")
	if !to.fsm.Leases().IsLive(lease) || len(to.fsm.UnownedSlots()) != 0 {
		t.Error("the shard lacks what has been copied")
	}
	wantCode(t, to.applyCommand(put(key, "2")), OK)

	wantCode(t, adopt(from, otherSlots(v.slots), from.nextRevision), Blocked)
	wantCode(t, from.applyCommand(abortCommand(id, 0)), OK) // as if the shard had never given up the slots
	wantCode(t, adopt(from, otherSlots(v.slots), from.store.LayoutRevision()-1), Invalid)
	wantCode(t, adopt(from, otherSlots(v.slots), from.nextRevision), OK)
	wantCode(t, from.applyCommand(put(key, "2")), WrongShard)
	wantCode(t, from.applyCommand(put(other, "2")), OK)
	if from.fsm.Leases().IsLive(lease) || len(from.fsm.UnownedSlots()) != 1 {
		t.Error("the shard keeps what is not its own")
	}
}
