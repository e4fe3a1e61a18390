package fsm

import (
	"context"
	"encoding/binary"
	"fmt"

	"github.com/cespare/xxhash/v2"

	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store"
)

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

// AwaitRevision waits until all writes up to rev are applied, including the writes of prepared transactions. It returns an
// error if ctx is done first.
func (f *FSM) AwaitRevision(ctx context.Context, rev uint64) error {
	for {
		// Load the index before the revision. If an entry is applied in between, WaitApplied returns immediately.
		index := f.store.AppliedIndex()
		if f.store.Revision() >= rev {
			return f.intents.AwaitConflicting(ctx, conflict.Everything(), rev)
		}
		if err := f.store.WaitApplied(ctx, index+1); err != nil {
			return fmt.Errorf("wait for revision %d: %w", rev, err)
		}
	}
}

// ReplicaDigest computes the digest at a revision above 0. The error is ErrReplicaBehind if the replica has not applied the
// revision. It is a *store.CompactedError if the history does not reach back to the revision, or if the shard has received
// or lost slots since. Entries are applied meanwhile, except while the dedupe records are read, which takes tens of
// milliseconds if there are many.
func (f *FSM) ReplicaDigest(ctx context.Context, rev uint64, pages PageReader) (ReplicaDigest, error) {
	if have, _ := f.intents.CompleteRevision(f.store.Revision()); rev == 0 || have < rev {
		return ReplicaDigest{}, fmt.Errorf("%w: it is at %d, not %d", ErrReplicaBehind, have, rev)
	}
	var d ReplicaDigest
	var state Digest
	d.Index, state = f.unversionedDigest()
	d.StateHash = state.hash()
	var err error
	d.Keys, d.DataHash, err = DataHash(ctx, pages, rev, nil)
	// Until all replicas have applied a change of slots, they have different keys.
	if layout := f.store.LayoutRevision(); err == nil && layout > rev {
		err = &store.CompactedError{OldestRevision: layout}
	}
	return d, err
}

// SlotsDigest returns the number of keys in some slots at a revision above 0, and a hash of their versions. The shard must
// own the slots, or still have the data from when they left. It returns the same errors as ReplicaDigest.
func (f *FSM) SlotsDigest(ctx context.Context, rev uint64, slots *slot.Set, pages PageReader) (keys, hash uint64, err error) {
	if have, _ := f.intents.CompleteRevision(f.store.Revision()); rev == 0 || have < rev || !f.hasSlotDataAt(slots, rev) {
		return 0, 0, fmt.Errorf("%w: it is at %d, not %d, or lacks slots", ErrReplicaBehind, have, rev)
	}
	return DataHash(ctx, pages, rev, slots)
}

// hasSlotDataAt reports whether the shard has the data of some slots at a revision.
func (f *FSM) hasSlotDataAt(slots *slot.Set, rev uint64) bool {
	owned, unowned := f.store.State().Slots, f.UnownedSlots()
	if owned == nil || (owned.Len() == 0 && len(unowned) == 0) {
		// If owned is nil, the shard has never owned slots. Otherwise the cluster is closed for a restore: the shard owns no slots
		// for now, and has the imported keys.
		return owned != nil
	}

	missing := *slots
	missing.Subtract(owned)
	for _, x := range unowned {
		if x.Move == 0 && x.PurgedBelow == nil && x.UpTo >= rev {
			missing.Subtract((*slot.Set)(x.Slots))
		}
	}
	return missing.Len() == 0
}

// hash returns a hash of the digest.
func (d *Digest) hash() uint64 {
	var b []byte
	for _, n := range [...]uint64{d.Revision, d.MaxClosedRevision, d.DedupeFloor, d.CompactedRevision,
		d.SlotsHash, d.DedupeHash, d.TxnsHash, d.LocksHash, d.Keys, d.DataHash, d.ConfigurationIndex} {
		b = binary.LittleEndian.AppendUint64(b, n)
	}
	return xxhash.Sum64(b)
}
