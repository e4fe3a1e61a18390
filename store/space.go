package store

import (
	"errors"
	"fmt"
	"math"
	"sync"
	"time"
)

// A failed write would fail the store, so a checkpoint first estimates whether it fits on the disk (EstimateGrowth). It
// needs space for three things, less the free pages in the file:
//
//   - the new versions in the memtable;
//   - a copy of each page that it changes, because bbolt is copy-on-write;
//   - the replaced versions, which it copies to the history in `hist`.
//
// So even deletes need space: deleting 1 GiB of small values copies 1 GiB to `hist`, unless that history is compacted before
// the checkpoint. A checkpoint that does not fit waits (checkSpace), and its data stays in memory and in the log.

// ErrNoSpace means that a checkpoint waits for free disk space, or that a snapshot was aborted because there was too
// little. No data is lost, because everything in memory is also in the log.
var ErrNoSpace = errors.New("disk has no space for a checkpoint")

// spaceCheckInterval is how often a store that waits for free disk space checks whether there is enough.
const spaceCheckInterval = time.Second

// pageBytesPerKey is roughly what a key uses on a page in addition to its bytes.
const pageBytesPerKey = 64

// A checkpoint is postponed up to maxPostponedCheckpoints times if it needs more than 1/maxHistoryFraction of the free
// space, and most of that for history.
const (
	maxPostponedCheckpoints = 15
	maxHistoryFraction      = 4
)

// neighbourPageBytes is the size of the other pages that a checkpoint writes in addition to those with its keys: branch
// pages, and pages of the history. They are most of what a small checkpoint writes.
const neighbourPageBytes = 2 << 20

// maxWritesPerByte is roughly how many times a checkpoint writes the bytes in memory, at most. In older formats, a page
// has two or three large values, and all of them are written when one has changed.
const maxWritesPerByte = 3

// replacedBytes counts the bytes of the versions that a memtable replaces, by time. The checkpoint writes them to `hist`,
// except for those that can no longer be read by then. There may be many, because a single entry can delete all keys.
type replacedBytes struct {
	mu        sync.Mutex // guards intervals
	intervals []replacedInterval
}

// replacedInterval counts the versions that were replaced within 2^replacedIntervalBits revisions, which is about a second.
type replacedInterval struct {
	lastRevision uint64 // the last revision that has replaced a version
	bytes        int64
}

const replacedIntervalBits = 22

func (r *replacedBytes) add(rev uint64, bytes int) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if n := len(r.intervals); n > 0 {
		last := &r.intervals[n-1]
		if rev>>replacedIntervalBits <= last.lastRevision>>replacedIntervalBits {
			last.lastRevision = max(last.lastRevision, rev)
			last.bytes += int64(bytes)
			return
		}
	}
	r.intervals = append(r.intervals, replacedInterval{rev, int64(bytes)})
}

// keptAndDropped returns the bytes of the versions that can still be read if history is kept since the given revision,
// and the bytes of the others.
func (r *replacedBytes) keptAndDropped(since uint64) (kept, dropped int64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, interval := range r.intervals {
		if interval.lastRevision > since {
			kept += interval.bytes
		} else {
			dropped += interval.bytes
		}
	}
	return kept, dropped
}

// EstimateGrowth estimates how many bytes the next checkpoint adds to the data file. peak is the maximum while the
// checkpoint runs, and likely is what remains once the replaced pages are free again. A negative result means that the
// file has space to spare.
func (s *Store) EstimateGrowth() (peak, likely int64) {
	v := s.view.Load()
	state := s.publishedState.Load()
	_, dropped := v.active.replacedInMemory.keptAndDropped(state.CompactedRevision) // not written at all
	memory := max(v.active.bytes.Load()-dropped, 0)
	if v.frozen != nil { // a checkpoint is writing it, and may not have used the space yet
		memory += v.frozen.bytes.Load()
	}

	pages := s.budgetUsage.dirtyPageBytes.Load()
	history := bytesForHistory(v.active, state.CompactedRevision) + bytesForHistory(v.frozen, state.CompactedRevision)
	likely = memory + pages + history

	var free, usable int64
	if v.file.addUser() {
		free, usable = v.file.freeBytes()
		v.file.removeUser()
	}

	neighbourPages := pages/3 + 2*min(pages, neighbourPageBytes)
	peak = likely + neighbourPages + (maxWritesPerByte-1)*memory - usable
	// Free pages are scattered, and large values need contiguous ones, so assume that they can only use half.
	peak = max(peak, maxWritesPerByte*memory-usable/2)
	return peak, likely - free/2
}

// reclaimPages lets the next checkpoint use the pages that the last one has replaced. bbolt frees these pages only after
// another commit, when there are no readers of the earlier state. The caller has the fileToken.
func (s *Store) reclaimPages() error {
	f := s.view.Load().file
	err := f.catchWriteFaults(func() error {
		stats := f.db.Stats()
		f.db.NoFreelistSync = s.skipFreelist() || !s.HasSpace(int64(stats.FreelistInuse)+f.pageSize)
		tx, err := f.beginTx(true /* writable */)
		if err != nil {
			return err
		}
		f.writer.setPacer(nil)
		return f.writer.commit(tx)
	})
	if err != nil {
		return s.fail(fmt.Errorf("free replaced pages: %w", err))
	}

	f.expireReaders()
	s.mu.Lock()
	meta := *s.durableMeta.Load()
	meta.Size = f.writer.fileSize // the new freelist may have extended the file
	s.durableMeta.Store(&meta)
	if !s.batchOpen {
		s.dropBatchReader()
	}
	s.mu.Unlock()

	// Beginning a write transaction frees the pages. Nothing is written.
	err = f.catchWriteFaults(func() error {
		tx, err := f.beginTx(true /* writable */)
		if err != nil {
			return err
		}
		return tx.Rollback()
	})
	if err != nil {
		return s.fail(fmt.Errorf("free replaced pages: %w", err))
	}

	stats := f.db.Stats()
	f.lastReplacedBytes.Store(int64(stats.PendingPageN) * f.pageSize)
	return nil
}

// HasSpace reports whether the disk has space for that many bytes, or whether its free space is unknown.
func (s *Store) HasSpace(bytes int64) bool {
	return bytes <= s.freeSpace()
}

// freeSpace returns how many more bytes the store may use, or math.MaxInt64 if that is unknown.
func (s *Store) freeSpace() int64 {
	if s.config.FreeSpace != nil {
		if space, known := s.config.FreeSpace(); known {
			return space
		}
	}
	return math.MaxInt64
}

// minFreelistBytes is the total size of a node's data files from which freelists are persisted even on a nearly full disk.
// Persisting one grows the file, because each checkpoint writes it to new contiguous pages, and free pages are scattered.
// Without one, the next start must scan the whole file, which is slow for large files.
const minFreelistBytes = 1 << 30

// skipFreelist reports whether checkpoints omit the freelist.
func (s *Store) skipFreelist() bool {
	b := s.config.Budget
	return b.lowSpace.Load() && b.fileBytes() < minFreelistBytes
}

// checkSpace returns the free disk space, and whether the next checkpoint may run. If there is too little space, the store
// begins to wait for more.
//
// A checkpoint that would use much of the space mostly for history is postponed a few times: on a nearly full disk, that
// history may soon be dropped.
func (s *Store) checkSpace() (space int64, ok bool) {
	peak, _ := s.EstimateGrowth()
	space = s.freeSpace()
	available := max(space, 0)

	// Reclaim the pages that the last checkpoint replaced, if that makes this one fit.
	peakAfterReclaim := peak - s.view.Load().file.lastReplacedBytes.Load()
	if peak > available && peakAfterReclaim <= available {
		if err := s.reclaimPages(); err == nil {
			peak, _ = s.EstimateGrowth()
		}
	}

	growth := max(peak, 0)
	mustWait := growth > available
	fitsTightly := !mustWait && growth > available/maxHistoryFraction
	canPostpone := s.checkpoint.postponedCount < maxPostponedCheckpoints && s.urgentCallers.Load() == 0
	if fitsTightly && canPostpone {
		history := bytesForHistory(s.view.Load().active, s.publishedState.Load().CompactedRevision)
		mustWait = history > growth/2
		s.checkpoint.postponedCount++
	}
	if mustWait {
		s.markWaitingForSpace()
		return space, false
	}

	s.checkpoint.postponedCount = 0
	s.waitsForSpace.Store(false)
	return space, true
}

// markWaitingForSpace records and logs that the next checkpoint waits for free disk space. Only the background goroutine
// calls it.
func (s *Store) markWaitingForSpace() {
	if s.waitsForSpace.Load() {
		return
	}
	peak, _ := s.EstimateGrowth()
	s.log.Warn("checkpoint is waiting for free disk space", "needs", peak)
	s.config.Budget.markStoreWaiting(s)
	s.checkpoint.attemptEnded.Notify() // callers of Checkpoint then return ErrNoSpace
}

// bytesForHistory returns how many bytes a checkpoint of m copies from the file to `hist`. m may be nil.
func bytesForHistory(m *memtable, since uint64) int64 {
	if m == nil {
		return 0
	}
	kept, _ := m.replacedInFile.keptAndDropped(since)
	return kept
}
