package fsm

import (
	"encoding/binary"
	"testing"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store"
)

// newMachineWithSlots returns a machine that owns some slots.
func newMachineWithSlots(t testing.TB, slots *slot.Set) *machine {
	m := newMachineWithoutSlots(t)
	wantCode(t, m.applyCommand(initSlotsCommand(slots)), OK)
	return m
}

// mover moves slots from one machine to another, in the same steps as the leader of the receiving shard. Its progress is
// only stored in the state of `to`.
type mover struct {
	from, to   *machine
	moveID     uint64
	slots      *slot.Set
	pieceLimit int  // number of keys or changes in a piece; 0: as many as fit
	overwrite  bool // copy all keys over the leftovers of an earlier move
}

// sendPiece sends the next piece to the new owner.
func (v *mover) sendPiece(op *logpb.CopySlots) Outcome {
	v.to.t.Helper()
	op.Move, op.Piece = v.moveID, 1
	if parts := v.moveRecords(); len(parts) > 0 {
		op.Piece = parts[0].Pieces + 1
	} else {
		op.Slots = v.slots[:]
	}
	v.to.nextRevision = max(v.to.nextRevision, v.from.nextRevision)
	return v.to.applyCommand(&logpb.Command{Op: &logpb.Command_CopySlots{CopySlots: op}})
}

// moveRecords returns the new owner's records of the move.
func (v *mover) moveRecords() (records []*logpb.ForeignSlots) {
	for _, f := range v.to.fsm.UnownedSlots() {
		if f.Move == v.moveID {
			records = append(records, f)
		}
	}
	return records
}

// copyPiece copies the next piece: first the keys at the oldest revision, then the changes. It returns false when there was
// nothing left to copy.
func (v *mover) copyPiece() bool {
	v.to.t.Helper()
	keep := max(v.from.store.State().CompactedRevision, 1)
	parts := v.moveRecords()
	keysCopied := true
	upTo := uint64(1 << 63)
	if len(parts) == 0 {
		wantCode(v.to.t, v.sendPiece(&logpb.CopySlots{CompactedRevision: keep, Overwrite: v.overwrite}), OK)
		return true
	}

	for _, f := range parts {
		keysCopied, upTo = keysCopied && f.UpTo != 0, min(upTo, f.UpTo)
	}
	if !keysCopied {
		op := &logpb.CopySlots{CompactedRevision: keep}
		rev := keep
		start := []byte(nil)
		if c := parts[0].Cursor; len(c) > 0 {
			rev, start = binary.BigEndian.Uint64(c), c[8:]
		}
		page, err := v.from.store.Range(ctx, store.RangeOptions{Revision: rev, Start: start, Limit: v.pieceLimit, Slots: v.slots})
		if err != nil {
			v.to.t.Fatal(err)
		}

		keys := KeyPage{Start: start, Next: page.Next, Since: rev}
		for i := range page.Versions {
			keys.Versions = append(keys.Versions, toProtoVersion(&page.Versions[i], false))
		}
		keys, err = v.to.fsm.DeleteLeftovers(ctx, parts[0], keys, v.pieceLimit, 0)
		if err != nil {
			v.to.t.Fatal(err)
		}
		if v.pieceLimit > 0 && len(keys.Versions) > 2*v.pieceLimit {
			v.to.t.Errorf("a piece has %d versions, want at most %d", len(keys.Versions), 2*v.pieceLimit)
		}

		op.Versions, op.UpTo = keys.Versions, rev
		if len(keys.Next) > 0 {
			op.UpTo, op.Cursor = 0, append(binary.BigEndian.AppendUint64(nil, rev), keys.Next...)
		}
		wantCode(v.to.t, v.sendPiece(op), OK)
		return true
	}

	frontier, _ := v.from.fsm.Intents().CompleteRevision(v.from.store.Revision())
	page, err := v.from.store.Changes(ctx, store.ChangesOptions{
		AfterRevision: upTo,
		UpToRevision:  frontier,
		Limit:         v.pieceLimit,
		Slots:         v.slots,
		Select:        func([]byte, bool) (bool, bool) { return true, false },
	})
	if err != nil {
		v.to.t.Fatal(err)
	}
	if len(page.Changes) == 0 && page.UpToRevision <= upTo {
		return false
	}

	op := &logpb.CopySlots{UpTo: page.UpToRevision, CompactedRevision: keep}
	for i := range page.Changes {
		op.Versions = append(op.Versions, toProtoVersion(&page.Changes[i].Version, page.Changes[i].Deleted))
	}
	wantCode(v.to.t, v.sendPiece(op), OK)
	return true
}

func toProtoVersion(v *store.Version, deleted bool) *logpb.Version {
	return &logpb.Version{
		Key:            v.Key,
		Value:          v.Value,
		CreateRevision: v.CreateRevision,
		ModRevision:    v.ModRevision,
		Version:        v.Version,
		Lease:          v.Lease,
		Deleted:        deleted,
	}
}

// copyPieces copies everything except for the last changes.
func (v *mover) copyPieces() {
	v.to.t.Helper()
	for v.copyPiece() {
	}
}

// cancel gives up the copy, whose keys stay as leftovers.
func (v *mover) cancel() {
	v.to.t.Helper()
	wantCode(v.to.t, v.to.applyCommand(&logpb.Command{Op: &logpb.Command_PurgeSlots{PurgeSlots: &logpb.PurgeSlots{Move: v.moveID}}}), OK)
}

// giveUpSlots makes the old owner give up the slots, in an attempt of anchor 9.
func (v *mover) giveUpSlots(id *logpb.TxnID) Outcome {
	v.to.t.Helper()
	return v.from.applyCommand(&logpb.Command{Op: &logpb.Command_Prepare{Prepare: &logpb.Prepare{
		Id:    id,
		Age:   &logpb.Age{Revision: 1},
		Txn:   &logpb.Txn{},
		Slots: v.slots[:],
	}}})
}

// copyRest copies the last changes, and the records in the slots.
func (v *mover) copyRest() {
	v.to.t.Helper()
	v.copyPieces()
	records, floor, keep, err := v.from.fsm.ExportSlots(v.slots)
	if err != nil {
		v.to.t.Fatal(err)
	}
	wantCode(v.to.t, v.sendPiece(&logpb.CopySlots{Records: records, ReplaceRecords: true, DedupeFloor: floor, CompactedRevision: keep}), OK)
}

// takeSlots decides the attempt: from then on, the new owner has the slots.
func (v *mover) takeSlots(id *logpb.TxnID) Outcome {
	v.to.t.Helper()
	v.to.nextRevision = max(v.to.nextRevision, v.from.nextRevision)
	op := &logpb.Txn{Decide: &logpb.Decide{Id: id, Participants: []uint32{1}}, Take: &logpb.TakeSlots{Move: v.moveID, Slots: v.slots[:]}}
	if parts := v.moveRecords(); len(parts) > 0 {
		op.Take.Pieces = parts[0].Pieces
	}
	return v.to.applyCommand(&logpb.Command{Op: &logpb.Command_Txn{Txn: op}})
}

// moveSlots moves the slots completely.
func (v *mover) moveSlots(seq uint64) {
	v.to.t.Helper()
	id := newTxnID(v.to.term, seq)
	v.copyPieces()
	wantCode(v.to.t, v.giveUpSlots(id), OK)
	v.copyRest()
	o := v.takeSlots(id)
	wantCode(v.to.t, o, OK)
	v.from.nextRevision = max(v.from.nextRevision, o.Revision+1)
	wantCode(v.to.t, v.from.applyCommand(commitCommand(id, o.Revision)), OK)
}

// The shard that has received slots loses its data. The old owner takes the slots back, with all keys up to the hand-over.
func TestOldOwnerAdoptsMovedSlots(t *testing.T) {
	from, to, v := newMove(t)
	keys := keysInSlots(v.slots, 20)
	for _, key := range keys {
		from.applyCommand(put(key, "1"))
	}

	v.copyPiece()
	v.copyPiece()
	half := to.fsm.HeldSlots() // the state of a replica that is partitioned from here on
	v.moveSlots(1)
	held := from.fsm.HeldSlots()
	if held.Slots != *otherSlots(v.slots) || len(held.FormerSlots) != 1 || (len(half.FormerSlots) > 0 && half.FormerSlots[0].UpTo >= held.FormerSlots[0].UpTo) {
		t.Fatalf("the old owner has %+v, a replica that lags %+v", held, half)
	}

	adopt := slotStepCommand(logpb.SlotStep_KIND_ADOPT, slot.FullSet())
	wantCode(t, from.applyCommand(adopt), Invalid) // decided by an earlier layout
	adopt.GetSlotStep().Layout = held.LayoutRevision
	out := from.applyCommand(adopt)
	wantCode(t, out, OK)

	for _, key := range keys {
		from.wantValue(key, "1")
		wantCode(t, from.applyCommand(put(key, "2")), OK)
	}
	if s := from.store.State(); s.CompactedRevision < out.Revision || len(from.fsm.UnownedSlots()) > 0 {
		t.Errorf("watches that have seen what is lost go on: %+v", s)
	}
	checkStores(t, from)
}
