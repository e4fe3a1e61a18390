package fsm

import (
	"context"
	"encoding/binary"
	"fmt"

	"github.com/cespare/xxhash/v2"

	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store"
)

// Replicas are compared by hashing their keys at the same revision. Having applied that revision is not enough, because a
// cross-shard transaction writes at its commit revision only when it is resolved (see twophase.go).
//
// For example, a replica at revision 110 has a transaction that was prepared at 100 and is unresolved. It may still write
// at 105, so a replica that has resolved it could compute a different hash at 108. The digests return ErrReplicaBehind
// until such transactions are resolved.

// ReplicaDigest is used to compare the replicas of a shard while entries are applied. The replicas need not have applied
// the same entries.
type ReplicaDigest struct {
	// Keys is the number of keys at the requested revision, and DataHash is a hash of their versions. They are equal on all
	// replicas that have applied the revision.
	Keys, DataHash uint64
	// StateHash is a hash of the state without versions (watermarks, owned slots and dedupe records) after the entry at
	// Index. It is equal on all replicas with the same Index.
	Index, StateHash uint64
}

// AwaitRevision waits until the store has reached rev. It returns an error if ctx is done or the store is closed first.
func (f *FSM) AwaitRevision(ctx context.Context, rev uint64) error {
	for {
		// Load the index before the revision. If an entry is applied in between, WaitApplied returns immediately.
		index := f.store.AppliedIndex()
		if f.store.Revision() >= rev {
			return nil
		}
		if err := f.store.WaitApplied(ctx, index+1); err != nil {
			return fmt.Errorf("wait for revision %d: %w", rev, err)
		}
	}
}

// ReplicaDigest computes the digest at rev, which must be nonzero. It returns ErrReplicaBehind if the replica has not
// applied rev, and a *store.CompactedError if rev has been compacted or the shard has gained or lost slots since. Entries
// continue to be applied, except while the dedupe records are hashed, which can take tens of milliseconds.
func (f *FSM) ReplicaDigest(ctx context.Context, rev uint64, pages PageReader) (ReplicaDigest, error) {
	complete, _ := f.intents.CompleteRevision(f.store.Revision())
	if rev == 0 || complete < rev {
		return ReplicaDigest{}, fmt.Errorf("%w: it is at %d, not %d", ErrReplicaBehind, complete, rev)
	}

	var d ReplicaDigest
	d.Index, d.StateHash = f.StateHash()

	var err error
	d.Keys, d.DataHash, err = DataHash(ctx, pages, rev, nil /* slots */)
	// Until all replicas have applied a change of slots, they have different keys.
	if layout := f.store.LayoutRevision(); err == nil && layout > rev {
		err = &store.CompactedError{OldestRevision: layout}
	}
	return d, err
}

// StateHash returns the fields Index and StateHash of a ReplicaDigest.
func (f *FSM) StateHash() (index, hash uint64) {
	index, state := f.unversionedDigest()
	return index, state.hash()
}

// RangeHash returns a hash of the versions that the keys in [start, end) had at rev. It is equal on all replicas that
// return the same layout, which identifies their slots. All writes up to rev must be applied, and its intents resolved.
func (f *FSM) RangeHash(ctx context.Context, rev uint64, start, end []byte) (layout, hash uint64, err error) {
	currentLayout := func() uint64 {
		state := f.store.State()
		return slotsHash(state.Slots) + state.LayoutRevision
	}

	layout = currentLayout()
	_, hash, err = DataHash(ctx, boundedPages{f.store, start, end}, rev, nil /* slots */)
	if err == nil && (currentLayout() != layout || f.store.LayoutRevision() > rev) {
		err = &store.CompactedError{OldestRevision: f.store.LayoutRevision()}
	}
	return layout, hash, err
}

// boundedPages is a PageReader for the keys in [start, end).
type boundedPages struct {
	store      *store.Store
	start, end []byte
}

func (p boundedPages) Range(ctx context.Context, o store.RangeOptions) (store.RangePage, error) {
	if len(o.Start) == 0 {
		o.Start = p.start
	}
	o.End = p.end
	return p.store.Range(ctx, o)
}

// SlotsDigest returns the number of keys in slots at rev, which must be nonzero, and a hash of their versions. The shard
// must own the slots, or still hold their data from before they moved. It returns the same errors as ReplicaDigest.
func (f *FSM) SlotsDigest(ctx context.Context, rev uint64, slots *slot.Set, pages PageReader) (keys, hash uint64, err error) {
	complete, _ := f.intents.CompleteRevision(f.store.Revision())
	behind := rev == 0 || complete < rev
	if behind || !f.hasSlotDataAt(slots, rev) {
		return 0, 0, fmt.Errorf("%w: it is at %d, not %d, or lacks slots", ErrReplicaBehind, complete, rev)
	}
	if f.store.State().Slots.Len() == 0 && len(f.UnownedSlots()) == 0 {
		pages = withoutLeases{pages}
	}
	return DataHash(ctx, pages, rev, slots)
}

// withoutLeases reads the keys of a restore without their lease IDs, which the shard has chosen for their TTLs.
type withoutLeases struct{ PageReader }

func (p withoutLeases) Range(ctx context.Context, o store.RangeOptions) (store.RangePage, error) {
	page, err := p.PageReader.Range(ctx, o)
	for i := range page.Versions {
		page.Versions[i].Lease = 0
	}
	return page, err
}

// hasSlotDataAt reports whether the shard holds the data of all the given slots as of rev.
func (f *FSM) hasSlotDataAt(slots *slot.Set, rev uint64) bool {
	owned := f.store.State().Slots
	unowned := f.UnownedSlots()
	if owned == nil {
		return false // the shard has never owned slots
	}
	if owned.Len() == 0 && len(unowned) == 0 {
		// The cluster is closed for a restore: the shard holds the imported keys but owns no slots yet.
		return true
	}

	missing := *slots
	missing.Subtract(owned)
	for _, record := range unowned {
		intact := record.Move == 0 && record.PurgedBelow == nil
		if intact && record.UpTo >= rev {
			missing.Subtract((*slot.Set)(record.Slots))
		}
	}
	return missing.Len() == 0
}

// hash returns a hash of the digest.
func (d *Digest) hash() uint64 {
	fields := [...]uint64{
		d.Revision, d.MaxClosedRevision, d.DedupeFloor, d.CompactedRevision,
		d.SlotsHash, d.DedupeHash, d.TxnsHash, d.LocksHash, d.Keys, d.DataHash, d.ConfigurationIndex,
	}
	var b []byte
	for _, n := range fields {
		b = binary.LittleEndian.AppendUint64(b, n)
	}
	return xxhash.Sum64(b)
}
