package store

import (
	"encoding/binary"
	"fmt"
	"math"
)

// histBlock is a block of `hist/<segment>`: versions of one key, newest first, which one checkpoint has moved there. Each
// version is encoded as
//
//	distance to the oldest revision | version | distance to the create revision | lease | length of value | value
//
// in varints. For a tombstone, the version is 0 and nothing follows. In a block of externalBlockFormat, values may
// begin in the bucket `old` (see values.go), and the lease is followed by the length of that part. In a block of
// expiryBlockFormat, the Expiry follows that length, and a tombstone ends with 1 if the key has expired, or else 0.
//
// The key of the block in bbolt consists of the escaped key and the inverted revision of the oldest version. So the
// newest block of a key comes first. The blocks of a key never overlap. A search for a key and revision T finds the
// newest block that has versions at or below T, and so the version that was live at T.
//
// For example, key k has the blocks (k, ^40) with the versions [55 40], and (k, ^10) with [30 20 10], in this order. A read
// at 25 seeks (k, ^25), which sorts between them. It lands on the second block, skips 30, and returns 20.
type histBlock struct {
	entryReader
	segment        uint64
	format         byte
	escaped        []byte // the escaped key
	oldestRevision uint64
	lastRevision   uint64 // revision of the latest result of next
	begun          bool   // next has returned a version, or lastRevision was set
}

// openHistBlock verifies the block v of a segment, whose key in bbolt is k.
func openHistBlock(segment uint64, k, v []byte) (b histBlock, err error) {
	b.segment = segment
	b.escaped, b.oldestRevision, err = splitHistKey(k)
	if err != nil {
		return b, err
	}
	b.entryReader, err = openBlock(k, v, expiryBlockFormat)
	if err != nil {
		return b, fmt.Errorf("history of %s: %w", b.name(), err)
	}
	b.format = v[0]
	return b, nil
}

// next returns the next older version. ok is false after the last one and after an error. The value points into the block.
func (b *histBlock) next() (rec record, ok bool, err error) {
	if len(b.rest) == 0 {
		if !b.begun || b.lastRevision != b.oldestRevision {
			return record{}, false, b.corruptError()
		}
		return record{}, false, nil
	}

	rec.modRevision = b.oldestRevision + b.uvarint()
	rec.versionNumber = b.uvarint()
	if rec.versionNumber != 0 {
		rec.createRevision = rec.modRevision - b.uvarint()
		rec.lease = b.uvarint()
		if b.format >= externalBlockFormat {
			n := b.uvarint()
			b.failed = b.failed || n > math.MaxUint32
			rec.externalLength = uint32(n)
			if n > 0 {
				rec.oldSegmentPlusOne = uint32(b.segment + 1)
			}
		}
		if b.format >= expiryBlockFormat {
			rec.expiry = b.expiry()
		}
		rec.value = b.bytes(b.uvarint())
	} else if b.format >= expiryBlockFormat {
		rec.expired = b.uvarint() != 0
	}

	invalidRevisions := rec.modRevision < b.oldestRevision || rec.createRevision > rec.modRevision
	outOfOrder := b.begun && rec.modRevision >= b.lastRevision
	if b.failed || invalidRevisions || outOfOrder {
		return record{}, false, b.corruptError()
	}
	b.lastRevision = rec.modRevision
	b.begun = true
	return rec, true, nil
}

// versionAt returns the newest version at or below rev. rev must not be lower than the oldest version.
func (b *histBlock) versionAt(rev uint64) (record, error) {
	for {
		r, ok, err := b.next()
		if !ok || r.modRevision <= rev {
			return r, err
		}
	}
}

func (b *histBlock) corruptError() error {
	b.rest = nil
	return fmt.Errorf("history of %s: %w: invalid content", b.name(), errInconsistent)
}

// name describes the block in error messages.
func (b *histBlock) name() string {
	key, err := appendUnescaped(nil, b.escaped)
	if err != nil {
		key = b.escaped
	}
	return fmt.Sprintf("key %q from %d", key, b.oldestRevision)
}

// encodeHistBlock encodes versions as the block with key k. It appends to buf, which must be empty.
func encodeHistBlock(buf, k []byte, versions []record) []byte {
	oldest := versions[len(versions)-1].modRevision
	format := histFormat(versions)
	dst := append(buf, format)

	for i := range versions {
		r := &versions[i]
		dst = binary.AppendUvarint(dst, r.modRevision-oldest)
		dst = binary.AppendUvarint(dst, r.versionNumber)
		if r.tombstone() {
			switch {
			case r.expired:
				dst = append(dst, 1)
			case format >= expiryBlockFormat:
				dst = append(dst, 0)
			}
			continue
		}

		dst = binary.AppendUvarint(dst, r.modRevision-r.createRevision)
		dst = binary.AppendUvarint(dst, r.lease)
		if format >= externalBlockFormat {
			dst = binary.AppendUvarint(dst, uint64(r.externalLength))
		}
		if format >= expiryBlockFormat {
			dst = r.expiry.encode(dst)
		}
		dst = binary.AppendUvarint(dst, uint64(len(r.value)))
		dst = append(dst, r.value...)
	}
	return appendChecksum(k, dst)
}

// histFormat returns the oldest block format that can hold the versions.
func histFormat(versions []record) byte {
	format := byte(blockFormat)
	for i := range versions {
		switch r := &versions[i]; {
		case r.expiry != nil || r.expired:
			return expiryBlockFormat
		case r.externalLength > 0:
			format = externalBlockFormat
		}
	}
	return format
}

// histEntrySize returns the encoded size of a version in a block of the given format.
func histEntrySize(r *record, oldest uint64, format byte) int {
	n := uvarintSize(r.modRevision-oldest) + uvarintSize(r.versionNumber)
	if r.tombstone() {
		if format >= expiryBlockFormat {
			n++
		}
		return n
	}

	n += uvarintSize(r.modRevision-r.createRevision) + uvarintSize(r.lease)
	if format >= externalBlockFormat {
		n += uvarintSize(uint64(r.externalLength))
	}
	if format >= expiryBlockFormat {
		n += r.expiry.encodedSize()
	}
	return n + uvarintSize(uint64(len(r.value))) + len(r.value)
}

// histWriter writes the versions that a checkpoint replaces, key by key.
type histWriter struct {
	segmentWriter
	values            *valueWriter
	compactedRevision uint64
	arena             *arena
	boltKey           []byte

	segment  uint64   // segment of the versions below
	versions []record // versions of the current key, newest first
}

// add adds a version of key that was replaced at revision replacedAt. The versions of a key must come newest first, and be
// followed by flush.
//
// A compacted version is omitted if its whole segment is compacted. Otherwise it is written without its value, so that
// deleted and compacted data takes little space.
func (w *histWriter) add(key []byte, r record, replacedAt uint64) error {
	segment := segmentOf(replacedAt)
	if segmentBelow(segment, w.compactedRevision) {
		return w.values.drop(key, &r)
	}

	if segment != w.segment {
		if err := w.flush(key); err != nil {
			return err
		}
		w.segment = segment
	}

	if replacedAt <= w.compactedRevision {
		if err := w.values.drop(key, &r); err != nil {
			return err
		}
		r.value = nil
		r.externalLength = 0
	}
	if err := w.values.moveToOld(segment, key, &r); err != nil {
		return err
	}
	w.versions = append(w.versions, r)
	return nil
}

// flush writes the collected versions of key.
func (w *histWriter) flush(key []byte) error {
	if len(w.versions) == 0 {
		return nil
	}
	bucket, err := w.openSegment(w.segment)
	if err != nil {
		return err
	}

	// Fill blocks starting from the oldest version, because entries are encoded relative to a block's oldest revision.
	format := histFormat(w.versions)
	end := len(w.versions)
	for end > 0 {
		oldest := w.versions[end-1].modRevision
		entrySize := func(i int) int { return histEntrySize(&w.versions[i], oldest, format) }

		w.boltKey = appendHistKey(w.boltKey[:0], key, oldest) // bbolt copies keys
		start := end - 1
		size := blockOverhead + entrySize(end-1)
		for start > 0 {
			nextSize := entrySize(start - 1)
			if len(w.boltKey)+size+nextSize > maxBlockBytes {
				break
			}
			start--
			size += nextSize
		}

		block := encodeHistBlock(w.arena.alloc(size), w.boltKey, w.versions[start:end])
		if err := bucket.Put(w.boltKey, block); err != nil {
			return err
		}
		end = start
	}

	clear(w.versions)
	w.versions = w.versions[:0]
	return nil
}
