package store

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"math"

	"go.etcd.io/bbolt"
)

// fileReader is a read transaction with the cursors that reads need. Only one goroutine may use it at a time. Its results
// point into the memory map of the file, so copy them before the reader is released.
//
// The bucket `cur` has the live version of each key. `hist` has the older ones, each in the segment (a range of revisions)
// in which it was replaced. Suppose that segments span 100 revisions, and a key was written at 50, 150 and 320:
//
//	hist/1: version 50    hist/3: version 150    cur: version 320
//
// A read at 400 is served by `cur`. A read at 200 finds that version too new, searches the segments from the last one down
// to 2, and returns version 150. Segment 1 cannot matter, because all its versions were replaced before 200.
type fileReader struct {
	valueReader
	generation        uint64 // generation of the file when the transaction began, or an earlier one
	appliedIndex      uint64 // applied index of the checkpoint that the transaction sees
	revision          uint64 // revision of that checkpoint
	compactedRevision uint64 // older history may be missing in the file
	curCursor         *bbolt.Cursor
	curLeaves         *leafPrefetcher // created on first use
	segments          []histSegment   // opened segments of `hist`, in ascending order
	lowestOpenSegment uint64          // all segments with this id or a higher one are in segments
	scratch           []byte
}

// histSegment is an open segment of `hist`.
type histSegment struct {
	id     uint64
	bucket *bbolt.Bucket
	cursor *bbolt.Cursor
}

// newFileReader begins a read transaction. The caller is a registered user of f.
func newFileReader(f *file) (*fileReader, error) {
	// Load the generation first. If a commit follows before the transaction begins, the reader looks older than it is, and
	// the pool merely closes it too early.
	r := &fileReader{
		valueReader:       valueReader{file: f},
		generation:        f.generation.Load(),
		lowestOpenSegment: math.MaxUint64,
	}
	err := catchFaults(func() error {
		tx, err := f.beginReadTx()
		if err != nil {
			return err
		}
		r.tx = tx

		state, err := readState(tx.Bucket(metaBucket))
		if err != nil {
			return err
		}
		r.appliedIndex = state.AppliedIndex
		r.revision = state.Revision
		r.compactedRevision = state.CompactedRevision
		r.curCursor = tx.Bucket(curBucket).Cursor()
		return nil
	})
	if err != nil {
		if r.tx != nil {
			r.close()
		}
		return nil, fmt.Errorf("begin read: %w", err)
	}
	return r, nil
}

// close ends the transaction.
func (r *fileReader) close() {
	// Rollback of a read transaction fails only if the transaction has already ended.
	_ = r.tx.Rollback()
}

// findLive returns the record of key in `cur`.
func (r *fileReader) findLive(key []byte) (record, bool, error) {
	k, v, err := seekVerified(r.curCursor, key, verifyRecord)
	if k == nil || !bytes.Equal(k, key) {
		return record{}, false, err
	}
	rec, err := decodeRecord(key, v)
	return rec, err == nil, err
}

// findAt returns the version of key at a revision. ok is false if the key did not exist. If the file may lack history of that
// revision, the error is a *CompactedError.
func (r *fileReader) findAt(key []byte, rev uint64) (record, bool, error) {
	if rev < r.compactedRevision {
		return record{}, false, &CompactedError{OldestRevision: r.compactedRevision}
	}

	rec, ok, err := r.findLive(key)
	visible := ok && rec.modRevision <= rev
	needsHistory := !visible && rev < r.revision
	if err != nil || !needsHistory {
		return rec, visible, err
	}

	// The version that was live at rev was replaced later, so it is in rev's segment or a later one.
	return r.findInHistory(key, rev, segmentOf(rev))
}

// findAtOrNone is like findAt, but returns an empty record or a tombstone if the key did not exist.
func (r *fileReader) findAtOrNone(key []byte, rev uint64) (record, error) {
	rec, ok, err := r.findAt(key, rev)
	if !ok {
		return record{}, err
	}
	return rec, err
}

// findAtOrTombstone is like findAt, but if the key was deleted, it also finds the tombstone. The record is empty if
// there is neither a version nor a tombstone. Segments that are about to be dropped are not read: they may still have
// an old version of the key when newer ones are already gone.
func (r *fileReader) findAtOrTombstone(key []byte, rev uint64) (record, error) {
	rec, ok, err := r.findAt(key, rev)
	foundNothing := !ok && rec.modRevision == 0
	if err == nil && foundNothing {
		rec, _, err = r.findInHistory(key, min(rev, r.revision), segmentOf(r.compactedRevision))
	}
	return rec, err
}

// findInHistory returns the newest version at or below rev in the segments of `hist` from first on. It searches the last
// segment first, because later segments have the newer versions of a key.
func (r *fileReader) findInHistory(key []byte, rev, first uint64) (rec record, ok bool, err error) {
	segments, err := r.segmentsFrom(first)
	if err != nil {
		return record{}, false, err
	}

	r.scratch = appendHistKey(r.scratch[:0], key, rev)
	for i := len(segments) - 1; i >= 0; i-- {
		rec, err = segments[i].find(r.scratch, rev)
		if err != nil || rec.modRevision != 0 {
			live := err == nil && !rec.tombstone()
			return rec, live, err
		}
	}
	return record{}, false, nil
}

// findVersion returns the version of key with exactly the revision rev, or an empty record. The version must not have been
// replaced before segment first. Most changes are followed by another one soon, so it searches this segment first.
func (r *fileReader) findVersion(key []byte, rev, first uint64) (record, error) {
	rec, _, err := r.findLive(key)
	if err != nil || rec.modRevision == rev {
		return rec, err
	}

	segments, err := r.segmentsFrom(first)
	if err != nil {
		return record{}, err
	}
	r.scratch = appendHistKey(r.scratch[:0], key, rev)
	for _, segment := range segments {
		rec, err = segment.find(r.scratch, rev)
		if err != nil || rec.modRevision == rev {
			return rec, err
		}
	}
	return record{}, nil
}

// find returns the newest version at or below rev in the segment, or an empty record. histKey is the result of
// appendHistKey for the key and rev.
func (s *histSegment) find(histKey []byte, rev uint64) (record, error) {
	k, v, err := seekVerified(s.cursor, histKey, verifyHistBlock)
	if err != nil {
		return record{}, err
	}
	// A history key ends with an 8-byte revision.
	sameKey := len(k) == len(histKey) && bytes.HasPrefix(k, histKey[:len(histKey)-8])
	if !sameKey {
		return record{}, nil
	}

	b, err := openHistBlock(s.id, k, v)
	if err != nil {
		return record{}, err
	}
	return b.versionAt(rev)
}

// segmentsFrom returns the segments of `hist` from id first on. It opens only those, because most reads need just a few of
// several dozen.
func (r *fileReader) segmentsFrom(first uint64) ([]histSegment, error) {
	if first < r.lowestOpenSegment {
		if err := r.openSegmentsFrom(first); err != nil {
			return nil, err
		}
	}

	i := 0
	for i < len(r.segments) && r.segments[i].id < first {
		i++
	}
	return r.segments[i:], nil
}

// openSegmentsFrom extends r.segments down to id first.
func (r *fileReader) openSegmentsFrom(first uint64) error {
	hist := r.tx.Bucket(histBucket)
	c := hist.Cursor()
	var older []histSegment
	minNextID := uint64(0) // lowest valid id of the next segment

	// Do not use Seek, which may loop forever in a corrupt file.
	for name, _ := c.First(); name != nil; name, _ = c.Next() {
		id, err := segmentID(name)
		if err != nil {
			return err
		}
		if id < minNextID {
			return fmt.Errorf("hist: %w: segment %d after %d", ErrCorrupt, id, minNextID-1)
		}
		minNextID = id + 1

		if id < first {
			continue
		}
		if id >= r.lowestOpenSegment {
			break
		}

		b := hist.Bucket(name)
		if b == nil {
			return fmt.Errorf("hist: %w: %d is not a segment", ErrCorrupt, id)
		}
		older = append(older, histSegment{id: id, bucket: b, cursor: b.Cursor()})
	}
	r.segments = append(older, r.segments...)
	r.lowestOpenSegment = first
	return nil
}

// segmentName returns the name of a segment's bucket.
func segmentName(id uint64) []byte { return binary.BigEndian.AppendUint64(nil, id) }

func segmentID(name []byte) (uint64, error) {
	if len(name) != 8 {
		return 0, fmt.Errorf("segment name %x: %w", name, ErrCorrupt)
	}
	return binary.BigEndian.Uint64(name), nil
}
