package store

import (
	"errors"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/kvd-io/kvd/store/vfs"
)

// discardStepBytes is how much a replaced file is truncated at a time. While a file system frees hundreds of MiB in one
// step, it blocks all syncs, and so the log: for 0.2 s with 650 MiB on ext4, and for 13 ms with 16 MiB.
const discardStepBytes = 4 << 20

// unmapStepBytes is how much of such a file's memory map is emptied at a time. The kernel needs 50 ms for 700 MiB. Meanwhile,
// nothing else in the process can map or unmap memory, and no thread can start.
const unmapStepBytes = 16 << 20

// discardedFile is a file that is about to be replaced or removed.
type discardedFile struct {
	file   *file
	handle *os.File // used to truncate the file; if nil, the file system frees it in one step
}

// prepareDiscard opens a file so that it can be truncated after it is unlinked. The caller holds fileToken.
func (s *Store) prepareDiscard(f *file, path string) discardedFile {
	discarded := discardedFile{file: f}
	if !s.checkPath() {
		// The path now refers to another file, which must not be truncated.
		return discarded
	}
	h, err := s.config.FS.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		s.log.Warn("cannot free a replaced data file incrementally; other writes may stall", "error", err)
		return discarded
	}
	discarded.handle = h
	return discarded
}

// close releases the handle. If the file was not discarded, it is unchanged.
func (d discardedFile) close() {
	if d.handle != nil {
		_ = d.handle.Close()
	}
}

// discard retires an unlinked file without blocking. The space is freed in steps, after the last reader has finished.
func (s *Store) discard(discarded discardedFile) {
	mapped := discarded.file.addUser() // keeps the file open until its memory map is empty
	discarded.file.retire()

	s.fileWork.Go(func() {
		if mapped {
			releaseMappedPages(discarded.file.maps.mappings, s.newPacer(neverUrgent))
			discarded.file.removeUser()
		}

		if discarded.handle == nil {
			return
		}
		defer discarded.close()

		select {
		case <-discarded.file.closed:
		case <-s.stop: // the operating system frees the rest when the handle is closed
			return
		}
		// In fallback mode a broken file stays mapped, and reading its truncated pages would crash.
		if discarded.file.isBroken() {
			return
		}

		p := s.newPacer(neverUrgent)
		truncateInSteps(discarded.handle, func() bool {
			p.maybePause()
			return s.checkUsable() == nil
		})
	})
}

// truncateInSteps frees an unlinked file for as long as proceed returns true. Closing the file frees the rest.
func truncateInSteps(f *os.File, proceed func() bool) {
	info, err := f.Stat()
	if err != nil {
		return
	}
	if stat, ok := info.Sys().(*syscall.Stat_t); ok && stat.Nlink > 0 {
		return // the file has another name, such as a hard link in a copy of the directory
	}

	for size := info.Size(); size > 0 && proceed(); {
		size = max(0, size-discardStepBytes)
		if f.Truncate(size) != nil {
			return
		}
	}
}

// Remover removes files that no store uses any more, and frees their space in the background. Its zero value is ready for use.
type Remover struct {
	closing atomic.Bool
	freeing sync.WaitGroup
}

// removePauseFactor is the pause after a step of a Remover, as a multiple of the step's duration. It is below pauseFactor, because
// the space may be needed for another replica.
const removePauseFactor = 3

// Remove is like FS.Remove. It must not be called after Close.
func (r *Remover) Remove(files vfs.FS, path string) error {
	f, err := files.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		return files.Remove(path)
	}
	if err := files.Remove(path); err != nil {
		return errors.Join(err, f.Close())
	}

	r.freeing.Go(func() {
		defer f.Close()
		step := startStopwatch()
		truncateInSteps(f, func() bool {
			time.Sleep(min(removePauseFactor*step.elapsed(), time.Second))
			step = startStopwatch()
			return !r.closing.Load()
		})
	})
	return nil
}

// Close frees the rest of the files at once.
func (r *Remover) Close() {
	r.closing.Store(true)
	r.freeing.Wait()
}

// releaseMappedPages removes a file's pages from its memory maps, in steps. The maps stay valid: a reader gets the
// pages again from the page cache or the disk.
func releaseMappedPages(maps [][]byte, p *pacer) {
	for _, mapping := range maps {
		for len(mapping) > 0 && p.store.checkUsable() == nil {
			n := min(len(mapping), unmapStepBytes)
			dropMappedPages(mapping[:n])
			mapping = mapping[n:]
			p.maybePause()
		}
	}
}

// emptyReplacedMaps empties the memory maps that a larger one has replaced, because both would hold the same pages of the
// file. It does not block.
func (s *Store) emptyReplacedMaps(f *file) {
	maps := f.maps.takeReplaced()
	if len(maps) == 0 {
		return
	}
	if !f.addUser() {
		return
	}

	s.fileWork.Go(func() {
		releaseMappedPages(maps, s.newPacer(neverUrgent))
		f.removeUser()
	})
}
