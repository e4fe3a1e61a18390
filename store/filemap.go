package store

import (
	"errors"
	"fmt"
	"math"
	"os"
	"unsafe"

	"golang.org/x/sys/unix"
)

// fileMap allows the memory map of a data file to grow while the file is read.
//
// bbolt itself unmaps a file before it maps more of it. For that it waits for the end of all transactions, and blocks new
// ones, so one long snapshot would stop the node. With a fileMap, a larger map replaces the old one, which stays valid
// until the file is closed. Both show the same pages, so no transaction waits. A map uses address space but no memory.
type fileMap struct {
	handle     *os.File
	bboltData  *unsafe.Pointer // bboltFields.data, where bbolt reads pages
	mappings   [][]byte        // all maps: the first is bbolt's own, the last is in use
	takenCount int             // number of maps that takeReplaced has returned
}

// attach takes over the memory map of a database.
func (m *fileMap) attach(fields bboltFields, handle *os.File) {
	m.handle = handle
	m.mappings = [][]byte{fields.dataref}
	m.bboltData = fields.data
	*fields.datasz = math.MaxInt // so that bbolt never remaps the file
}

// grow makes the map at least size bytes long. Call it before readers can see pages up to that size.
func (m *fileMap) grow(size int64) error {
	current := m.mappings[len(m.mappings)-1]
	if size <= int64(len(current)) {
		return nil
	}

	larger, err := mapFile(m.handle, 2*size) // double the size, so that a file needs few maps
	if errors.Is(err, unix.ENOMEM) {
		larger, err = mapFile(m.handle, size+size/8)
	}
	if err != nil {
		return mapError(err)
	}

	m.mappings = append(m.mappings, larger)
	m.setCurrent(larger)
	return nil
}

// setCurrent makes bbolt read pages from another map. Readers load the pointer without a lock, which is safe because both
// maps have the pages that they need.
//
//go:norace
func (m *fileMap) setCurrent(larger []byte) { *m.bboltData = unsafe.Pointer(&larger[0]) }

// current returns the first size bytes of the map in use. size comes from an open transaction, so the map covers it.
func (m *fileMap) current(size int64) []byte { return unsafe.Slice((*byte)(*m.bboltData), size) }

// takeReplaced returns the maps that were replaced since the last call.
func (m *fileMap) takeReplaced() [][]byte {
	before := m.takenCount
	m.takenCount = max(len(m.mappings)-1, 0)
	return m.mappings[before:m.takenCount]
}

// unmap unmaps all maps except for the first one, which bbolt unmaps.
func (m *fileMap) unmap() (err error) {
	firstOwned := min(1, len(m.mappings))
	for _, mapping := range m.mappings[firstOwned:] {
		err = errors.Join(err, unix.Munmap(mapping))
	}
	m.mappings = nil
	return err
}

// detach makes all maps inaccessible, so that they no longer keep the file's disk space in use. Their addresses stay reserved, so
// a stray reader gets a fault and never sees another file.
func (m *fileMap) detach() (err error) {
	const flags = unix.MAP_FIXED | unix.MAP_PRIVATE | unix.MAP_ANON
	for _, mapping := range m.mappings {
		_, mapErr := unix.MmapPtr(-1 /* fd */, 0 /* offset */, unsafe.Pointer(&mapping[0]), uintptr(len(mapping)), unix.PROT_NONE, flags)
		err = errors.Join(err, mapErr)
	}
	m.mappings = nil
	return err
}

// mapFile maps the first size bytes of a file, as bbolt does.
func mapFile(h *os.File, size int64) ([]byte, error) {
	mapping, err := unix.Mmap(int(h.Fd()), 0, int(size), unix.PROT_READ, unix.MAP_SHARED)
	if err != nil {
		return nil, err
	}
	_ = unix.Madvise(mapping, unix.MADV_RANDOM) // do not read pages ahead
	return mapping, nil
}

// mapError wraps an mmap error, with a remedy if there is one.
func mapError(err error) error {
	if errors.Is(err, unix.ENOMEM) {
		return fmt.Errorf("out of address space for mapping the data file: raise the process's virtual memory limit (ulimit -v) and "+
			"map count (sysctl vm.max_map_count): %w", err)
	}
	return fmt.Errorf("map data file: %w", err)
}
