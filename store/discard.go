package store

import "os"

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

// prepareDiscard opens a file so that it can be truncated after it has lost its name. The caller has the fileToken.
func (s *Store) prepareDiscard(f *file, path string) discardedFile {
	o := discardedFile{file: f}
	if !s.checkPath() {
		return o // another file has the name now, and must not be truncated
	}
	h, err := s.config.FS.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		s.log.Warn("cannot free a replaced data file incrementally; other writes may stall", "error", err)
		return o
	}
	o.handle = h
	return o
}

// close releases the handle. If the file was not discarded, it is unchanged.
func (o discardedFile) close() {
	if o.handle != nil {
		_ = o.handle.Close()
	}
}

// discard retires an unlinked file without blocking. The space is freed in steps, after the last reader has finished.
func (s *Store) discard(o discardedFile) {
	mapped := o.file.addUser() // keeps the file open until its memory map is empty
	o.file.retire()

	s.fileWork.Go(func() {
		if mapped {
			releaseMappedPages(o.file.maps.mappings, s.newPacer(func() bool { return false }))
			o.file.removeUser()
		}

		if o.handle == nil {
			return
		}
		defer o.close()

		select {
		case <-o.file.closed:
		case <-s.stop: // the operating system frees the rest when the handle is closed
			return
		}
		info, err := o.handle.Stat()
		if err != nil || o.file.isBroken() { // a broken file may stay mapped, and reading truncated pages would crash
			return
		}

		p := s.newPacer(func() bool { return false })
		for size := info.Size(); size > 0 && s.checkUsable() == nil; p.maybePause() {
			size = max(0, size-discardStepBytes)
			if o.handle.Truncate(size) != nil {
				return // closing the handle frees the rest
			}
		}
	})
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
	if maps := f.maps.takeReplaced(); len(maps) > 0 && f.addUser() {
		s.fileWork.Go(func() {
			releaseMappedPages(maps, s.newPacer(func() bool { return false }))
			f.removeUser()
		})
	}
}
