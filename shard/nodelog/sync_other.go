//go:build !linux

package nodelog

import "os"

// allocate extends an empty file to size.
func allocate(f *os.File, size int64) error { return f.Truncate(size) }

// datasync flushes the file's data to disk.
func datasync(f *os.File) error { return f.Sync() }

// dropCachedPages is only implemented on Linux.
func dropCachedPages(*os.File) {}
