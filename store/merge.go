package store

import (
	"bytes"
	"fmt"
	"math"

	"github.com/kvd-io/kvd/proto/reserved"
)

// latestRevision is the revision at which reads return the newest version.
const latestRevision = math.MaxUint64

// span is a range of keys, and the direction in which it is read.
type span struct {
	start, end []byte // [start, end); an empty end is the end of the key space
	reverse    bool
}

// endsBefore reports whether key comes after the end of the span, in its direction.
func (s span) endsBefore(key []byte) bool {
	if s.reverse {
		return bytes.Compare(key, s.start) < 0
	}
	return len(s.end) > 0 && bytes.Compare(key, s.end) >= 0
}

// after returns the part of the span that follows the interval [start, end) in its direction, or nil if none does.
func (s span) after(start, end []byte) *span {
	if s.reverse {
		s.end = bytes.Clone(start)
	} else {
		s.start = end
	}
	if len(s.end) > 0 && bytes.Compare(s.start, s.end) >= 0 {
		return nil
	}
	return &s
}

// layerResult is the result of looking up a key at a revision in one layer.
type layerResult struct {
	found bool // the layer holds a version or tombstone, so older layers are irrelevant
	live  bool // the key existed at the revision
	record
}

// layer iterates over the distinct keys of one memtable or bucket. A key is valid until the next call to next.
type layer interface {
	// next moves to the next key. It returns false after the last one and after an error.
	next() (bool, error)
	key() []byte
	// find returns the version of the current key.
	find() (layerResult, error)
}

// mergeIterator iterates over all keys of a view in order, and finds the version of each that is visible at a revision.
// It also returns deleted keys, so that the caller can limit the number of steps.
//
// It is a k-way merge, as in an LSM tree. The layers are the memtables, the file's live keys (`cur`), and, for a read below
// the file's revision, the segments of its history (`hist`). For each key, the first layer with a version at or below the
// revision decides. A read at revision 25 returns the versions in brackets:
//
//	key   active   frozen   cur     hist
//	a     50                [10]
//	b              40       30      [20] 15
//	c                               [deleted at 22] 12
//	d     51
//
// The keys c and d did not exist at 25, so their results are not live.
type mergeIterator struct {
	span   span
	layers []layerCursor // newest first
	file   *fileReader
	cur    *curLayer  // is also in layers
	filter slotFilter // keys in other slots are not live
	runs   *runFinder // nil unless the scan jumps over runs of such keys

	maxSkipped  int // foreign keys in a row that a layer passes without the merge; see scanSlots
	skippedKeys int // how many the layers have passed since the caller last reset it

	// The iteration ends before a key below groupEnd, and with stopsAtReserved before a reserved key. rest is then the span after
	// that group or reserved prefix, if there is any, for a new iterator.
	groupEnd        []byte
	stopsAtReserved bool
	rest            *span

	key    []byte // valid until the next call of next
	result layerResult
	err    error

	memTombstones int  // number of returned keys that a checkpoint removes from the memtables: deleted or foreign ones
	sawForeignKey bool // the filter has dropped a key
}

// layerCursor is a layer with its current key.
type layerCursor struct {
	layer
	currentKey []byte // nil once the layer is exhausted
	consumed   bool   // the merge has already returned the current key
}

// newMergeIterator merges the layers of v. Results from the file point into its memory map, so copy them before r is
// released. Versions in memory that were written by log entries above index are ignored.
func newMergeIterator(v *view, r *fileReader, sp span, rev, index uint64) *mergeIterator {
	m := &mergeIterator{span: sp, file: r}
	m.add(newMemLayer(v.active, sp, rev, index))
	if v.frozen != nil {
		m.add(newMemLayer(v.frozen, sp, rev, index))
	}

	m.cur = &curLayer{
		bucketIterator: bucketIterator{cursor: r.curCursor, span: sp, verify: verifyRecord},
		atRevision:     rev,
	}
	m.add(m.cur)
	if rev < r.revision {
		segments, err := r.segmentsFrom(segmentOf(rev))
		m.err = err
		for i := len(segments) - 1; i >= 0; i-- {
			m.add(newHistLayer(segments[i], sp, rev))
		}
	}
	return m
}

// scanOwned restricts m to the slots that the shard owns, and lets it jump over other keys; see foreignruns.go.
func (s *Store) scanOwned(m *mergeIterator, owned slotFilter) {
	m.filter = owned
	if owned.slots != nil {
		m.runs = s.newRunFinder(m.file, owned.slots, m.span.reverse)
	}
}

// maxSkippedKeys bounds the work between two keys of the merge, at which a page can end.
const maxSkippedKeys = 64

// scanSlots restricts m to the slots that a reader has requested. They may be few, as in a slot move, so each layer drops most
// other keys by itself. In the merge, each of them would cost a comparison per segment of the history.
func (m *mergeIterator) scanSlots(requested slotFilter) {
	m.filter = requested
	m.maxSkipped = maxSkippedKeys
}

// endScan makes later scans cheaper. Call it before the reader of m is released.
func (s *Store) endScan(m *mergeIterator) {
	s.countSkippedTombstones(m)
	if m.runs != nil {
		m.runs.publish()
	}
}

func (m *mergeIterator) add(l layer) {
	m.layers = append(m.layers, layerCursor{layer: l, consumed: true})
}

// next moves to the next key. It returns false after the last one, or if it has set m.err.
func (m *mergeIterator) next() bool {
	if m.err != nil {
		return false
	}

	// Find the next key across all layers.
	best := -1
	for i := range m.layers {
		l := &m.layers[i]
		if l.consumed {
			l.consumed = false
			if !m.advanceLayer(l) {
				return false
			}
		}
		if l.currentKey == nil {
			continue
		}
		if best < 0 || m.comesBefore(l.currentKey, m.layers[best].currentKey) {
			best = i
		}
	}
	if best < 0 {
		return false
	}

	if m.groupEnd != nil && bytes.Compare(m.layers[best].currentKey, m.groupEnd) < 0 {
		m.rest = m.span.after(nil /* start */, m.groupEnd)
		return false
	}
	if m.stopsAtReserved {
		if start, end, ok := reserved.Around(m.layers[best].currentKey); ok {
			m.rest = m.span.after(start, end)
			return false
		}
	}

	// Consume the key in every layer. The newest layer with a visible version provides the result.
	m.key = m.layers[best].currentKey
	m.result = layerResult{}
	foreign := !m.filter.has(m.key)
	m.sawForeignKey = m.sawForeignKey || foreign
	for i := best; i < len(m.layers); i++ {
		l := &m.layers[i]
		if l.currentKey == nil || !bytes.Equal(l.currentKey, m.key) {
			continue
		}
		l.consumed = true

		_, inMemory := l.layer.(*memLayer)
		_, inCur := l.layer.(*curLayer)
		if inCur && m.runs != nil {
			m.cur.jumpTo = m.runs.visit(l.currentKey, foreign)
		}

		switch {
		case foreign:
			if inMemory && m.runs != nil {
				m.memTombstones++
			}
		case !m.result.found:
			m.result, m.err = l.find()
			if m.err != nil {
				return false
			}
			deleted := m.result.found && !m.result.live
			if inMemory && deleted {
				m.memTombstones++
			}
		}
	}
	return true
}

// copyRecord returns the version that next has found, with a copy of its whole value.
func (m *mergeIterator) copyRecord() (record, error) {
	return m.file.copyRecord(m.key, m.result.record)
}

// advanceLayer moves one layer to its next key. It returns false if it has set m.err.
func (m *mergeIterator) advanceLayer(l *layerCursor) bool {
	for skipped := 0; ; skipped++ {
		ok, err := l.next()
		if err != nil {
			m.err = err
			return false
		}
		if !ok || m.span.endsBefore(l.key()) {
			l.currentKey = nil
			return true
		}

		l.currentKey = l.key()
		if skipped == m.maxSkipped || m.filter.has(l.currentKey) {
			return true
		}
		m.skippedKeys++

		// The wanted keys are far apart, so the scan will pass many pages.
		if skipped == m.maxSkipped-1 {
			if inFile, ok := l.layer.(interface{ prefetch(*file) }); ok {
				inFile.prefetch(m.file.file)
			}
		}
	}
}

func (m *mergeIterator) comesBefore(a, b []byte) bool {
	c := bytes.Compare(a, b)
	if m.span.reverse {
		return c > 0
	}
	return c < 0
}

// memPageEntries is how many entries are read from a memtable each time its lock is taken.
const memPageEntries = 64

// memLayer iterates over a memtable.
type memLayer struct {
	memtable   *memtable
	span       span
	atRevision uint64
	index      uint64 // versions written by later log entries are ignored
	page       []*keyEntry
	pos        int
	begun      bool
}

func newMemLayer(m *memtable, sp span, rev, index uint64) *memLayer {
	return &memLayer{
		memtable:   m,
		span:       sp,
		atRevision: rev,
		index:      index,
	}
}

func (l *memLayer) next() (bool, error) {
	l.pos++
	if l.begun && l.pos < len(l.page) {
		return true, nil
	}
	if l.begun && len(l.page) < memPageEntries {
		return false, nil // the last page was not full, so there are no more entries
	}

	from, after := l.nextPageStart()
	if !l.begun {
		l.page = make([]*keyEntry, 0, memPageEntries)
	}
	l.begun = true
	l.pos = 0
	l.page = l.memtable.appendEntries(l.page[:0], from, after, l.span.reverse)
	return len(l.page) > 0, nil
}

// nextPageStart returns the key at which the next page begins, and whether that key is excluded.
func (l *memLayer) nextPageStart() (from []byte, after bool) {
	switch {
	case l.begun:
		return l.page[len(l.page)-1].key, true
	case !l.span.reverse:
		return l.span.start, false
	case len(l.span.end) == 0:
		return nil, true // from the last key
	default:
		return l.span.end, true
	}
}

func (l *memLayer) key() []byte { return l.page[l.pos].key }

func (l *memLayer) find() (layerResult, error) {
	v := l.page[l.pos].visibleVersion(l.atRevision, l.index)
	if v == nil {
		return layerResult{}, nil
	}
	return layerResult{found: true, live: !v.tombstone(), record: v.record}, nil
}

// curLayer iterates over `cur`, the bucket of live keys.
type curLayer struct {
	bucketIterator
	atRevision uint64
	current    record
	jumpTo     []byte // if set, the next key; it must exist
}

func (l *curLayer) next() (ok bool, err error) {
	if l.jumpTo != nil {
		err = l.moveTo(l.jumpTo)
		l.jumpTo = nil
	} else {
		err = l.bucketIterator.next()
	}
	if err != nil {
		return false, fmt.Errorf("cur: %w", err)
	}
	if l.currentKey == nil {
		return false, nil
	}

	// Verify the key before the merge compares it: a corrupt one could end the scan early.
	l.current, err = decodeRecord(l.currentKey, l.currentValue)
	return err == nil, err
}

func (l *curLayer) key() []byte { return l.currentKey }

func (l *curLayer) find() (layerResult, error) {
	if l.current.modRevision > l.atRevision {
		return layerResult{}, nil
	}
	return layerResult{found: true, live: true, record: l.current}, nil
}

// histLayer iterates over a segment of `hist`. Its cursor is already past the blocks of the current key.
type histLayer struct {
	bucketIterator // the cursor, and the block to which it points
	segment        uint64
	atRevision     uint64
	escaped        []byte // the current key in its escaped form
	unescaped      []byte // the current key
	bestBlockKey   []byte // key of the block with the newest version at or below atRevision, or nil
	bestBlockValue []byte // content of that block
}

func newHistLayer(s histSegment, sp span, rev uint64) *histLayer {
	if len(sp.start) > 0 {
		sp.start = appendEscaped(nil, sp.start)
	}
	if len(sp.end) > 0 {
		sp.end = appendEscaped(nil, sp.end)
	}
	return &histLayer{
		bucketIterator: bucketIterator{cursor: s.bucket.Cursor(), span: sp, verify: verifyHistBlock},
		segment:        s.id,
		atRevision:     rev,
	}
}

func (l *histLayer) next() (bool, error) {
	if !l.begun {
		if err := l.nextBlock(); err != nil {
			return false, err
		}
	}
	if l.currentKey == nil {
		return false, nil
	}

	escaped, oldest, err := splitHistKey(l.currentKey)
	if err != nil {
		return false, err
	}
	l.escaped = escaped
	l.bestBlockKey = nil
	// Allocate a new array each time, because the merge compares the previous key once more.
	l.unescaped, err = appendUnescaped(make([]byte, 0, len(escaped)), escaped)
	if err != nil {
		return false, err
	}

	// The blocks of a key come newest first when reading forward, and oldest first in reverse.
	for {
		newestSoFar := l.bestBlockKey == nil || l.span.reverse
		if oldest <= l.atRevision && newestSoFar {
			l.bestBlockKey, l.bestBlockValue = l.currentKey, l.currentValue
		}

		if err := l.nextBlock(); err != nil {
			return false, err
		}
		if l.currentKey == nil {
			return true, nil
		}
		escaped, oldest, err = splitHistKey(l.currentKey)
		if err != nil {
			return false, err
		}
		if !bytes.Equal(escaped, l.escaped) {
			return true, nil
		}
	}
}

// nextBlock moves the cursor to the next block and verifies it, because its key decides whether it is skipped.
func (l *histLayer) nextBlock() error {
	err := l.bucketIterator.next()
	if err == nil && l.currentKey != nil {
		err = verifyHistBlock(l.currentKey, l.currentValue)
	}
	if err != nil {
		return fmt.Errorf("hist/%d: %w", l.segment, err)
	}
	return nil
}

func (l *histLayer) key() []byte { return l.unescaped }

func (l *histLayer) find() (layerResult, error) {
	if l.bestBlockKey == nil {
		return layerResult{}, nil
	}
	b, err := openHistBlock(l.segment, l.bestBlockKey, l.bestBlockValue)
	if err != nil {
		return layerResult{}, err
	}
	rec, err := b.versionAt(l.atRevision)
	if err != nil {
		return layerResult{}, err
	}
	return layerResult{found: true, live: !rec.tombstone(), record: rec}, nil
}
