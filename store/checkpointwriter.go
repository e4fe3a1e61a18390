package store

import (
	"bytes"
	"fmt"
	"time"

	"go.etcd.io/bbolt"
)

// FillPercent of the buckets: how full bbolt leaves the pages that it splits. `chg` is almost only appended to. A segment
// of `hist` gets a few sorted passes and then no more writes. `cur` needs space for new keys.
const (
	curFillPercent  = 0.75
	histFillPercent = 0.9
	chgFillPercent  = 1.0
)

// arenaChunkBytes is the size of the blocks from which an arena takes its memory. bbolt keeps each record until the
// commit, so each needs its own memory, but one allocation serves many records.
const arenaChunkBytes = 256 << 10

// arena allocates memory that is freed as a whole.
type arena []byte

// alloc returns an empty slice with n bytes of capacity.
func (a *arena) alloc(n int) []byte {
	if n > len(*a) {
		if n > arenaChunkBytes/8 {
			return make([]byte, 0, n)
		}
		*a = make([]byte, arenaChunkBytes)
	}
	free := (*a)[:0:n]
	*a = (*a)[n:]
	return free
}

// checkpointWriter writes one frozenState in one transaction, bucket by bucket and in key order.
//
// For example, the file has key k at revision 10, and the memtable has a put of k at 20 and its deletion at 30:
//
//	cur    k is removed
//	hist   gets version 10 in the segment of 20, and version 20 and the tombstone in the segment of 30
//	chg    gets "put k at 20, replacing 10" and "delete k at 30, replacing 20"
//
// A version is filed under the revision that replaced it because only reads below that revision need it. Once a whole
// segment is below the compacted revision, it can be dropped without looking at its keys.
type checkpointWriter struct {
	tx         *bbolt.Tx
	frozen     *frozenState
	cur        *bbolt.Bucket
	curCursor  *bbolt.Cursor // over cur, to find the versions that are replaced
	hist       histWriter
	values     valueWriter
	chg        changeWriter
	expiries   expiryWriter
	arena      arena
	pacer      *pacer
	moreToDrop bool // see checkpointer
}

func newCheckpointWriter(tx *bbolt.Tx, f *frozenState, p *pacer) (*checkpointWriter, error) {
	w := &checkpointWriter{
		tx:     tx,
		frozen: f,
		cur:    tx.Bucket(curBucket),
		pacer:  p,
	}
	w.curCursor = w.cur.Cursor()
	w.cur.FillPercent = curFillPercent
	w.hist = histWriter{
		segmentWriter:     segmentWriter{name: "hist", parent: tx.Bucket(histBucket), fillPercent: histFillPercent},
		values:            &w.values,
		compactedRevision: f.state.CompactedRevision,
		arena:             &w.arena,
	}
	w.chg = changeWriter{
		segmentWriter: segmentWriter{name: "chg", parent: tx.Bucket(chgBucket), fillPercent: chgFillPercent},
		arena:         &w.arena,
	}

	durable, err := readState(tx.Bucket(metaBucket))
	if err != nil {
		return nil, err
	}
	// Replacing newer state with older state would lose writes permanently, because the log may already be truncated.
	if durable.AppliedIndex > f.state.AppliedIndex {
		return nil, fmt.Errorf("file is at entry %d, memory at %d: %w", durable.AppliedIndex, f.state.AppliedIndex, ErrOutOfOrder)
	}
	return w, nil
}

func (w *checkpointWriter) write() error {
	steps := []func() error{
		w.raiseFormat, w.writeKeys, w.writeExpiries, w.writeChanges, w.writeDedupe, w.writeRecords, w.dropOldSegments,
	}
	for _, step := range steps {
		if err := step(); err != nil {
			return err
		}
	}
	state := w.frozen.state
	return writeState(w.tx.Bucket(metaBucket), state)
}

// raiseFormat converts the file if it gets a new format, and then prepares for large values if the format has them.
func (w *checkpointWriter) raiseFormat() error {
	if w.frozen.format > 0 {
		if err := raiseFormat(w.tx, w.frozen.format); err != nil {
			return err
		}
	}
	if formatOf(w.tx.Bucket(metaBucket)) >= largeValuesFormat {
		w.values.open(w.tx, w.frozen.file)
	}
	return nil
}

// prefetchWindowKeys is the number of keys whose pages a checkpoint prefetches at a time, at most 16 MiB. Under memory
// pressure, the kernel would evict the pages of a whole checkpoint before they are used.
const prefetchWindowKeys = 4096

// writeKeys writes `cur` and `hist`.
func (w *checkpointWriter) writeKeys() error {
	m := w.frozen.memtable
	leaves := newLeafPrefetcher(w.frozen.file, w.cur)
	window := make([]*keyEntry, 0, min(m.keyCount, prefetchWindowKeys))
	window = m.appendEntries(window, nil /* from */, false /* after */, false /* reverse */)
	for len(window) > 0 {
		for _, e := range window {
			leaves.add(e.key)
			w.pacer.store.writeProgress.advance()
		}
		leaves.flush()

		for _, e := range window {
			if err := w.writeKey(e); err != nil {
				return err
			}
			w.pacer.workDone += workPerKey
			w.pacer.maybePause()
		}

		lastKey := window[len(window)-1].key
		window = m.appendEntries(window[:0], lastKey, true /* after */, false /* reverse */)
	}
	return nil
}

// writeKey writes the newest version of a key to `cur`, and all versions that it has replaced to `hist`.
func (w *checkpointWriter) writeKey(e *keyEntry) error {
	if err := w.writeReplaced(e); err != nil {
		return err
	}
	newest := e.newestVersion.Load()
	if newest.tombstone() {
		return w.cur.Delete(e.key) // no error if the key does not exist
	}
	rec := newest.record
	if err := w.values.put(e.key, &rec); err != nil {
		return err
	}
	buf := w.arena.alloc(rec.encodedSize())
	return w.cur.Put(e.key, rec.encode(buf, e.key))
}

// writeReplaced writes the replaced versions of a key to `hist`, newest first: those in the memtable, and the one that was
// live in the file.
func (w *checkpointWriter) writeReplaced(e *keyEntry) error {
	ver := e.newestVersion.Load()
	if ver.tombstone() {
		// A tombstone goes to `hist` immediately, because in `cur` every scan would have to skip it.
		if err := w.hist.add(e.key, ver.record, ver.modRevision); err != nil {
			return err
		}
	}

	for ver.olderVersion != nil {
		replacedAt := ver.modRevision
		ver = ver.olderVersion
		if ver.tombstone() {
			replacedAt = ver.modRevision
		}
		if err := w.hist.add(e.key, ver.record, replacedAt); err != nil {
			return err
		}
	}

	// A tombstone without the revision that it replaced comes from Batch.Forget. It has the revision of the live version,
	// which is dropped and leaves no history.
	forgotten := ver.tombstone() && ver.prevRevision == 0
	prev := ver.prevRevision
	if forgotten {
		prev = ver.modRevision
	}

	old, err := w.replacedRecord(e.key, prev)
	if err != nil {
		return err
	}
	w.expiries.replace(e.key, &old, &e.newestVersion.Load().record)

	switch {
	case forgotten:
		err = w.values.drop(e.key, &old)
	case prev != 0:
		err = w.hist.add(e.key, old, ver.modRevision)
	}
	if err != nil {
		return err
	}
	return w.hist.flush(e.key)
}

// replacedRecord reads the record of key from `cur`, and checks that its revision is mod (0 if the key should not exist).
// The check is needed because the memtable may have taken that revision from a wrong hint.
func (w *checkpointWriter) replacedRecord(key []byte, mod uint64) (rec record, err error) {
	if k, data := w.curCursor.Seek(key); bytes.Equal(k, key) {
		rec, err = decodeRecord(key, data)
		if err != nil {
			return record{}, err
		}
	}
	if rec.modRevision != mod {
		return record{}, fmt.Errorf("key %q: %w: it has revision %d, but the write that replaces it expected revision %d",
			key, errInconsistent, rec.modRevision, mod)
	}
	return rec, nil
}

// writeChanges writes `chg`.
func (w *checkpointWriter) writeChanges() error {
	return w.chg.write(w.frozen.memtable.versionSlabs(), w.frozen.state.CompactedRevision)
}

// writeDedupe writes the dedupe records of the clients that have changed.
func (w *checkpointWriter) writeDedupe() error {
	b := w.tx.Bucket(dedupeBucket)
	for _, blob := range w.frozen.dedupeBlobs {
		k := segmentName(blob.Client)
		if blob.Data == nil {
			if err := b.Delete(k); err != nil {
				return err
			}
			continue
		}
		if err := b.Put(k, appendChecksum(k, blob.Data)); err != nil {
			return err
		}
	}
	return nil
}

// writeRecords writes the state machine's records that have changed.
func (w *checkpointWriter) writeRecords() error {
	for kind, changes := range w.frozen.recordChanges {
		if err := writeRecords(w.tx, RecordKind(kind), changes); err != nil {
			return err
		}
	}
	return nil
}

// bytesPerHistoryDrop is the memtable size for which a checkpoint gets one Config.maxHistoryDropTime. Large checkpoints are
// rare, so each must be able to drop as much history as it adds.
const bytesPerHistoryDrop = 2 << 20

// dropOldSegments drops segments that are older than the compacted revision. There may be thousands, and dropping one
// takes long if it is on disk and not in memory. So it stops at a time limit, and the next checkpoint
// continues after a pause for the other stores of the node. But it always drops at least one segment, and twice as many
// large values as this checkpoint has added to `old`, so that old data cannot pile up.
func (w *checkpointWriter) dropOldSegments() error {
	store := w.pacer.store
	timer := startStopwatch()
	pausedBefore := w.pacer.totalPause
	timeShares := max(w.frozen.memtable.bytes.Load()/bytesPerHistoryDrop, 1)
	timeLimit := store.config.maxHistoryDropTime * time.Duration(timeShares)

	kinds := []*segmentWriter{&w.hist.segmentWriter, &w.chg.segmentWriter}
	if w.values.val != nil {
		kinds = append(kinds, &w.values.old)
	}

	dropped := 0
	minDropped := 0
	for _, s := range kinds {
		if s == &w.values.old {
			dropped = 0
			minDropped = 2 * w.values.movedToOld
		}
		err := w.forEachOldSegment(s, func(parent *bbolt.Bucket, name []byte) (more bool, err error) {
			paused := w.pacer.totalPause - pausedBefore
			if dropped > minDropped && timer.elapsed()-paused > timeLimit {
				w.moreToDrop = true
				return false, nil
			}

			if err := parent.DeleteBucket(name); err != nil {
				return false, err
			}
			w.pacer.maybePause()
			dropped++
			store.config.onStep("checkpoint:dropped")
			return true, nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// forEachOldSegment calls drop for each segment that is older than the compacted revision, until drop returns false.
func (w *checkpointWriter) forEachOldSegment(
	s *segmentWriter, drop func(parent *bbolt.Bucket, name []byte) (more bool, err error),
) error {
	old, err := s.droppableSegments(w.frozen.state.CompactedRevision)
	if err != nil {
		return err
	}

	for _, name := range old {
		if s == &w.values.old { // drop the values one by one, because there may be many
			if more, err := w.values.dropValues(name, drop); !more || err != nil {
				return err
			}
		}
		if more, err := drop(s.parent, name); !more || err != nil {
			return err
		}
	}
	return nil
}

// segmentWriter creates and caches the segments of `hist`, `chg` or `old`: buckets for about 16 seconds of revisions each.
// Most writes go to the segment that was used last.
type segmentWriter struct {
	name        string
	parent      *bbolt.Bucket
	fillPercent float64
	currentID   uint64        // id of the current segment
	current     *bbolt.Bucket // most recently used segment, or nil
}

func (s *segmentWriter) openSegment(id uint64) (*bbolt.Bucket, error) {
	if s.current != nil && s.currentID == id {
		return s.current, nil
	}

	b, err := s.parent.CreateBucketIfNotExists(segmentName(id))
	if err != nil {
		return nil, err
	}
	b.FillPercent = s.fillPercent
	s.currentID = id
	s.current = b
	return b, nil
}

// droppableSegments returns the names of the segments that can no longer be read. The caller must not write to any segment
// afterwards.
func (s *segmentWriter) droppableSegments(compactedRevision uint64) (old [][]byte, err error) {
	c := s.parent.Cursor()
	for k, _ := c.First(); k != nil; k, _ = c.Next() {
		id, err := segmentID(k)
		if err != nil {
			return nil, err
		}
		if !segmentBelow(id, compactedRevision) {
			break
		}
		if n := len(old); n > 0 && bytes.Compare(old[n-1], k) >= 0 {
			return nil, fmt.Errorf("%s: %w", s.name, keyOrderError(k, old[n-1]))
		}
		old = append(old, append([]byte(nil), k...))
	}
	s.current = nil
	return old, nil
}
