package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// pageLockInterval is how often a pageLock looks for new data and checks the available memory.
	pageLockInterval = 200 * time.Millisecond
	// pageLockReserve is the memory that a pageLock leaves available. It covers the growth of the heaps in one interval.
	pageLockReserve = 512 << 20
	// pageLockMapBytes is the address space reserved for each file, which allows the file to grow.
	pageLockMapBytes = 256 << 30
	// pageLockReadBytes is the size of a read-ahead request. The kernel may truncate larger ones.
	pageLockReadBytes = 128 << 10
)

// dataFilePatterns match the bbolt files in the data directory of a kvd or etcd node.
var dataFilePatterns = []string{"shard-*/data.db", "member/snap/db"}

// pageLock keeps data files in the page cache with mlock, so that results do not depend on how eagerly the host reclaims
// memory. It follows files that appear, grow or are replaced. If memory runs low, it locks only what fits.
type pageLock struct {
	nodes   nodes
	cancel  context.CancelFunc
	running sync.WaitGroup

	// The background goroutine owns these fields while it runs.
	files        map[string]*lockedFile // by path
	missingBytes int64                  // the most that did not fit into memory
	err          error
}

// lockDataFiles reads the data files of the nodes into the page cache, and keeps them there until unlock is called.
func lockDataFiles(ctx context.Context, ns nodes) (*pageLock, error) {
	ctx, cancel := context.WithCancel(ctx)
	l := &pageLock{nodes: ns, cancel: cancel, files: make(map[string]*lockedFile)}
	l.err = l.update()
	if l.err != nil || l.missingBytes > 0 {
		return nil, l.unlock()
	}
	l.running.Go(func() {
		for l.err == nil && pause(ctx, pageLockInterval) == nil {
			l.err = l.update()
		}
		l.closeFiles()
	})
	return l, nil
}

// unlock releases the files. It returns an error unless they were completely locked throughout.
func (l *pageLock) unlock() error {
	l.cancel()
	l.running.Wait()
	l.closeFiles()
	if l.err == nil && l.missingBytes > 0 {
		return fmt.Errorf("up to %s of the data files did not fit into the page cache: free some memory or use fewer keys", formatMiB(l.missingBytes))
	}
	return l.err
}

func (l *pageLock) closeFiles() {
	for _, f := range l.files {
		f.close()
	}
	clear(l.files)
}

// update locks as much of the current data files as the available memory allows.
func (l *pageLock) update() error {
	if err := l.findFiles(); err != nil {
		return err
	}
	available, err := availableMemory()
	if err != nil {
		return err
	}

	spare, page := available-pageLockReserve, int64(os.Getpagesize())
	var missing int64
	for path, f := range l.files {
		size, current := f.size()
		if !current {
			f.close()
			delete(l.files, path)
			continue
		}

		size = size / page * page
		target := min(size, max(f.locked+spare, 0)/page*page)
		spare -= target - f.locked
		if err := f.lockPrefix(target); err != nil {
			// A node truncates a file after replacing it.
			if _, current := f.size(); current {
				return fmt.Errorf("lock %s in the page cache (run as root, or raise ulimit -l): %w", path, err)
			}
		}
		missing += size - target
	}

	l.missingBytes = max(l.missingBytes, missing)
	return nil
}

// findFiles maps the data files that are not mapped yet.
func (l *pageLock) findFiles() error {
	for _, path := range dataFiles(l.nodes) {
		if l.files[path] != nil {
			continue
		}
		f, err := mapDataFile(path)
		if err != nil {
			return ignoreGone(err)
		}
		l.files[path] = f
	}
	return nil
}

// lockedFile is a mapped file whose first bytes are locked.
type lockedFile struct {
	file   *os.File
	data   []byte
	locked int64
}

func mapDataFile(path string) (*lockedFile, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	data, err := unix.Mmap(int(file.Fd()), 0, pageLockMapBytes, unix.PROT_READ, unix.MAP_SHARED)
	if err != nil {
		return nil, errors.Join(fmt.Errorf("map %s: %w", path, err), file.Close())
	}
	// Sequential faults would create large folios, which make the nodes' writes of single pages more expensive.
	_ = unix.Madvise(data, unix.MADV_RANDOM)
	return &lockedFile{file: file, data: data}, nil
}

// size returns the size of the file. current is false if the file was removed or replaced.
func (f *lockedFile) size() (size int64, current bool) {
	var stat unix.Stat_t
	err := unix.Fstat(int(f.file.Fd()), &stat)
	return stat.Size, err == nil && stat.Nlink > 0
}

// lockPrefix grows or shrinks the locked part to n bytes, a multiple of the page size.
func (f *lockedFile) lockPrefix(n int64) error {
	before := f.locked
	f.locked = n
	switch {
	case n == before:
		return nil
	case n < before:
		return unix.Munlock(f.data[n:before])
	}
	for offset := before; offset < n; offset += pageLockReadBytes {
		_ = unix.Fadvise(int(f.file.Fd()), offset, pageLockReadBytes, unix.FADV_WILLNEED) // only speeds up Mlock
	}
	return unix.Mlock(f.data[before:n])
}

func (f *lockedFile) close() {
	_ = unix.Munmap(f.data) // fails only for an invalid range
	_ = f.file.Close()
}

// dataFiles returns the paths of the data files of the nodes.
func dataFiles(ns nodes) (paths []string) {
	for _, n := range ns {
		for _, pattern := range dataFilePatterns {
			names, _ := fs.Glob(os.DirFS(n.dataDir), pattern) // the patterns are valid
			for _, name := range names {
				paths = append(paths, filepath.Join(n.dataDir, name))
			}
		}
	}
	return paths
}

// availableMemory returns how many bytes the host can provide without swapping.
func availableMemory() (int64, error) {
	kib, err := procField("/proc/meminfo", "MemAvailable:")
	return kib << 10, err
}
