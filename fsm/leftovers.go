package fsm

import (
	"bytes"
	"context"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store"
)

// Leftovers are keys that a shard still holds in slots that have moved away, or whose copy was canceled. A new full copy
// as of some revision can overwrite them, provided that they are real versions and none is newer than that revision:
//   - store.Batch.CopyVersion skips the versions that are still current, and replaces the others.
//   - The copy deletes the leftovers that no longer exist; see DeleteLeftovers.
//
// For example, the shard still holds a@10, b@20 and c@30 (key@revision), and the copy as of revision 100 contains a@10 and
// b@70. The shard keeps a, replaces b, and deletes c at revision 99.
//
// The history between the leftovers and the copy is then incomplete. It cannot be read, because takeSlots raises the
// compacted revision to the copy's revision.

// CanOverwrite reports whether a copy of all keys as of revision since may overwrite the leftovers of a record.
func CanOverwrite(f *logpb.ForeignSlots, since uint64) bool {
	return f.Move == 0 && f.NewestRevision <= since
}

// beginOverwrite creates the record of a move that copies all keys, and takes its slots from the records of leftovers.
func (x *unownedSlots) beginOverwrite(move uint64, slots *slot.Set) *unownedRecord {
	pb := &logpb.ForeignSlots{Move: move}
	for _, f := range slices.Clone(x.unownedRecords) {
		if f.slots().Intersects(slots) {
			pb.NewestRevision = max(pb.NewestRevision, f.pb.NewestRevision)
			x.removeSlots(f, slots)
		}
	}
	pb.Leftovers = pb.NewestRevision > 0
	return x.addRecord(slots, pb)
}

// KeyPage holds the keys of a set of slots in [Start, Next) as of revision Since, in ascending order. An empty Next means
// the end of the keyspace.
type KeyPage struct {
	Start, Next []byte
	Since       uint64
	Versions    []*logpb.Version
}

// DeleteLeftovers extends page with a tombstone for each leftover that is in the page's range but not in the page. state
// is the record of the copy. It reads at most limit leftovers and maxBytes of their keys. If there are more, the returned
// page ends before page.Next.
func (f *FSM) DeleteLeftovers(ctx context.Context, state *logpb.ForeignSlots, page KeyPage, limit, maxBytes int) (KeyPage, error) {
	if !state.Leftovers {
		return page, nil
	}

	leftovers, err := f.store.Range(ctx, store.RangeOptions{
		Start:    page.Start,
		End:      page.Next,
		Limit:    limit,
		MaxBytes: maxBytes,
		KeysOnly: true,
		Slots:    (*slot.Set)(state.Slots),
	})
	if err != nil {
		return KeyPage{}, fmt.Errorf("read the leftovers of an earlier move: %w", err)
	}

	byKey := func(v *logpb.Version, key []byte) int { return bytes.Compare(v.Key, key) }
	if leftovers.More {
		n, _ := slices.BinarySearchFunc(page.Versions, leftovers.Next, byKey)
		page.Versions = page.Versions[:n]
		page.Next = leftovers.Next
	}

	var deletions []*logpb.Version
	for _, old := range leftovers.Versions {
		if _, exists := slices.BinarySearchFunc(page.Versions, old.Key, byKey); !exists {
			// The history at Since is readable, so stay below it. That is impossible only if the key was really deleted at Since.
			rev := max(old.ModRevision+1, page.Since-1)
			deletions = append(deletions, &logpb.Version{Key: old.Key, ModRevision: rev, Deleted: true})
		}
	}
	page.Versions = slices.Concat(page.Versions, deletions)
	return page, nil
}
