package fsm

import (
	"slices"

	"github.com/kvd-io/kvd/internal/invariant"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// slotStep changes which slots the shard owns, other than by a slot move. Keys are hashed to slots, and the layout is the
// version of the shard's set of slots. Repeating a step has no effect.
//
//   - INIT gives a new shard, whose FSM.slots is still nil, its first slots.
//   - CLOSE takes all slots away from an empty shard, so that clients cannot see a partial restore (importVersions).
//   - OPEN gives a closed shard its slots once the restore is complete.
//   - ADOPT overrides the slots after a disaster recovery (adoptSlots).
func (r *applier) slotStep(op *logpb.SlotStep, o *Outcome) error {
	slots := *(*slot.Set)(op.Slots) // checkSlotStep has checked the length
	owned := r.fsm.slots
	o.Code = OK
	o.Revision = r.rev

	switch op.Kind {
	case logpb.SlotStep_KIND_INIT:
		switch {
		case owned == nil:
			r.setSlots(slots, op.Layout)
		case *owned != slots:
			o.Code = Invalid
			o.Revision = 0
		}

	case logpb.SlotStep_KIND_CLOSE:
		alreadyClosed := owned != nil && owned.Len() == 0 && len(r.fsm.unowned.unownedRecords) == 0
		if alreadyClosed {
			return nil
		}
		empty, err := r.isEmpty()
		if err != nil {
			return err
		}
		if !empty {
			o.Code = ShardNotEmpty
			o.Revision = 0
			return nil
		}

		for _, f := range slices.Clone(r.fsm.unowned.unownedRecords) {
			r.fsm.unowned.removeSlots(f, f.slots())
		}
		// No client has this layout, so all range reads are rejected.
		r.setSlots(slot.Set{}, r.rev)
		r.raiseDedupeFloor(r.rev)
		r.raiseCompactedRevision(r.rev)

	case logpb.SlotStep_KIND_OPEN:
		ownsOtherSlots := owned != nil && owned.Len() != 0 && *owned != slots
		switch {
		case owned == nil || ownsOtherSlots:
			o.Code = Invalid
			o.Revision = 0
		case owned.Len() == 0:
			r.setSlots(slots, op.Layout)
			// Reject the revisions and attempts of clients that were connected to the original cluster.
			r.raiseDedupeFloor(r.rev)
			r.raiseCompactedRevision(r.rev)
		}

	case logpb.SlotStep_KIND_ADOPT:
		switch {
		case owned == nil || r.fsm.layoutRevision > op.Layout:
			o.Code = Invalid
			o.Revision = 0
		case r.fsm.intents.nonEmpty():
			o.Code = Blocked
			o.Revision = 0
		case *owned != slots || r.fsm.layoutRevision < op.Layout:
			r.fsm.leases.SkipNumbers(op.Epoch)
			return r.adoptSlots(&slots)
		}
	}
	return nil
}

// adoptSlots makes the shard the owner of exactly these slots, using whatever data it holds. It repairs a cluster that
// lost a slot transfer because a shard was recovered from a stale replica.
func (r *applier) adoptSlots(slots *slot.Set) error {
	unowned := &r.fsm.unowned
	lost := *r.fsm.slots
	gained := *slots
	lost.Subtract(slots)
	gained.Subtract(r.fsm.slots)

	for _, record := range slices.Clone(unowned.unownedRecords) {
		if record.pb.Move != 0 && containsAll(&gained, record.slots()) {
			if err := r.takeSlots(&logpb.TakeSlots{Move: record.pb.Move}); err != nil {
				return err
			}
		} else if record.slots().Intersects(&gained) {
			unowned.removeSlots(record, &gained)
		}
	}

	// The data of the lost slots is stale, and must be purged before they can come back.
	if lost.Len() > 0 {
		unowned.addRecord(&lost, &logpb.ForeignSlots{NewestRevision: r.rev})
		r.fsm.leases.DropSlots(&lost)
		r.fsm.locks.DropSlots(&lost)
	}

	// The interim owner of the slots may have renewed their leases.
	r.fsm.leases.ClearCheckpoints(&gained)
	r.setSlots(*slots, r.rev)
	// Clients may have seen data that is lost, so they must not continue from earlier revisions.
	r.raiseCompactedRevision(r.rev)
	return nil
}

// setSlots changes the slots that the shard owns, and their layout.
func (r *applier) setSlots(slots slot.Set, layout uint64) {
	if invariant.Enabled {
		// A new or restored shard gets its first layout from the cluster map.
		hadSlots := r.fsm.slots != nil && r.fsm.slots.Len() > 0
		invariant.Check(layout == r.rev || !hadSlots, "M9: the revision of each change of the slots becomes the layout")
	}

	r.fsm.slots = &slots
	r.fsm.layoutRevision = layout
	r.batch.SetSlots(slots, layout)
}

// isEmpty reports whether the shard has no keys, leases, locks, prepared transactions or incoming moves.
func (r *applier) isEmpty() (bool, error) {
	f := r.fsm
	receiving := slices.ContainsFunc(f.unowned.unownedRecords, func(record *unownedRecord) bool { return record.pb.Move != 0 })
	if f.intents.nonEmpty() || receiving || f.leases.Len() > 0 || f.locks.Len() > 0 {
		return false, nil
	}
	keys, _, err := r.batch.Versions(nil /* start */, nil /* end */, 1 /* limit */)
	return len(keys) == 0, err
}

// importVersions writes restored versions. The shard owns no slots at that point, so no client can read them yet.
func (r *applier) importVersions(op *logpb.Import, o *Outcome) error {
	for _, v := range op.Versions {
		validRevisions := 0 < v.CreateRevision && v.CreateRevision <= v.ModRevision && v.ModRevision < r.rev
		switch {
		case r.fsm.slots == nil || r.fsm.slots.Has(slot.Of(v.Key)):
			o.Code = WrongShard
			return nil
		case !validKey(v.Key) || !validRevisions || v.Version == 0 || !r.validExpiry(v.Expiry):
			o.Code = Invalid
			return nil
		}
	}

	for _, v := range op.Versions {
		var lease uint64
		if v.Expiry != nil {
			lease = r.fsm.leases.NewID(slot.Of(v.Key), r.rev, r.term, false /* isCopy */)
		}
		imported := &logpb.Version{
			Key:            v.Key,
			Value:          v.Value,
			CreateRevision: v.CreateRevision,
			ModRevision:    v.ModRevision,
			Version:        v.Version,
			Expiry:         v.Expiry,
		}
		if err := r.copyVersion(imported, lease); err != nil {
			return err
		}
	}
	o.Code = OK
	o.Revision = r.rev
	return nil
}
