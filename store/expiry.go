package store

import (
	"context"
	"encoding/binary"
	"errors"
	"hash/maphash"
	"math"
	"slices"
)

// Expiry is the TTL of a version. The store has no clock and deletes nothing: it only finds the keys that are due. A version
// with an expiry also has a lease ID that no other key with an expiry has. An Expiry is immutable.
type Expiry struct {
	TTLMs      uint64 // never 0
	DeadlineMs uint64 // the key may be deleted once the shard's lease clock is above this reading
	Owner      uint64 // ID of the user who set the TTL, or 0
}

// encode appends the fields as varints. For a nil Expiry, it appends a single 0.
func (e *Expiry) encode(dst []byte) []byte {
	if e == nil {
		return append(dst, 0)
	}
	dst = binary.AppendUvarint(dst, e.TTLMs)
	dst = binary.AppendUvarint(dst, e.DeadlineMs)
	return binary.AppendUvarint(dst, e.Owner)
}

func (e *Expiry) encodedSize() int {
	if e == nil {
		return 1
	}
	return uvarintSize(e.TTLMs) + uvarintSize(e.DeadlineMs) + uvarintSize(e.Owner)
}

// expiry is the inverse of Expiry.encode.
func (r *entryReader) expiry() *Expiry {
	ttl := r.uvarint()
	if ttl == 0 {
		return nil
	}
	return &Expiry{TTLMs: ttl, DeadlineMs: r.uvarint(), Owner: r.uvarint()}
}

// FindByLease returns the live version, without its value, that has an expiry and the given lease ID.
func (b *Batch) FindByLease(lease uint64) (Version, bool, error) {
	if b.err != nil {
		return Version{}, false, b.err
	}

	key := b.view.keyOfLease(lease)
	if key == nil {
		err := catchFaults(func() error {
			r, err := b.fileReader()
			if err == nil {
				key, err = r.keyOfLease(lease)
			}
			return err
		})
		if err != nil {
			b.err = b.store.fail(err)
			return Version{}, false, b.err
		}
	}
	if key == nil {
		return Version{}, false, nil
	}

	// The index of an older layer may be outdated. That depends on the timing of checkpoints, so this lookup takes no hint.
	rec, err := b.findRecord(key)
	if err != nil || rec.lease != lease || rec.expiry == nil {
		return Version{}, false, err
	}
	return rec.meta().version(key), true, nil
}

// FindByLease returns the live version that has an expiry and the given lease ID.
func (s *Store) FindByLease(ctx context.Context, lease uint64) (Version, bool, error) {
	var key []byte
	err := s.readExpiryIndex(ctx, func(v *view, r *fileReader) (err error) {
		key = v.keyOfLease(lease)
		if key == nil {
			key, err = r.keyOfLease(lease)
		}
		return err
	})
	if err != nil || key == nil {
		return Version{}, false, err
	}

	v, _, err := s.Get(ctx, key, 0 /* rev */)
	if err != nil || v.Lease != lease || v.Expiry == nil {
		return Version{}, false, err
	}
	return v, true, nil
}

// readExpiryIndex calls read with the current view and a reader of its file.
func (s *Store) readExpiryIndex(ctx context.Context, read func(*view, *fileReader) error) error {
	for {
		if err := s.checkUsable(); err != nil {
			return err
		}

		v := s.view.Load()
		r, err := s.acquireReader(ctx, v.file)
		if errors.Is(err, errFileReplaced) {
			continue
		}
		if err == nil {
			err = catchFaults(func() error { return read(v, r) })
			s.releaseReader(v.file, r)
		}
		if err != nil {
			return s.readError(ctx, "read the TTLs of", err)
		}
		return nil
	}
}

// DueKey is a key with a TTL.
type DueKey struct {
	DuePosition
	Key []byte
}

// DuePage is a page of the keys with a TTL, in the order of their deadlines.
type DuePage struct {
	Keys []DueKey
	// Next is where the next page begins: no further key precedes it. After the last key, it is EndOfDueKeys.
	Next DuePosition
}

// maxDueBytes limits the keys that one page takes from the data file, and from each memtable.
const maxDueBytes = 1 << 20

// EndOfDueKeys follows the positions of all keys.
var EndOfDueKeys = DuePosition{DeadlineMs: math.MaxUint64}

// DueKeys returns up to limit keys from a position on whose deadlines are below clockMs, including keys in slots that the
// shard does not own. A page may be empty although more keys are due. It may have keys that a concurrent batch has changed,
// but omits no key that has the same position throughout the call.
func (s *Store) DueKeys(ctx context.Context, from DuePosition, clockMs uint64, limit int) (DuePage, error) {
	var page DuePage
	err := s.readExpiryIndex(ctx, func(v *view, r *fileReader) error {
		scan := dueScan{page: DuePage{Next: EndOfDueKeys}, seed: s.seed, clockMs: clockMs, limit: limit}

		// Read the layers in this order, because a batch may move a key to the active memtable meanwhile.
		memtables := []*memtable{v.active}
		if v.frozen != nil {
			memtables = []*memtable{v.frozen, v.active}
		}
		if err := r.scanDue(from, scan.collector(memtables)); err != nil {
			return err
		}
		for i, m := range memtables {
			m.scanDue(from, scan.collector(memtables[i+1:]))
		}

		page = scan.merge()
		return nil
	})
	return page, err
}

// dueScan merges the due keys of the data file and the memtables into a page.
type dueScan struct {
	page    DuePage
	seed    maphash.Seed
	clockMs uint64
	limit   int
}

// collector returns the function that takes the index entries of one layer, until it returns false. It skips the keys that
// a newer layer has.
func (s *dueScan) collector(newer []*memtable) func(DuePosition, []byte) bool {
	steps, bytes := 0, 0
	return func(position DuePosition, key []byte) bool {
		if position.compare(s.page.Next) >= 0 {
			return false
		}
		if steps == s.limit || bytes >= maxDueBytes || position.DeadlineMs >= s.clockMs {
			s.page.Next = position
			return false
		}
		steps++
		bytes += len(key)

		hash := maphash.Bytes(s.seed, key)
		if !slices.ContainsFunc(newer, func(m *memtable) bool { return m.findWithLock(hash, key) != nil }) {
			s.page.Keys = append(s.page.Keys, DueKey{position, slices.Clone(key)})
		}
		return true
	}
}

// merge sorts the keys, and drops those that belong to the next page.
func (s *dueScan) merge() DuePage {
	keys, next := s.page.Keys, s.page.Next
	keys = slices.DeleteFunc(keys, func(k DueKey) bool { return k.compare(next) >= 0 })
	slices.SortFunc(keys, func(a, b DueKey) int { return a.compare(b.DuePosition) })
	if len(keys) > s.limit {
		return DuePage{Keys: keys[:s.limit], Next: keys[s.limit].DuePosition}
	}
	return DuePage{Keys: keys, Next: next}
}
