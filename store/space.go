package store

import (
	"errors"
	"fmt"
	"math"
	"sync"
	"time"
)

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

func (o *replacedBytes) add(rev uint64, bytes int) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if n := len(o.intervals); n > 0 && rev>>replacedIntervalBits <= o.intervals[n-1].lastRevision>>replacedIntervalBits {
		o.intervals[n-1].lastRevision = max(o.intervals[n-1].lastRevision, rev)
		o.intervals[n-1].bytes += int64(bytes)
		return
	}
	o.intervals = append(o.intervals, replacedInterval{rev, int64(bytes)})
}

// keptAndDropped returns the bytes of the versions that can still be read if history is kept since the given revision,
// and the bytes of the others.
func (o *replacedBytes) keptAndDropped(since uint64) (kept, dropped int64) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, interval := range o.intervals {
		if interval.lastRevision > since {
			kept += interval.bytes
		} else {
			dropped += interval.bytes
		}
	}
	return kept, dropped
}

// EstimateGrowth estimates by how many bytes the next checkpoint makes the data file grow. most is the maximum while
// the checkpoint runs, and likely the growth that probably remains, when the replaced pages are free again. A negative
// result is space that remains free in the file.
func (s *Store) EstimateGrowth() (most, likely int64) {
	v := s.view.Load()
	state := s.publishedState.Load()
	_, dropped := v.active.replacedInMemory.keptAndDropped(state.CompactedRevision) // not written at all
	memory := max(v.active.bytes.Load()-dropped, 0)
	if v.frozen != nil { // a checkpoint is writing it, and may not have used the space yet
		memory += v.frozen.bytes.Load()
	}
	pages := s.budgetUsage.dirtyPageBytes.Load()
	likely = memory + pages + bytesForHistory(v.active, state.CompactedRevision) + bytesForHistory(v.frozen, state.CompactedRevision)
	free, usable := int64(0), int64(0)
	if v.file.addUser() {
		free, usable = v.file.freeBytes()
		v.file.removeUser()
	}
	around := pages/3 + 2*min(pages, neighbourPageBytes)
	most = max(likely+around+(maxWritesPerByte-1)*memory-usable,
		maxWritesPerByte*memory-usable/2) // free pages are scattered, and large values need several in a row
	return most, likely - free/2
}

// reclaimPages lets the next checkpoint use the pages that the last one has replaced. bbolt frees these pages only after
// another commit, when there are no readers of the earlier state. The caller has the fileToken.
func (s *Store) reclaimPages() error {
	f := s.view.Load().file
	err := f.catchWriteFaults(func() error {
		stats := f.db.Stats()
		f.db.NoFreelistSync = s.skipFreelist() || !s.HasSpace(int64(stats.FreelistInuse)+f.pageSize)
		tx, err := f.beginTx(true)
		if err != nil {
			return err
		}
		f.writer.setPacer(nil)
		return f.writer.commit(tx)
	})

	if err == nil {
		f.expireReaders()
		s.mu.Lock()
		meta := *s.durableMeta.Load()
		meta.Size = f.writer.fileSize // the new freelist may have extended the file
		s.durableMeta.Store(&meta)
		if !s.batchOpen {
			s.dropBatchReader()
		}
		s.mu.Unlock()

		err = f.catchWriteFaults(func() error { // beginning a transaction frees the pages; nothing is written
			tx, err := f.beginTx(true)
			if err != nil {
				return err
			}
			return tx.Rollback()
		})
	}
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

// minFreelistBytes decides whether data files have lists of free pages while the disk is nearly full: only if all files
// of the node together are at least this large. With a list, the file would grow, because each checkpoint writes the
// list to new consecutive pages, and free pages are scattered. Without it, the next start has to read the whole file to
// find the free pages, which takes long if the file is large.
const minFreelistBytes = 1 << 30

// skipFreelist reports whether checkpoints store no list of free pages.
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
	most, _ := s.EstimateGrowth()
	space = s.freeSpace()
	if reclaimed := most - s.view.Load().file.lastReplacedBytes.Load(); most > max(space, 0) && reclaimed <= max(space, 0) && s.reclaimPages() == nil {
		most, _ = s.EstimateGrowth()
	}
	growth, c := max(most, 0), &s.checkpoint
	short := growth > 0 && growth > space
	if !short && c.postponedCount < maxPostponedCheckpoints && s.urgentCallers.Load() == 0 && growth > max(space, 0)/maxHistoryFraction {
		short = bytesForHistory(s.view.Load().active, s.publishedState.Load().CompactedRevision) > growth/2
		c.postponedCount++
	}
	if short {
		s.markWaitingForSpace()
		return space, false
	}
	c.postponedCount = 0
	s.waitsForSpace.Store(false)
	return space, true
}

// markWaitingForSpace records and logs that the next checkpoint waits for free disk space. Only the background goroutine
// calls it.
func (s *Store) markWaitingForSpace() {
	if s.waitsForSpace.Load() {
		return
	}
	most, _ := s.EstimateGrowth()
	s.log.Warn("checkpoint is waiting for free disk space", "needs", most)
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
