package store

import (
	"fmt"

	"github.com/kvd-io/kvd/proto/slot"
)

// slotFilter selects the keys that a reader sees: those in the given slots, or all keys if slots is nil. While slots move,
// a shard also has keys in slots that it does not own yet, or no longer owns.
type slotFilter struct{ slots *slot.Set }

// slotFilter returns the filter for a reader that has requested some slots. nil means those that the shard owns.
func (s *appliedState) slotFilter(requested *slot.Set) slotFilter {
	switch {
	case requested != nil:
		return slotFilter{requested}
	case s.LayoutRevision == 0 && !s.mayHaveUnownedKeys:
		return slotFilter{} // no slot has ever moved, so there is no need to hash the keys
	case s.Slots == nil:
		return slotFilter{new(slot.Set)}
	}
	return slotFilter{s.Slots}
}

func (s slotFilter) has(key []byte) bool { return s.slots == nil || s.slots.Has(slot.Of(key)) }

// oldestChange returns the oldest revision whose changes can be read for the requested slots. nil means the slots that the
// shard owns, for which the changes must be complete. A reader that lists slots explicitly gets whatever the store holds.
//
// A move copies the live keys at the source's compacted revision and the changes above it. So slots that have arrived since
// the compacted revision may lack the deletions at that revision. Revision 1, at which the copy of a source that was never
// compacted begins, cannot have deleted anything.
func (s *appliedState) oldestChange(requested *slot.Set) uint64 {
	movedSinceCompaction := s.CompactedRevision > 1 && s.LayoutRevision > s.CompactedRevision
	if requested == nil && movedSinceCompaction {
		return s.CompactedRevision + 1
	}
	return s.CompactedRevision
}

// CopyVersion writes a version of a key, or its deletion, in a slot that another shard is about to hand over. The version
// keeps its revisions, its lease and its expiry. The versions of a key must come in ascending order. If the key exists, versions that
// the store already has are skipped.
func (b *Batch) CopyVersion(v KeyVersion) error {
	hash := b.hashKey(v.Key)
	old, existed, entry, err := b.latestVersion(v.Key, hash)
	if err != nil {
		return err
	}

	b.nextState.mayHaveUnownedKeys = true
	alreadyCopied := existed && old.modRevision >= v.ModRevision
	nothingToDelete := !existed && v.Deleted
	if alreadyCopied || nothingToDelete {
		return nil
	}

	if !existed {
		// Ignore the tombstone of a deleted key. Replicas that have written a checkpoint since no longer have it, and the
		// result must be the same on all of them.
		old = versionMeta{}
	}
	if err := b.checkWrite(v.ModRevision, v.Key, old, nil /* e */); err != nil {
		return err
	}

	if v.Deleted {
		b.writeTombstone(record{modRevision: v.ModRevision, expired: v.Expired}, v.Key, hash, old, entry)
		return nil
	}
	b.writeVersion(v.Key, hash, old, existed, entry, version{
		record: record{
			modRevision:    v.ModRevision,
			createRevision: v.CreateRevision,
			versionNumber:  v.Version.Version,
			lease:          v.Lease,
			expiry:         v.Expiry,
			value:          v.Value,
		},
		entryIndex:   b.nextState.AppliedIndex,
		prevRevision: old.modRevision,
	})
	return nil
}

// HistoryDropped reports whether the whole history segment of rev is unreadable after a compaction at compactedRevision.
func HistoryDropped(rev, compactedRevision uint64) bool {
	return segmentBelow(segmentOf(rev), compactedRevision)
}

// NextSegmentStart returns the lowest compacted revision at which [HistoryDropped] is true for rev.
func NextSegmentStart(rev uint64) uint64 { return (segmentOf(rev) + 1) << segmentBits }

// Forget removes a key as if it had never existed: no deletion appears in its history or in the changes. CopyVersion can
// write the key again, with any revision. The history of the key's last write must be dropped; see [HistoryDropped].
func (b *Batch) Forget(key []byte) error {
	hash := b.hashKey(key)
	old, existed, e, err := b.latestVersion(key, hash)
	if err != nil || !existed {
		return err
	}
	if !HistoryDropped(old.modRevision, b.nextState.CompactedRevision) {
		b.err = b.store.fail(fmt.Errorf("forget key %q of revision %d, with history since %d: %w",
			key, old.modRevision, b.nextState.CompactedRevision, ErrOutOfOrder))
		return b.err
	}

	b.nextState.liveKeyCount--
	b.nextState.liveBytes -= uint64(len(key) + old.valueBytes)
	// A checkpoint writes neither this tombstone nor the versions before it, because their segments are already dropped.
	b.addToMemtable(e, hash, key, version{
		record:     record{modRevision: old.modRevision},
		entryIndex: b.nextState.AppliedIndex,
		prevBytes:  uint32(old.valueBytes),
	})
	return nil
}
