package store

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"go.etcd.io/bbolt"
	berrors "go.etcd.io/bbolt/errors"
)

// Large values are stored out of line. Otherwise, a page of `cur` with such values would be rewritten whenever one of them
// or a neighboring key changes.
//
// Each large value has its own bucket, and so its own pages. They are written once and never copied. The bucket is in
// `val` while the version is live. When the version is replaced, its record moves to a segment of `hist`, the history,
// and the bucket to the segment of `old` with the same number. Both segments are dropped together.
//
// The name of the bucket consists of the key and the revision of the version. The bucket has a single pair, whose key is
// the CRC32C of name and value.
var (
	valBucket = []byte("val")
	oldBucket = []byte("old")
)

// valueOverhead is the number of bytes before the value on its first page: bbolt's headers and the checksum.
const valueOverhead = boltHeaderSize + boltElementSize + 4

// reservedKeyBytes is the space on a page that is reserved for a key and its record, in addition to the value.
const reservedKeyBytes = 80

// maxValuesReadAhead is how many old values are read ahead at a time before they are dropped.
const maxValuesReadAhead = 128

// externalBytes returns how many bytes of an n-byte value are stored out of line. The result is 0 if two such values fit
// on a page with their keys. A short tail that would need a page of its own stays inline.
//
// With pages of 4 KiB, a value of 1,000 bytes is inline, and one of 3,000 bytes is all out of line. Of 8,192 bytes, 8,156 fill
// two pages, and the last 36 stay in the record.
func externalBytes(n, pageSize int) int {
	if n < pageSize/2-reservedKeyBytes {
		return 0
	}
	onFullPages := (n+valueOverhead)/pageSize*pageSize - valueOverhead
	if tail := n - onFullPages; tail <= pageSize/8 {
		return onFullPages
	}
	return n
}

// appendValueName appends the name of the bucket for the value of a version.
func appendValueName(dst, key []byte, rev uint64) []byte {
	return binary.BigEndian.AppendUint64(append(dst, key...), rev)
}

// valueReader reads large values in one transaction.
type valueReader struct {
	tx   *bbolt.Tx
	file *file
	val  *bbolt.Bucket // opened on first use
	name []byte
}

// copyRecord returns the record of key with a copy of its whole value.
func (r *valueReader) copyRecord(key []byte, rec record) (record, error) {
	var value []byte
	if rec.externalLength == 0 {
		value = make([]byte, 0, len(rec.value))
	} else {
		var err error
		value, err = r.readExternal(key, rec)
		if err != nil {
			return record{}, fmt.Errorf("value of key %q at %d: %w", key, rec.modRevision, err)
		}
	}

	rec.value = append(value, rec.value...)
	rec.externalLength = 0
	rec.oldSegmentPlusOne = 0
	return rec, nil
}

// readExternal reads the external part of a value, and returns it in a slice with capacity for the rest. It reads from the
// file and not from the memory map, which would wait for the disk once for each page.
func (r *valueReader) readExternal(key []byte, rec record) ([]byte, error) {
	parent, err := r.parentBucket(rec)
	if err != nil {
		return nil, err
	}
	r.name = appendValueName(r.name[:0], key, rec.modRevision)
	b := parent.Bucket(r.name)
	if b == nil {
		return nil, fmt.Errorf("%w: it is missing", errInconsistent)
	}

	// pair is the 4-byte checksum followed by the value.
	var pair []byte
	size := 4 + int(rec.externalLength)
	if b.Root() == 0 {
		// bbolt stores small buckets in their parent. This one became small when a rewrite gave the file larger pages.
		sum, value := b.Cursor().First()
		pair = slices.Concat(sum, value)
		if len(pair) != size {
			return nil, fmt.Errorf("%w: %d bytes instead of %d", ErrCorrupt, len(pair), size)
		}
	} else {
		offset := int64(b.Root())*r.file.pageSize + valueOverhead - 4
		if offset+int64(size) > r.tx.Size() {
			return nil, fmt.Errorf("%w: it lies beyond the end", ErrCorrupt)
		}
		pair = make([]byte, size, size+len(rec.value))
		if _, err := r.file.handle.ReadAt(pair, offset); err != nil {
			return nil, fmt.Errorf("read data file: %w", err)
		}
	}

	sum, value := pair[:4], pair[4:]
	if binary.BigEndian.Uint32(sum) != keyedChecksum(r.name, value) {
		return nil, fmt.Errorf("%w: checksum does not match", ErrCorrupt)
	}
	return value, nil
}

// parentBucket returns the parent of the bucket with the external value of a record.
func (r *valueReader) parentBucket(rec record) (b *bbolt.Bucket, err error) {
	if rec.oldSegmentPlusOne > 0 {
		if old := r.tx.Bucket(oldBucket); old != nil {
			b = old.Bucket(segmentName(uint64(rec.oldSegmentPlusOne - 1)))
		}
	} else {
		if r.val == nil {
			r.val = r.tx.Bucket(valBucket)
		}
		b = r.val
	}
	if b == nil {
		return nil, fmt.Errorf("%w: there are no large values", errInconsistent)
	}
	return b, nil
}

// valueWriter writes the large values of a checkpoint, and deletes those that can no longer be read.
type valueWriter struct {
	file       *file
	val        *bbolt.Bucket // nil if the file format stores all values inline
	old        segmentWriter
	movedToOld int // number of values that were added to old
	pageSize   int
	name       []byte
}

// open prepares the writer. Without it, all values stay with their keys.
func (w *valueWriter) open(tx *bbolt.Tx, f *file) {
	w.file = f
	w.val = tx.Bucket(valBucket)
	w.pageSize = int(f.pageSize)
	w.val.FillPercent = curFillPercent
	w.old = segmentWriter{name: "old", parent: tx.Bucket(oldBucket), fillPercent: histFillPercent}
}

// put writes the value of a live version if it is large, and removes the external part from the record.
func (w *valueWriter) put(key []byte, r *record) error { return w.putInto(w.val, key, r) }

func (w *valueWriter) putInto(parent *bbolt.Bucket, key []byte, r *record) error {
	if w.val == nil {
		return nil
	}
	n := externalBytes(len(r.value), w.pageSize)
	if n == 0 {
		return nil
	}

	w.name = appendValueName(w.name[:0], key, r.modRevision)
	b, err := parent.CreateBucket(w.name)
	if err != nil {
		return fmt.Errorf("value of key %q at %d: %w: %w", key, r.modRevision, errInconsistent, err)
	}
	value := r.value[:n:n]
	checksum := binary.BigEndian.AppendUint32(nil, keyedChecksum(w.name, value))
	if err := b.Put(checksum, value); err != nil {
		return err
	}
	r.externalLength = uint32(n)
	r.value = r.value[n:]
	return nil
}

// moveToOld puts the value of a replaced version into a segment of `old`. The value is in `val`, or not in the file yet.
func (w *valueWriter) moveToOld(segment uint64, key []byte, r *record) error {
	fitsInline := w.val == nil || externalBytes(len(r.value), w.pageSize) == 0
	if r.externalLength == 0 && fitsInline {
		return nil
	}

	b, err := w.old.openSegment(segment)
	if err != nil {
		return err
	}
	w.movedToOld++
	if r.externalLength == 0 {
		return w.putInto(b, key, r)
	}
	w.name = appendValueName(w.name[:0], key, r.modRevision)
	return w.wrapMissing(key, r, w.val.MoveBucket(w.name, b))
}

// drop deletes the value of a live version.
func (w *valueWriter) drop(key []byte, r *record) error {
	if r.externalLength == 0 {
		return nil
	}
	w.name = appendValueName(w.name[:0], key, r.modRevision)
	return w.wrapMissing(key, r, w.val.DeleteBucket(w.name))
}

func (w *valueWriter) wrapMissing(key []byte, r *record, err error) error {
	if errors.Is(err, berrors.ErrBucketNotFound) {
		err = fmt.Errorf("value of key %q at %d: %w: it is missing", key, r.modRevision, errInconsistent)
	}
	return err
}

// dropValues calls drop for each value in a segment of `old`, until drop returns false. It makes the kernel read the values
// ahead, because drop would wait for the disk once for each.
func (w *valueWriter) dropValues(
	segment []byte, drop func(parent *bbolt.Bucket, name []byte) (more bool, err error),
) (more bool, err error) {
	b := w.old.parent.Bucket(segment)
	for {
		var names [][]byte
		c := b.Cursor()
		for name, _ := c.First(); name != nil && len(names) < maxValuesReadAhead; name, _ = c.Next() {
			names = append(names, bytes.Clone(name))
		}
		if len(names) == 0 {
			return true, nil
		}

		for _, name := range names {
			offset := int64(b.Bucket(name).Root()) * w.file.pageSize
			readAhead(w.file.handle, offset, 1 /* n */)
		}
		for _, name := range names {
			if more, err := drop(b, name); !more || err != nil {
				return more, err
			}
		}
	}
}
