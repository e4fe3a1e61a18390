package store

import (
	"bytes"
	"hash/maphash"
	"iter"
	"slices"
	"sort"
	"sync"
	"sync/atomic"
)

// Memory for an entry and a version in addition to their bytes: for the structures, the hash index and the tree. Measured
// with runtime.MemStats and rounded up.
const (
	entryOverhead   = 128
	versionOverhead = 112
)

// slabLength is how many versions or entries are allocated together. Single allocations would take longer than the writes
// themselves.
const slabLength = 128

// version is one write of a key that is not in the data file yet. It is immutable after it was linked into its entry.
type version struct {
	record
	entryIndex   uint64    // index of the log entry that wrote it; readers of an earlier state ignore the version
	prevRevision uint64    // revision of the live version that it replaced; 0: none, or Batch.Forget removed the key
	prevBytes    uint32    // length of the replaced value
	entry        *keyEntry // the entry of the key
	olderVersion *version  // the next older version in this memtable
}

// liveKeyDelta returns by how much the version changed the number of live keys: 1, 0 or -1.
func (v *version) liveKeyDelta() int {
	switch {
	case v.tombstone():
		return -1
	case v.prevRevision == 0:
		return 1
	}
	return 0
}

// keyEntry is a key with its versions, newest first.
type keyEntry struct {
	key           []byte
	newestVersion atomic.Pointer[version]
	nextSameHash  *keyEntry // next entry with the same hash
}

// visibleVersion returns the newest version at or below rev, for a reader whose state has the applied index. It returns
// nil if this memtable has none.
func (e *keyEntry) visibleVersion(rev, index uint64) *version {
	v := e.newestVersion.Load()
	for v != nil && (v.entryIndex > index || v.modRevision > rev) {
		v = v.olderVersion
	}
	return v
}

// memtableBase is the state when a memtable was created. The memtable has all later versions.
type memtableBase struct {
	index    uint64 // applied index
	revision uint64 // last applied revision
	closed   uint64 // State.MaxClosedRevision
}

// memtable holds what was applied since the last checkpoint. It has a hash index for single keys, and a tree for ranges.
//
// Only the state machine's goroutine writes to it, and it reads without a lock. Readers hold mu for one lookup, or for a
// few keys of a range. The writer takes mu only to add a key or a slab. New versions of a key are linked atomically.
type memtable struct {
	seed maphash.Seed
	base memtableBase
	age  stopwatch
	mu   sync.RWMutex // guards byHash, byKey and the slices of slabs against inserts

	byHash map[uint64]*keyEntry
	byKey  keyTree

	freeEntries []keyEntry // unused part of the last slab of entries
	// versions has all versions in the order of writing, in slabs of slabLength. The first versionCount versions never
	// change. For each slab, highestRevisionBefore has the highest revision in all earlier slabs.
	versions              [][]version
	highestRevisionBefore []uint64
	versionCount          atomic.Int64
	highestRevision       uint64 // highest revision of all versions; used by the writer only
	// unordered is set if some versions were written after newer ones: by prepared transactions, or for slots that are
	// moving here.
	unordered atomic.Bool

	bytes             atomic.Int64 // estimated memory use
	chargedBytes      int64        // memory that the budget counts for this memtable; guarded by budgetUsage.mu
	released          bool         // the budget no longer counts it; guarded by budgetUsage.mu
	keyCount          int
	lastWriteAddedKey bool // the last write added a key
	sharedPageKeys    int  // deleted keys that are probably on the same page of the file as another one; see Batch.ReportAdjacentDeletes

	replacedInFile   replacedBytes // versions in the file that the memtable replaces
	replacedInMemory replacedBytes // versions in the memtable that it replaces itself
}

func newMemtable(seed maphash.Seed, state State) *memtable {
	return &memtable{
		seed:   seed,
		base:   memtableBase{index: state.AppliedIndex, revision: state.Revision, closed: state.MaxClosedRevision},
		age:    startStopwatch(),
		byHash: make(map[uint64]*keyEntry),
	}
}

// findWithoutLock returns the entry of key, or nil. Only the writer may call it; readers use findWithLock.
func (m *memtable) findWithoutLock(hash uint64, key []byte) *keyEntry {
	e := m.byHash[hash]
	for e != nil && !bytes.Equal(e.key, key) {
		e = e.nextSameHash
	}
	return e
}

// findWithLock is findWithoutLock for readers.
func (m *memtable) findWithLock(hash uint64, key []byte) *keyEntry {
	m.mu.RLock()
	e := m.findWithoutLock(hash, key)
	m.mu.RUnlock()
	return e
}

// write adds a version of key, and keeps the slice of the key. e is the key's entry in this memtable, or nil. Changes below
// compactedRevision will not be read, so their order does not matter.
func (m *memtable) write(e *keyEntry, hash uint64, key []byte, v version, compactedRevision uint64) {
	n := int(m.versionCount.Load())
	if n%slabLength == 0 {
		m.mu.Lock()
		m.versions = append(m.versions, make([]version, slabLength))
		m.highestRevisionBefore = append(m.highestRevisionBefore, m.highestRevision)
		m.mu.Unlock()
	}
	p := &m.versions[n/slabLength][n%slabLength]
	*p = v

	if v.modRevision < max(m.highestRevision, m.base.revision) && v.modRevision >= compactedRevision {
		m.unordered.Store(true)
	}
	m.highestRevision = max(m.highestRevision, v.modRevision)

	size := int64(versionOverhead + len(v.value))
	m.lastWriteAddedKey = e == nil
	if m.lastWriteAddedKey {
		size += int64(entryOverhead + len(key))
		e = m.newEntry(key)
		p.entry = e
		e.newestVersion.Store(p)
		m.insert(hash, e)
	} else {
		p.entry = e
		p.olderVersion = e.newestVersion.Load()
		e.newestVersion.Store(p)
	}

	m.versionCount.Store(int64(n + 1))
	m.bytes.Add(size)
}

func (m *memtable) newEntry(key []byte) *keyEntry {
	if len(m.freeEntries) == 0 {
		m.freeEntries = make([]keyEntry, slabLength)
	}
	e := &m.freeEntries[0]
	m.freeEntries = m.freeEntries[1:]
	e.key = key
	m.keyCount++
	return e
}

func (m *memtable) insert(hash uint64, e *keyEntry) {
	m.mu.Lock()
	e.nextSameHash = m.byHash[hash]
	m.byHash[hash] = e
	m.byKey.insert(e)
	m.mu.Unlock()
}

// versionSlabs returns all versions. There must be no more writes.
func (m *memtable) versionSlabs() [][]version {
	slabs := slices.Clone(m.versions)
	if n := int(m.versionCount.Load()) % slabLength; n != 0 {
		slabs[len(slabs)-1] = slabs[len(slabs)-1][:n]
	}
	return slabs
}

// changedAfter returns the versions above a revision, in write order. It omits versions written by log entries above
// index.
func (m *memtable) changedAfter(above, index uint64) iter.Seq[*version] {
	m.mu.RLock()
	versions := m.versions
	before := m.highestRevisionBefore
	written := int(m.versionCount.Load())
	m.mu.RUnlock()

	first := len(versions) - 1
	for first > 0 && before[first] > above {
		first--
	}

	return func(yield func(*version) bool) {
		for i := max(first, 0); i < len(versions); i++ {
			slab := versions[i][:min(written-i*slabLength, slabLength)]
			for j := range slab {
				if v := &slab[j]; v.modRevision > above && v.entryIndex <= index && !yield(v) {
					return
				}
			}
		}
	}
}

// appliedAfter returns the versions that were written by log entries above index `entry` and up to index `index`, in
// the order of writing.
func (m *memtable) appliedAfter(entry, index uint64) iter.Seq[*version] {
	m.mu.RLock()
	versions, written := m.versions, int(m.versionCount.Load())
	m.mu.RUnlock()
	return func(yield func(*version) bool) {
		first := sort.Search(written, func(i int) bool { return versions[i/slabLength][i%slabLength].entryIndex > entry })
		for i := first; i < written; i++ {
			if v := &versions[i/slabLength][i%slabLength]; v.entryIndex > index || !yield(v) {
				return
			}
		}
	}
}

// appendEntries appends entries in key order to dst, up to its capacity. It begins at from, and descends if reverse is
// true. A nil from is the first key, or the last if reverse is true. If after is true, the entry of the key from is
// left out.
func (m *memtable) appendEntries(dst []*keyEntry, from []byte, after, reverse bool) []*keyEntry {
	take := func(e *keyEntry) bool {
		if after && bytes.Equal(e.key, from) {
			return true
		}
		dst = append(dst, e)
		return len(dst) < cap(dst)
	}
	m.mu.RLock()
	defer m.mu.RUnlock()
	if reverse {
		m.byKey.descend(from, take)
	} else {
		m.byKey.ascend(from, take)
	}
	return dst
}
