package store

import "syscall"

// blocksPerPage converts Rusage.Inblock, which Linux counts in units of 512 bytes, to pages of 4 KiB.
const blocksPerPage = 8

// lookupStats holds statistics about the lookups made by batches.
type lookupStats struct {
	sink        uint64 // keeps the compiler from removing reads whose result is not used
	fileLookups int64  // lookups in the file since diskReads was updated
	diskReads   int64  // pages that the process has read from disk
}

// Prefetch loads the keys that the batch will look up. A lookup in memory is a chain of cache misses, and one in the file
// may wait for the disk. Prefetch lets several of them overlap.
func (b *Batch) Prefetch(keys [][]byte) {
	for _, key := range keys {
		if e := b.view.active.byHash[b.hashKey(key)]; e != nil {
			b.lookupStats.sink += uint64(e.key[0]) + e.newestVersion.Load().modRevision
		}
	}

	if b.store.hints.hasEntry(b.logEntryID.index) {
		return // the hints replace the file lookups
	}
	if b.lookupStats.shouldPrefetch() {
		b.prefetchFromFile(keys)
	}
}

// shouldPrefetch reports whether at least a quarter of the recent lookups had to read from disk. It counts the reads
// of the whole process, so it may be wrong, which only costs some processor time.
func (p *lookupStats) shouldPrefetch() bool {
	if p.fileLookups == 0 {
		return false
	}
	var usage syscall.Rusage
	if syscall.Getrusage(syscall.RUSAGE_SELF, &usage) != nil {
		return false
	}

	// Prefetched pages cause no major faults, and not every kernel counts blocks.
	total := max(usage.Majflt, usage.Inblock/blocksPerPage)
	reads := total - p.diskReads
	lookups := p.fileLookups
	p.diskReads = total
	p.fileLookups = 0
	return reads*4 >= lookups
}

// prefetchFromFile starts reading the pages of the keys that no memtable has. It ignores errors, because the lookups will
// report them.
func (b *Batch) prefetchFromFile(keys [][]byte) {
	_ = catchFaults(func() error {
		r, err := b.fileReader()
		if err != nil {
			return err
		}
		if r.curLeaves == nil {
			r.curLeaves = newLeafPrefetcher(r.file, r.curCursor.Bucket())
		}

		defer r.curLeaves.flush()
		for _, key := range keys {
			if !b.inMemory(key) {
				r.curLeaves.add(key)
			}
		}
		return nil
	})
}

// inMemory reports whether a memtable has the key.
func (b *Batch) inMemory(key []byte) bool {
	hash := b.hashKey(key)
	if b.view.active.findWithoutLock(hash, key) != nil {
		return true
	}
	return b.view.frozen != nil && b.view.frozen.findWithoutLock(hash, key) != nil
}

// A store that replays many log entries without hints looks up keys in all parts of the data file. If the file is not in
// the page cache, each lookup waits for the disk. Reading the whole file sequentially is much faster.
const (
	readAheadStepBytes = 1 << 20 // bytes to read at a time
	// readAheadFactor limits the total read-ahead of a node's stores, as a multiple of NodeBytes, which scales with memory
	// size.
	readAheadFactor = 4
)

// ReadAhead reads the data file into the page cache in the background, up to a limit for the node.
func (s *Store) ReadAhead() {
	f := s.view.Load().file
	if !f.addUser() {
		return
	}

	s.fileWork.Go(func() {
		defer f.removeUser()
		buf := make([]byte, readAheadStepBytes)
		for offset := int64(0); ; offset += readAheadStepBytes {
			budgetLeft := s.config.Budget.readAheadLeft.Add(-readAheadStepBytes)
			if budgetLeft < 0 || s.checkUsable() != nil {
				return
			}
			if _, err := f.handle.ReadAt(buf, offset); err != nil {
				return // end of the file, or an error that lookups will return as well
			}
		}
	})
}
