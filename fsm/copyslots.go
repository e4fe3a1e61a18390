package fsm

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/internal/invariant"
	"github.com/kvd-io/kvd/lock"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store"
	"github.com/kvd-io/kvd/store/dedupe"
)

// A move transfers slots, the hash buckets of keys, from a source shard to a destination shard:
//
//  1. The destination receives the keys in numbered pieces (copySlots) while the source still serves them. It accepts
//     only the next number, so a delayed or duplicate piece has no effect. An unownedRecord tracks the progress.
//  2. The source stops serving the slots (giveUpSlots in twophase.go).
//  3. The last pieces carry the remaining changes, and the lease, lock and dedupe records (ExportSlots). The destination
//     stages these records: it stores them, but does not use them yet.
//  4. The destination becomes the owner and imports the staged records in a single command (takeSlots).
//  5. The source deletes its copy of the keys once no readable revision needs them (purgeSlots).
//
// Steps 2 to 4 may run several times, each for a batch of the slots. If a batch fails before step 4, the source serves it
// again, and the destination keeps its copy for a retry. That copy can be purged only after abortMove.

// MaxPurgeKeys is the maximum number of keys that one PurgeSlots reads.
const MaxPurgeKeys = 10_000

// copySlots writes one piece of the data in slots that another shard is about to transfer. The data is not visible here
// before takeSlots.
//
// The outcome is AttemptEnded if this is not the next piece. It is Blocked if the move cannot begin, because the shard
// has data in these slots from an earlier move, and can neither continue from there nor overwrite it.
func (r *applier) copySlots(op *logpb.CopySlots, o *Outcome) error {
	unowned := &r.fsm.unowned
	f := unowned.recordOfMove(op.Move)
	slots := new(slot.Set)
	code := OK
	switch {
	case f != nil && op.Piece == f.pb.Pieces+1:
		slots = f.slots()
	case f != nil || op.Piece != 1:
		code = AttemptEnded
	default:
		slots, code = r.checkNewMove(op)
	}

	if code == OK && !r.validPiece(op, slots) {
		code = Invalid
	}
	o.Code = code
	if code != OK {
		return nil
	}

	switch {
	case f == nil && op.Overwrite:
		f = unowned.beginOverwrite(op.Move, slots)
	case f == nil:
		f = unowned.beginMove(op.Move, slots)
	}

	pb := proto.CloneOf(f.pb)
	for _, v := range op.Versions {
		// Skip versions that the shard already held when the slots moved away. It may have dropped a key's tombstone since, and
		// would resurrect the key.
		if v.ModRevision <= f.pb.UpTo {
			continue
		}
		pb.NewestRevision = max(pb.NewestRevision, v.ModRevision)
		if err := r.copyVersion(v, v.Lease); err != nil {
			return err
		}
	}

	pb.Pieces = op.Piece
	pb.Cursor = bytes.Clone(op.Cursor)
	pb.UpTo = max(pb.UpTo, op.UpTo)
	pb.DedupeFloor = max(pb.DedupeFloor, op.DedupeFloor)
	pb.CompactedRevision = max(pb.CompactedRevision, op.CompactedRevision)
	unowned.updateRecord(f, pb)
	if op.ReplaceRecords {
		unowned.takeStagedPieces(op.Move)
	}

	o.Revision = r.rev
	return unowned.stageRecords(op.Move, op.Piece, op.Records)
}

// copyVersion writes a version that comes from another shard or from a backup.
func (r *applier) copyVersion(v *logpb.Version, lease uint64) error {
	invariant.Check(v.ModRevision < r.rev, "M4: a copied version is older than its entry, so no later write is below it")
	version := store.Version{
		Key:            v.Key,
		Value:          v.Value,
		CreateRevision: v.CreateRevision,
		ModRevision:    v.ModRevision,
		Version:        v.Version,
		Lease:          lease,
	}
	if e := v.Expiry; e != nil {
		version.Expiry = r.newExpiry(e.TtlMs, e.LeftMs, e.Owner)
	}
	return r.batch.CopyVersion(store.KeyVersion{Version: version, Deleted: v.Deleted, Expired: v.Expired})
}

// checkNewMove returns the slots of a new move. If the move cannot begin, the code is not OK.
func (r *applier) checkNewMove(op *logpb.CopySlots) (*slot.Set, Code) {
	slots, err := slot.ParseSet(op.Slots)
	switch {
	case op.Move == 0 || err != nil || slots.Len() == 0:
		return nil, Invalid
	case r.fsm.slots == nil || slots.Intersects(r.fsm.slots):
		return nil, WrongShard
	case slots.Intersects(r.fsm.intents.slotsGivenUp()):
		return nil, Blocked // the shard may get them back
	}

	for _, f := range r.fsm.unowned.unownedRecords {
		complete := f.pb.Move == 0 && f.pb.UpTo != 0 && len(f.pb.PurgedBelow) == 0
		usable := complete && containsAll(f.slots(), slots)
		if op.Overwrite {
			usable = CanOverwrite(f.pb, op.CompactedRevision)
		}
		if f.slots().Intersects(slots) && !usable {
			return nil, Blocked
		}
	}
	return slots, OK
}

// beginMove creates the record of a new move. If the slots were here before, the move continues from the revision at which
// they left.
func (x *unownedSlots) beginMove(move uint64, slots *slot.Set) *unownedRecord {
	pb := new(logpb.ForeignSlots)
	for _, f := range x.unownedRecords {
		if f.slots().Intersects(slots) {
			pb = proto.CloneOf(f.pb)
			x.removeSlots(f, slots)
			break
		}
	}
	pb.Move = move
	return x.addRecord(slots, pb)
}

// validPiece reports whether all data in a piece belongs to its slots and predates the entry. Readers and checkpoints rely
// on the store being complete up to its revision.
func (r *applier) validPiece(op *logpb.CopySlots, slots *slot.Set) bool {
	for _, v := range op.Versions {
		validCreate := v.CreateRevision > 0 && v.CreateRevision <= v.ModRevision
		validPut := validCreate && v.Version > 0
		wellFormed := (v.Deleted || validPut) && r.validExpiry(v.Expiry)
		if !validKey(v.Key) || !slots.Has(slot.Of(v.Key)) || v.ModRevision == 0 || v.ModRevision >= r.rev || !wellFormed {
			return false
		}
	}

	for _, rec := range op.Records {
		if rec.Kind == logpb.SlotRecord_KIND_CLIENT {
			if len(rec.Key) != 8 || dedupe.CheckBlob(rec.Value) != nil {
				return false
			}
		} else if lock.CheckRecord(rec) != nil {
			return false
		}
	}
	return op.UpTo < r.rev
}

// checkTakeSlots returns OK if the shard has received all of a move's data and can take ownership now. It must wait while
// a prepared transaction accesses a range, because that range was partitioned under the old slot layout. It must also wait
// while a prepared transaction needs history that the moved slots lack.
func (r *applier) checkTakeSlots(op *logpb.TakeSlots) Code {
	f := r.fsm.unowned.recordOfMove(op.Move)
	x := &r.fsm.intents
	copyComplete := f != nil && f.pb.Pieces == op.Pieces && f.pb.UpTo != 0
	switch {
	case !copyComplete || !containsAll(f.slots(), f.slotsToTake(op)):
		return AttemptEnded
	case x.hasRangeAccess() || x.lowestRevision(f.pb.CompactedRevision) < f.pb.CompactedRevision:
		return Blocked
	}
	return OK
}

// slotsToTake returns the slots that op takes, which default to all slots in the move.
func (f *unownedRecord) slotsToTake(op *logpb.TakeSlots) *slot.Set {
	if len(op.Slots) == 0 {
		return f.slots()
	}
	return (*slot.Set)(op.Slots)
}

// takeSlots makes the shard the owner of the slots in op, which must have passed checkTakeSlots. Any other slots in the
// move are taken later.
func (r *applier) takeSlots(op *logpb.TakeSlots) error {
	unowned := &r.fsm.unowned
	slots := *r.fsm.slots
	f := unowned.recordOfMove(op.Move)
	taken := f.slotsToTake(op)

	slots.Union(taken)
	r.setSlots(slots, r.rev)
	r.raiseDedupeFloor(f.pb.DedupeFloor)
	r.raiseCompactedRevision(f.pb.CompactedRevision)
	unowned.removeSlots(f, taken)

	for _, s := range unowned.takeStagedPieces(op.Move) {
		var piece logpb.CopySlots
		if err := proto.Unmarshal(s.data, &piece); err != nil {
			return fmt.Errorf("records of slots: %w", err)
		}
		for _, rec := range piece.Records {
			// This fails for an attached key without its attachment. No correct source sends that, and the shard need not
			// stop for it.
			if err := r.importRecord(rec); err != nil {
				r.fsm.cfg.Logger.Error("skipped an invalid record of a moved slot", "move", op.Move, "error", err)
			}
		}
	}
	return nil
}

func (r *applier) importRecord(rec *logpb.SlotRecord) error {
	switch rec.Kind {
	case logpb.SlotRecord_KIND_CLIENT:
		return r.fsm.store.Dedupe().Merge(binary.BigEndian.Uint64(rec.Key), rec.Value)
	case logpb.SlotRecord_KIND_LOCK:
		return r.fsm.locks.Import(rec)
	}
	return r.fsm.leases.Import(rec)
}

// ExportSlots returns the lease, lock and dedupe records of the given slots, along with this shard's watermarks, for a
// CopySlots on the destination shard. The records are sorted by kind and key so that a new leader can resume after any of
// them. The shard must have given up the slots, or the records could still change. If it regains the slots in the
// meantime, the move has failed and the result must be discarded.
//
// A shard can hold a million leases, so entries continue to be applied during the export.
func (f *FSM) ExportSlots(slots *slot.Set) (records []*logpb.SlotRecord, dedupeFloor, compactedRevision uint64, err error) {
	clients, dedupeFloor, compactedRevision, err := f.exportClients(slots)
	if err != nil {
		return nil, 0, 0, err
	}

	records = append(f.leases.Export(slots), f.locks.Export(slots)...)
	for _, b := range clients {
		records = append(records, clientRecord(b))
	}
	slices.SortFunc(records, func(a, b *logpb.SlotRecord) int {
		return cmp.Or(cmp.Compare(a.Kind, b.Kind), bytes.Compare(a.Key, b.Key))
	})
	return records, dedupeFloor, compactedRevision, nil
}

func (f *FSM) exportClients(slots *slot.Set) (clients []dedupe.Blob, dedupeFloor, compactedRevision uint64, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	switch {
	case f.failure != nil:
		return nil, 0, 0, fmt.Errorf("%w: %w", ErrStopped, f.failure)
	case !containsAll(f.intents.slotsGivenUp(), slots):
		return nil, 0, 0, ErrSlotsOwned
	}
	return f.store.Dedupe().Export(slots), f.dedupeFloor, f.compactedRevision, nil
}

// HasSlots reports whether this shard owns the given slots, or has given them up in a move that is still unresolved. Its
// data for slots that have moved away may be stale.
func (f *FSM) HasSlots(slots *slot.Set) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.slots == nil {
		return false
	}
	held := *f.slots
	held.Union(f.intents.slotsGivenUp())
	return containsAll(&held, slots)
}

// clientRecord returns a client's dedupe records as a slot record.
func clientRecord(b dedupe.Blob) *logpb.SlotRecord {
	return &logpb.SlotRecord{
		Kind:  logpb.SlotRecord_KIND_CLIENT,
		Key:   binary.BigEndian.AppendUint64(nil, b.Client),
		Value: b.Data,
	}
}

// purgeSlots deletes a batch of keys in slots that have moved away, and sets o.More if more remain. If op names a move, it
// aborts that move instead.
func (r *applier) purgeSlots(op *logpb.PurgeSlots, o *Outcome) error {
	unowned := &r.fsm.unowned
	o.Code = OK
	o.Revision = r.rev
	if op.Move != 0 && r.fsm.slots != nil && r.fsm.slots.Len() == 0 {
		// Record the aborted move as a change of the shard's slots, because the shard can be removed only some time
		// after the last change.
		r.setSlots(*r.fsm.slots, r.rev)
	}

	unowned.abortMove(op.Move)

	purgeable := r.purgeableRecords()
	if op.Move != 0 || len(purgeable) == 0 {
		return nil
	}

	limit := int(min(op.Limit, MaxPurgeKeys))
	if limit == 0 {
		limit = MaxPurgeKeys
	}
	slots := new(slot.Set)
	for _, f := range purgeable {
		slots.Union(f.slots())
	}

	versions, more, err := r.batch.Versions(purgeable[0].pb.PurgedBelow, nil /* end */, limit)
	if err != nil {
		return err
	}
	for i := range versions {
		if !slots.Has(slot.Of(versions[i].Key)) {
			continue
		}
		if err := r.batch.Forget(versions[i].Key); err != nil {
			return err
		}
		o.DeletedCount++
	}

	// Drop the records if the scan is complete. Otherwise, save where it resumes.
	for _, f := range purgeable {
		if !more {
			unowned.removeSlots(f, f.slots())
			continue
		}
		pb := proto.CloneOf(f.pb)
		pb.PurgedBelow = append(versions[len(versions)-1].Key, 0)
		unowned.updateRecord(f, pb)
	}

	o.More = len(r.purgeableRecords()) > 0
	return nil
}

// abortMove drops the staged records and the progress of a move, if it has begun. The copied keys remain until they are
// purged or another move reuses them.
func (x *unownedSlots) abortMove(move uint64) {
	record := x.recordOfMove(move)
	if record == nil {
		return
	}

	x.takeStagedPieces(move)
	pb := proto.CloneOf(record.pb)
	pb.Move = 0
	pb.Pieces = 0
	pb.Cursor = nil
	x.updateRecord(record, pb)
}

// purgeableRecords returns the records whose keys no readable revision still needs. Purging is a single scan over the
// shard's keys, so the result only includes records that are at the same scan position.
func (r *applier) purgeableRecords() (due []*unownedRecord) {
	for _, f := range r.fsm.unowned.unownedRecords {
		inHistory := f.pb.NewestRevision > 0 && !store.HistoryDropped(f.pb.NewestRevision, r.fsm.compactedRevision)
		if f.pb.Move != 0 || inHistory {
			continue
		}
		if len(due) == 0 || bytes.Equal(due[0].pb.PurgedBelow, f.pb.PurgedBelow) {
			due = append(due, f)
		}
	}
	return due
}
