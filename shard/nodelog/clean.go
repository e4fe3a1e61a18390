package nodelog

import (
	"errors"
	"fmt"
	"io/fs"
	"slices"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/internal/notify"
)

// All shards of a node append to the same segment files, and only the oldest segment can be removed. A few live entries of
// an idle shard could therefore keep every later segment on disk. The cleaner relocates such entries:
//
//  1. runsToMove picks entries of one shard in the oldest segment.
//  2. rewriteRuns reads them and appends a copy to the log, as a kindMoved frame.
//  3. removeUnneeded removes the segment once no shard has live entries in it.
//
// The shard may drop or replace the entries between steps 1 and 2, and the copy must not bring them back. So the commit
// checks that they are still where they were (see movable). If not, it skips the copy and the cleaner starts over.
//
// The same steps remove a corrupt segment, after all older ones.

// maxUncleanedSegments is the number of segments up to which the log is never compacted (one if disk space is low). Beyond
// that, if the log takes more than twice the space of its live entries, the cleaner relocates the entries in the oldest
// segment. Writers do not wait for the cleaner.
const maxUncleanedSegments = 4

// minMoveBytes is the minimum batch size for relocating a shard's entries.
const minMoveBytes = 256 << 10

func (l *Log) wakeCleaner() { notify.Wake(l.wake) }

// keepClean runs the cleaner until the log is closed, or has failed.
func (l *Log) keepClean() {
	defer l.cancel()
	for {
		var waiter chan error
		select {
		case <-l.wake:
		case waiter = <-l.waiters:
		case <-l.ctx.Done():
			return
		}

		// A failed log cannot be cleaned, and a call of Config.Salvage would start a scrub, which wakes the cleaner again.
		err := l.failure()
		if err == nil {
			err = l.clean()
		}
		if waiter != nil {
			waiter <- err
		}
		// A corrupt entry only keeps its segment from being removed. Scrub reports it.
		if err != nil && !errors.Is(err, ErrCorrupt) && l.ctx.Err() == nil {
			err = l.fail(err)
			if l.cfg.OnFailure != nil {
				l.cfg.OnFailure(err)
			}
			return
		}
	}
}

// clean removes the oldest segments that no shard needs. While the log is too large or has a corrupt segment, it moves
// the entries that are still needed out of the oldest segment, which can then be removed, too.
func (l *Log) clean() error {
	for l.ctx.Err() == nil {
		if err := l.removeUnneeded(); err != nil {
			return err
		}
		id, runs, from, ok := l.runsToMove()
		if !ok {
			return nil
		}
		if len(runs) == 0 {
			continue // the segment has just become unneeded
		}
		if err := l.rewriteRuns(id, runs, from); err != nil {
			return err
		}
	}
	return ErrClosed
}

// removeUnneeded removes the oldest segments that no shard needs. It removes them one at a time, oldest first, so that a
// crash cannot leave a gap between segments.
func (l *Log) removeUnneeded() error {
	for l.ctx.Err() == nil {
		l.mu.Lock()
		if len(l.segments) < 2 || len(l.segments[0].liveBytesByShard) > 0 {
			l.mu.Unlock()
			return nil
		}
		s := l.segments[0]
		l.segments = slices.Delete(slices.Clone(l.segments), 0, 1)
		l.mu.Unlock()

		if err := l.discard(s); err != nil {
			return fmt.Errorf("remove %s: %w", s.path, err)
		}
	}
	return nil
}

// discard removes a segment's file, or keeps it as the spare for the next segment.
func (l *Log) discard(s *segment) error {
	l.mu.RLock()
	standardSize := s.fileBytes == l.cfg.SegmentBytes && s.lastFrameEnd <= s.fileBytes
	recycle := l.spareFile == nil && standardSize
	l.mu.RUnlock()
	recycle = recycle && !l.diskIsTight() && !s.corrupt.Load()

	l.cfg.beforeStep("remove")
	if !recycle {
		if err := s.close(); err != nil {
			return err
		}
		// A segment also counts as corrupt if its file is missing.
		if err := l.cfg.FS.Remove(s.path); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
		return l.syncDir()
	}

	spare := &segmentFile{s.path + spareSuffix, s.file, s.fileBytes}
	s.awaitReaders()
	err := l.cfg.FS.Rename(s.path, spare.path)
	if err == nil {
		err = l.syncDir()
	}
	if err != nil {
		return errors.Join(err, s.file.Close())
	}

	l.mu.Lock()
	l.spareFile = spare
	l.mu.Unlock()
	return nil
}

// runsToMove returns one shard's live runs in the oldest segment, and the index of their first live entry. A run is a
// frame of entries. ok is false unless the log takes too much space or has a corrupt segment. The batch grows with the excess.
func (l *Log) runsToMove() (id uint32, runs []entryRun, from uint64, ok bool) {
	uncleaned := maxUncleanedSegments
	if l.diskIsTight() {
		uncleaned = 1
	}

	l.mu.RLock()
	defer l.mu.RUnlock()
	var total, live int64
	hasCorrupt := false
	for _, s := range l.segments[:len(l.segments)-1] {
		total += s.lastFrameEnd
		live += s.liveBytes
		hasCorrupt = hasCorrupt || s.corrupt.Load()
	}
	tooLarge := len(l.segments) > uncleaned && total > 2*live
	if !tooLarge && !hasCorrupt {
		return 0, nil, 0, false
	}

	excess := total - 2*live
	budget := min(max(excess/4, minMoveBytes), maxBatchBytes)
	oldest := l.segments[0]
	// Any shard will do: the caller repeats until the segment is empty or the log is small enough.
	for id := range oldest.liveBytesByShard {
		c := l.shards[id]
		i := slices.IndexFunc(c.runs, func(r entryRun) bool { return r.segment == oldest })
		size := int64(0)
		for _, r := range c.runs[i:] {
			batchFull := size > 0 && size+r.size > budget
			if r.segment != oldest || batchFull {
				break
			}
			runs = append(runs, r)
			size += r.size
		}
		return id, runs, max(c.first, runs[0].first), true
	}
	return 0, nil, 0, true
}

// rewriteRuns copies the entries of runs, starting at index from, to the end of the log. It does nothing if they were
// dropped in the meantime.
func (l *Log) rewriteRuns(id uint32, runs []entryRun, from uint64) error {
	var entries []raft.Log
	for _, run := range runs {
		current, payload, err := l.readRun(id, max(run.first, from), nil)
		replaced := err == nil && current != run
		if replaced || errors.Is(err, raft.ErrLogNotFound) {
			return nil
		}
		if errors.Is(err, ErrCorrupt) {
			if salvaged := l.cfg.Salvage(id, max(run.first, from), run.last); salvaged != nil {
				entries = append(entries, salvaged...)
				continue
			}
		}
		if err != nil {
			return err
		}

		decoded, err := decodeEntries(payload)
		if err != nil {
			return fmt.Errorf("%s, offset %d: %w", run.segment.path, run.offset, err)
		}
		for _, e := range decoded {
			if e.Index >= from && e.Index <= run.last {
				entries = append(entries, e)
			}
		}
	}

	needed := make([]*raft.Log, len(entries))
	for i := range entries {
		needed[i] = &entries[i]
	}

	l.cfg.beforeStep("move")
	err := l.submit(&request{
		shard:       id,
		kind:        kindMoved,
		payload:     appendEntries(nil, needed),
		moves:       runs,
		firstNeeded: from,
	})
	if errors.Is(err, errEntriesMoved) {
		return nil
	}
	return err
}
