package store

import (
	"errors"
	"fmt"
	"hash/maphash"
	"io"
	"math"
	"os"
	"slices"
	"strings"
	"sync"

	"github.com/kvd-io/kvd/store/vfs"
)

// Each write looks up the version that it replaces, mostly in the data file. After a crash, the replay of the log repeats
// these lookups, when most of the file may no longer be in the page cache. So the store records the results of lookups as
// hints, in files next to the data file. A replay reads the hint files sequentially instead.
//
// Hints only save time. They are never synced, and some are dropped while the disk is slow. Lookups without a hint read the
// data file.
//
// The state machine is deterministic: if an entry is applied again after the same history, each of its lookups finds the
// same version. So a hint is valid for the same lookup of the same key in the same entry only. At the first mismatch, the
// store stops using the hints of earlier runs: they belong to another log, or to a binary that looks up keys in another
// order.
//
// In addition, a checkpoint compares each version that it replaces with the data file (checkpointWriter.replacedRecord). If
// they differ, the store fails without changing the file and deletes its hints, so the next replay runs without them.
const hintSuffix = ".hints-"

// maxHintBytes limits the hints that wait to be written, and the hints of one entry.
const maxHintBytes = 1 << 20

// hints reads the hints of earlier runs during a replay, and records new ones.
type hints struct {
	store         *Store
	replayReaders []*hintReader // hint files of earlier runs that are not read to the end; used by batches only

	mu            sync.Mutex // guards the fields below; never held during disk access, because batches need it
	pendingFrames []byte     // frames that are not written yet
	lastIndex     uint64     // index of the last entry in pendingFrames
	writing       bool       // a flush goroutine is running

	diskMu         sync.Mutex // guards the fields below; held during disk access
	files          []hintFile // oldest first
	appendToNewest bool       // append the next frames to the newest file
}

type hintFile struct {
	path      string
	lastIndex uint64 // index of the last entry in it
}

// open opens the hint files of earlier runs.
func (h *hints) open(s *Store) error {
	h.store = s
	paths, err := s.siblingFiles(func(suffix string) bool { return strings.HasPrefix(suffix, hintSuffix) })
	if err != nil {
		return err
	}

	for _, path := range paths {
		f, err := s.config.FS.OpenFile(path, os.O_RDONLY, 0)
		if err != nil {
			return err
		}

		r := newHintReader(f)
		for r.next() { // find the last entry
		}
		h.files = append(h.files, hintFile{path, r.id.index})

		if _, err := f.Seek(0, io.SeekStart); err != nil {
			return errors.Join(err, f.Close())
		}
		h.replayReaders = append(h.replayReaders, newHintReader(f))
	}

	h.removeUpTo(s.AppliedIndex())
	return nil
}

// HintedIndex returns the index of the last entry for which a replay has hints. Without hints, it returns the index of the
// last checkpoint.
func (s *Store) HintedIndex() uint64 {
	s.hints.diskMu.Lock()
	defer s.hints.diskMu.Unlock()
	index := s.CheckpointMeta().Index
	for _, f := range s.hints.files {
		index = max(index, f.lastIndex)
	}
	return index
}

// seekEntry advances the replay readers to the given entry. It discards all hints if they belong to a different log.
func (h *hints) seekEntry(id entryID) {
	h.replayReaders = slices.DeleteFunc(h.replayReaders, func(r *hintReader) bool {
		for r.id.index < id.index {
			if !r.next() {
				_ = r.file.Close()
				return true
			}
		}
		return false
	})
	if slices.ContainsFunc(h.replayReaders, func(r *hintReader) bool { return r.id.index == id.index && r.id != id }) {
		h.discardAll()
	}
}

// hasEntry reports whether there are hints for the entry that seekEntry was called for.
func (h *hints) hasEntry(index uint64) bool {
	return slices.ContainsFunc(h.replayReaders, func(r *hintReader) bool { return r.id.index == index })
}

// find returns the recorded result of a lookup in the entry at index.
func (h *hints) find(index uint64, lookup uint32, key []byte) (v versionMeta, found bool) {
	for _, r := range h.replayReaders {
		if r.id.index != index {
			continue
		}
		v, found, sameKey := r.find(lookup, key)
		if !sameKey {
			h.discardAll()
			return versionMeta{}, false
		}
		if found {
			return v, true
		}
	}
	return versionMeta{}, false
}

// discardAll stops the use of hints from earlier runs, and deletes all hint files.
func (h *hints) discardAll() {
	for _, r := range h.replayReaders {
		_ = r.file.Close()
	}
	h.replayReaders = nil
	h.store.fileWork.Go(func() { h.removeUpTo(math.MaxUint64) })
}

// add records the hints of an entry. They are written in the background, or dropped if too many are pending.
func (h *hints) add(id entryID, hints []byte) {
	if id.index == 0 || len(hints) == 0 {
		return
	}

	h.mu.Lock()
	defer h.mu.Unlock()
	if len(h.pendingFrames)+len(hints) > maxHintBytes {
		return
	}

	h.pendingFrames = appendHintFrame(h.pendingFrames, id, hints)
	h.lastIndex = id.index
	if !h.writing && len(h.pendingFrames) >= h.store.config.hintBufferBytes {
		h.writing = true
		h.store.fileWork.Go(func() {
			for h.writePending(h.store.config.hintBufferBytes) {
				// More hints may have arrived during the write.
			}
		})
	}
}

// writePending flushes the pending hints if they amount to at least minBytes.
func (h *hints) writePending(minBytes int) (written bool) {
	h.mu.Lock()
	frames := h.pendingFrames
	last := h.lastIndex
	if len(frames) < minBytes {
		h.writing = false
		h.mu.Unlock()
		return false
	}
	h.pendingFrames = nil
	h.mu.Unlock()

	h.diskMu.Lock()
	defer h.diskMu.Unlock()
	s := h.store
	if last <= s.durableMeta.Load().Index || s.config.Budget.lowSpace.Load() {
		return true // they are already useless, or would take the last free space
	}

	if !h.appendToNewest {
		randomID := maphash.Comparable(s.seed, last)
		path := fmt.Sprintf("%s%s%016x", s.config.Path, hintSuffix, randomID)
		h.files = append(h.files, hintFile{path: path})
		h.appendToNewest = true
	}

	newest := &h.files[len(h.files)-1]
	newest.lastIndex = last
	// Ignore errors: a replay reads the file up to the incomplete frame.
	_ = appendToFile(s.config.FS, newest.path, frames)
	return true
}

func appendToFile(files vfs.FS, path string, data []byte) error {
	f, err := files.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	if err != nil {
		return err
	}
	_, err = f.Write(data)
	return errors.Join(err, f.Close())
}

// removeUpTo deletes the files that only have hints for entries up to index. The next hints go into a new file.
func (h *hints) removeUpTo(index uint64) {
	h.diskMu.Lock()
	defer h.diskMu.Unlock()
	h.appendToNewest = false
	h.files = slices.DeleteFunc(h.files, func(f hintFile) bool {
		if f.lastIndex <= index {
			_ = h.store.config.FS.Remove(f.path) // if that fails, the next Open tries again
		}
		return f.lastIndex <= index
	})
}

// close writes the pending hints for the next replay. If the store has failed, it deletes all hint files instead, because a
// wrong hint may be the cause. No batch is open, and no goroutine writes hints any more.
func (h *hints) close() {
	for _, r := range h.replayReaders {
		_ = r.file.Close()
	}
	if h.store.Err() != nil {
		h.removeUpTo(math.MaxUint64)
		return
	}
	h.writePending(1 /* minBytes */)
}
