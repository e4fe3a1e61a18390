package fsm

import (
	"context"
	"encoding/binary"
	"fmt"
	"math/bits"

	"github.com/cespare/xxhash/v2"

	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store"
)

// digestPageBytes is how much data is read at a time.
const digestPageBytes = 1 << 20

// Digest is a summary of the logical state after an entry. Replicas that have applied the same entries have equal digests,
// even if their data files differ. Compare digests with ==.
type Digest struct {
	Revision          uint64
	MaxClosedRevision uint64
	DedupeFloor       uint64
	CompactedRevision uint64
	SlotsHash         uint64 // hash of the owned slots and their layout, or 0 if the shard has never owned any
	DedupeHash        uint64 // hash of the dedupe records
	TxnsHash          uint64 // hash of the intents, anchors and decisions of transactions
	LocksHash         uint64 // hash of leases, locks, history holds and other records
	Keys              uint64 // number of live keys
	DataHash          uint64 // hash of their newest versions
	// ConfigurationIndex is the index of the entry with the current Raft configuration.
	ConfigurationIndex uint64
}

// unversionedDigest returns the digest without Keys and DataHash, and the index of the last entry that it includes.
func (f *FSM) unversionedDigest() (index uint64, d Digest) {
	f.mu.Lock()
	defer f.mu.Unlock()
	s := f.store.State()
	return s.AppliedIndex, Digest{
		Revision:           s.Revision,
		MaxClosedRevision:  s.MaxClosedRevision,
		DedupeFloor:        s.DedupeFloor,
		CompactedRevision:  s.CompactedRevision,
		SlotsHash:          slotsHash(s.Slots) + s.LayoutRevision,
		DedupeHash:         f.store.Dedupe().Hash(),
		TxnsHash:           f.recordsHash(store.Intents, store.Decisions),
		LocksHash:          f.recordsHash(store.Leases, store.AttachedKeys, store.Locks, store.System),
		ConfigurationIndex: s.ConfigurationIndex,
	}
}

func (f *FSM) recordsHash(kinds ...store.RecordKind) (hash uint64) {
	for i, kind := range kinds {
		hash ^= bits.RotateLeft64(f.store.Records(kind).Hash(), i)
	}
	return hash
}

func slotsHash(set *slot.Set) uint64 {
	if set == nil {
		return 0
	}
	return xxhash.Sum64(set[:])
}

// PageReader reads keys one page at a time. It is implemented by the store and by rate-limited readers.
type PageReader interface {
	Range(ctx context.Context, o store.RangeOptions) (store.RangePage, error)
}

// DataHash returns the number of keys in slots at rev, and a hash of their versions. If slots is nil, it uses the slots
// that the shard owns. Entries may be applied concurrently.
func DataHash(ctx context.Context, data PageReader, rev uint64, slots *slot.Set) (keys, hash uint64, err error) {
	hasher := xxhash.New()
	var head []byte
	opts := store.RangeOptions{Revision: rev, MaxBytes: digestPageBytes, Slots: slots}

	for {
		page, err := data.Range(ctx, opts)
		if err != nil {
			return 0, 0, fmt.Errorf("hash data at %d: %w", rev, err)
		}

		for i := range page.Versions {
			v := &page.Versions[i]
			// Hashing the lengths makes the boundary between key and value unambiguous.
			fields := [...]uint64{uint64(len(v.Key)), uint64(len(v.Value)), v.CreateRevision, v.ModRevision, v.Version, v.Lease}
			head = head[:0]
			for _, n := range fields {
				head = binary.LittleEndian.AppendUint64(head, n)
			}
			// Deadlines differ between shards, so only the hash that compares replicas has them.
			if e := v.Expiry; e != nil && slots == nil {
				for _, n := range [...]uint64{e.TTLMs, e.DeadlineMs, e.Owner} {
					head = binary.LittleEndian.AppendUint64(head, n)
				}
			}
			for _, part := range [...][]byte{head, v.Key, v.Value} {
				_, _ = hasher.Write(part) // a hash never fails
			}
		}

		keys += uint64(len(page.Versions))
		if !page.More {
			return keys, hasher.Sum64(), nil
		}
		opts.Start = page.Next
	}
}
