package store

import (
	"sync"
	"sync/atomic"
)

// budgetUsage is the part of the MemoryBudget that one store uses.
type budgetUsage struct {
	mu           sync.Mutex // guards chargedBytes and closed, and chargedBytes and released of memtables
	chargedBytes int64
	closed       bool // the store is closed or has failed, and is no longer counted

	dirtyPageBytes atomic.Int64 // estimateDirtyPageBytes of the active memtable
	logBytes       atomic.Int64 // size of the log entries since the active memtable was created; see Batch.SetLogEntry
}

// charge updates the budget with the current size of memtable m.
func (s *Store) charge(m *memtable, size int64) {
	s.budgetUsage.setCharge(s.config.Budget, m, size, false /* release */)
}

// release removes memtable m from the budget. A batch that is slower than a whole checkpoint may still charge m
// afterwards, which has no effect.
func (s *Store) release(m *memtable) {
	s.budgetUsage.setCharge(s.config.Budget, m, 0 /* size */, true /* release */)
}

func (u *budgetUsage) setCharge(b *MemoryBudget, m *memtable, size int64, release bool) {
	u.mu.Lock()
	delta := size - m.chargedBytes
	if u.closed || m.released {
		delta = 0
	}
	m.chargedBytes += delta
	m.released = m.released || release
	u.chargedBytes += delta
	u.mu.Unlock()
	if delta != 0 {
		b.addUsed(delta)
	}
}

// chargedBytes returns the store's part of MemoryBudget.UsedBytes.
func (s *Store) chargedBytes() int64 {
	s.budgetUsage.mu.Lock()
	defer s.budgetUsage.mu.Unlock()
	return s.budgetUsage.chargedBytes
}

// leaveBudget permanently releases everything that the store has charged to the budget.
func (s *Store) leaveBudget() {
	u := &s.budgetUsage
	u.mu.Lock()
	n := u.chargedBytes
	u.chargedBytes = 0
	u.closed = true
	u.mu.Unlock()
	if n != 0 {
		s.config.Budget.addUsed(-n)
	}
	s.resetDirtyPageBytes()
}

// estimateDirtyPageBytes estimates the size of the pages in `cur` that a checkpoint of m changes. The checkpoint holds
// these pages in memory, in addition to keys and values. Each key counts as a whole page, because the keys may lie far
// apart. But the result is never more than the size of the file, or than the live keys need on pages that are three
// quarters full. (Pages whose keys are all deleted are not written.) Replaced versions are not counted, because they
// lie close together in `hist`. Only the writer may call it.
func (s *Store) estimateDirtyPageBytes(m *memtable) int64 {
	state := s.publishedState.Load()
	livePageBytes := int64(state.liveBytes/3*4 + pageBytesPerKey*state.liveKeyCount)
	dirtyPages := int64(m.keyCount - m.sharedPageKeys)
	if m.scatteredExpiries > 0 {
		// Each has an entry in `due` and one in `ttl`. Together, these are at most as large as the live keys.
		dirtyPages += 2 * int64(m.scatteredExpiries)
		livePageBytes *= 2
	}
	return min(dirtyPages*s.view.Load().file.pageSize, livePageBytes, s.durableMeta.Load().Size)
}

// estimateCheckpointMemory estimates the memory for pages that a checkpoint of the active memtable needs. Values that
// go to `hist` or `old` count twice, because bbolt copies them once more.
func (s *Store) estimateCheckpointMemory() int64 {
	active := s.view.Load().active
	writtenBytes := maxWritesPerByte * active.bytes.Load()
	livePageBytes := int64(s.publishedState.Load().liveBytes / 3 * 4) // pages are three quarters full
	dirtyPageBytes := s.budgetUsage.dirtyPageBytes.Load()
	historyBytes := bytesForHistory(active, s.publishedState.Load().CompactedRevision)
	return max(dirtyPageBytes, min(writtenBytes, livePageBytes), 2*historyBytes)
}

// resetDirtyPageBytes sets dirtyPageBytes to zero for a new memtable.
func (s *Store) resetDirtyPageBytes() {
	if s.budgetUsage.dirtyPageBytes.Swap(0) > 0 {
		s.config.Budget.memoryFreed.Notify()
	}
}
