package store

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"
	"math/bits"
	"slices"

	"github.com/cespare/xxhash/v2"
	"github.com/tidwall/btree"
	"go.etcd.io/bbolt"

	"github.com/kvd-io/kvd/proto/slot"
)

// The live keys with a TTL are indexed twice: by deadline, to find those that are due, and by lease ID, because clients can
// name a TTL by that ID. In the data file, all integers are big-endian, and each value ends with a checksum:
//
//	due   deadline | lease  ->  key
//	ttl   lease             ->  deadline
//
// Each memtable indexes its own newest versions. An entry of an older layer is outdated if a newer layer has its key, and
// the next checkpoint removes it.
var (
	dueBucket = []byte("due")
	ttlBucket = []byte("ttl")
)

const (
	// expiryOverhead is the memory for a TTL and its index entries. It also covers their size in the file, without the key.
	expiryOverhead = 96
	// expiryFillPercent is high, because most entries are appended.
	expiryFillPercent = 0.95
)

// DuePosition is the position of a key in the order of deadlines.
type DuePosition struct {
	DeadlineMs uint64
	Lease      uint64
}

func positionOf(r *record) DuePosition { return DuePosition{r.expiry.DeadlineMs, r.lease} }

// leaseOrder moves the slot of a lease ID to the lowest bits. New IDs then sort last, and a checkpoint changes few pages.
func leaseOrder(lease uint64) uint64 { return bits.RotateLeft64(lease, 64-slot.LeaseSlotShift) }

func (p DuePosition) compare(q DuePosition) int {
	if p.DeadlineMs != q.DeadlineMs {
		return cmp.Compare(p.DeadlineMs, q.DeadlineMs)
	}
	return cmp.Compare(leaseOrder(p.Lease), leaseOrder(q.Lease))
}

// appendDueKey appends the key in `due`. Its two halves are the value and the key in `ttl`.
func (p DuePosition) appendDueKey(dst []byte) []byte {
	dst = binary.BigEndian.AppendUint64(dst, p.DeadlineMs)
	return binary.BigEndian.AppendUint64(dst, leaseOrder(p.Lease))
}

// decodeDueEntry verifies and decodes an entry of `due`.
func decodeDueEntry(k, v []byte) (p DuePosition, key []byte, err error) {
	if len(k) != 16 {
		return p, nil, fmt.Errorf("due: key %x: %w", k, ErrCorrupt)
	}
	p.DeadlineMs = binary.BigEndian.Uint64(k)
	p.Lease = bits.RotateLeft64(binary.BigEndian.Uint64(k[8:]), slot.LeaseSlotShift)
	key, err = verifyChecksum(k, v)
	return p, key, err
}

func verifyIndexEntry(k, v []byte) error {
	_, err := verifyChecksum(k, v)
	return err
}

// memExpiries indexes the newest versions of a memtable that have a TTL. Most entries are appended to both trees, which takes
// less time than an insertion into a large map.
type memExpiries struct {
	byDeadline, byLease *btree.BTreeG[dueEntry]
}

func newMemExpiries() memExpiries {
	byDeadline := func(a, b dueEntry) bool { return a.position.compare(b.position) < 0 }
	byLease := func(a, b dueEntry) bool { return leaseOrder(a.position.Lease) < leaseOrder(b.position.Lease) }
	options := btree.Options{NoLocks: true}
	return memExpiries{btree.NewBTreeGOptions(byDeadline, options), btree.NewBTreeGOptions(byLease, options)}
}

type dueEntry struct {
	position DuePosition
	entry    *keyEntry
}

// indexExpiry updates the index for the newest version of a key, and returns the memory that this takes.
func (m *memtable) indexExpiry(v *version) (size int64) {
	old := v.olderVersion
	hadExpiry := old != nil && old.expiry != nil
	m.needsExpiryFormat = m.needsExpiryFormat || v.expiry != nil || v.expired
	if v.expiry == nil && !hadExpiry {
		return 0
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	index := &m.expiries
	if index.byLease == nil {
		*index = newMemExpiries()
	}

	if hadExpiry {
		replaced := dueEntry{position: positionOf(&old.record)}
		index.byDeadline.Delete(replaced)
		index.byLease.Delete(replaced)
	}
	if v.expiry == nil {
		return 0
	}

	added := dueEntry{positionOf(&v.record), v.entry}
	index.byDeadline.Load(added)
	index.byLease.Load(added)
	return int64(expiryOverhead + len(v.entry.key))
}

// scanDue calls yield for the keys with a TTL from a position on, until it returns false.
func (m *memtable) scanDue(from DuePosition, yield func(DuePosition, []byte) bool) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	if index := m.expiries.byDeadline; index != nil {
		index.Ascend(dueEntry{position: from}, func(e dueEntry) bool { return yield(e.position, e.entry.key) })
	}
}

// keyOfLease returns the key that a memtable lists under a lease ID, or nil.
func (v *view) keyOfLease(lease uint64) []byte {
	if key := v.active.keyOfLease(lease); key != nil || v.frozen == nil {
		return key
	}
	return v.frozen.keyOfLease(lease)
}

func (m *memtable) keyOfLease(lease uint64) []byte {
	m.mu.RLock()
	defer m.mu.RUnlock()
	if index := m.expiries.byLease; index != nil {
		if e, found := index.Get(dueEntry{position: DuePosition{Lease: lease}}); found {
			return e.entry.key
		}
	}
	return nil
}

// scanDue is like memtable.scanDue.
func (r *fileReader) scanDue(from DuePosition, yield func(DuePosition, []byte) bool) error {
	due := r.tx.Bucket(dueBucket)
	if due == nil {
		return nil // the file has an older format
	}

	entries := bucketIterator{cursor: due.Cursor(), verify: verifyIndexEntry, span: span{start: from.appendDueKey(nil)}}
	for {
		if err := entries.next(); err != nil || entries.currentKey == nil {
			return err
		}
		position, key, err := decodeDueEntry(entries.currentKey, entries.currentValue)
		if err != nil || !yield(position, key) {
			return err
		}
	}
}

// keyOfLease returns a copy of the key that the file lists under a lease ID, or nil.
func (r *fileReader) keyOfLease(lease uint64) ([]byte, error) {
	ttl := r.tx.Bucket(ttlBucket)
	if ttl == nil {
		return nil, nil // the file has an older format
	}

	name := binary.BigEndian.AppendUint64(nil, leaseOrder(lease))
	k, v, err := seekVerified(ttl.Cursor(), name, verifyIndexEntry)
	if !bytes.Equal(k, name) {
		return nil, err
	}
	deadline, err := verifyChecksum(k, v)
	if err != nil {
		return nil, err
	}

	dueKey := slices.Concat(deadline, name)
	key, err := verifyChecksum(dueKey, r.tx.Bucket(dueBucket).Get(dueKey))
	return slices.Clone(key), err
}

// expiryWriter collects a checkpoint's changes to `due` and `ttl`, so that they can be written in the order of these buckets.
type expiryWriter struct {
	removed, added []DueKey
}

// replace records that the live version of key changes. Either version may be empty or a tombstone.
func (w *expiryWriter) replace(key []byte, old, updated *record) {
	if old.expiry != nil && updated.expiry != nil && positionOf(old) == positionOf(updated) {
		return
	}
	if old.expiry != nil {
		w.removed = append(w.removed, DueKey{DuePosition: positionOf(old)})
	}
	if updated.expiry != nil {
		w.added = append(w.added, DueKey{positionOf(updated), key})
	}
}

// writeExpiries writes `due` and `ttl`.
func (w *checkpointWriter) writeExpiries() error {
	byDeadline := func(a, b DueKey) int { return a.compare(b.DuePosition) }
	err := w.updateIndex(dueBucket, byDeadline, func(dueKey, key []byte) (k, v []byte) { return dueKey, key })
	if err != nil {
		return err
	}

	byLease := func(a, b DueKey) int { return cmp.Compare(leaseOrder(a.Lease), leaseOrder(b.Lease)) }
	return w.updateIndex(ttlBucket, byLease, func(dueKey, _ []byte) (k, v []byte) { return dueKey[8:], dueKey[:8] })
}

// updateIndex applies the collected changes to one bucket. entry returns the bucket's entry for a key and its key in `due`.
func (w *checkpointWriter) updateIndex(name []byte, order func(a, b DueKey) int, entry func(dueKey, key []byte) (k, v []byte)) error {
	removed, added := w.expiries.removed, w.expiries.added
	if len(removed)+len(added) == 0 {
		return nil
	}
	bucket := w.tx.Bucket(name)
	bucket.FillPercent = expiryFillPercent
	buf := make([]byte, 0, 16) // bbolt copies keys

	// Remove first, because a lease may get another deadline.
	slices.SortFunc(removed, order)
	for _, due := range removed {
		k, _ := entry(due.appendDueKey(buf), nil /* key */)
		if err := bucket.Delete(k); err != nil {
			return err
		}
		w.pacer.maybePause()
	}

	slices.SortFunc(added, order)
	for _, due := range added {
		k, v := entry(due.appendDueKey(buf), due.Key)
		if err := bucket.Put(k, appendChecksum(k, append(w.arena.alloc(len(v)+4), v...))); err != nil {
			return err
		}
		w.pacer.maybePause()
	}
	return nil
}

// expirySum summarizes a set of TTLs, so that Check can compare the index with `cur` in constant memory.
type expirySum struct{ count, positions, keys uint64 }

func (s *expirySum) add(p DuePosition, key []byte) {
	dueKey := p.appendDueKey(nil)
	s.count++
	s.positions += xxhash.Sum64(dueKey)
	s.keys += xxhash.Sum64(append(dueKey, key...))
}

// checkExpiryIndex checks that `due` and `ttl` list exactly the live keys with a TTL.
func (c *checker) checkExpiryIndex(tx *bbolt.Tx) error {
	var due, ttl expirySum
	if formatOf(tx.Bucket(metaBucket)) >= expiryFormat {
		err := tx.Bucket(dueBucket).ForEach(func(k, v []byte) error {
			position, key, err := decodeDueEntry(k, v)
			due.add(position, key)
			return cmp.Or(err, c.countRecord())
		})
		if err != nil {
			return err
		}

		err = tx.Bucket(ttlBucket).ForEach(func(k, v []byte) error {
			deadline, err := verifyChecksum(k, v)
			ttl.count++
			ttl.positions += xxhash.Sum64(slices.Concat(deadline, k))
			return cmp.Or(err, c.countRecord())
		})
		if err != nil {
			return err
		}
	}

	if due != c.expiries || ttl.count != due.count || ttl.positions != due.positions {
		c.addFault("the index of TTLs does not match the keys: %d keys have a TTL, `due` lists %d, and `ttl` lists %d",
			c.expiries.count, due.count, ttl.count)
	}
	return nil
}
