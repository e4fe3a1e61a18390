// Package vfs abstracts the file system, so that tests can replace it.
//
// This package is not a stable API; see docs/internals/formats.md.
package vfs

import (
	"errors"
	"io/fs"
	"os"
	"syscall"
	"time"

	"github.com/kvd-io/kvd/internal/fsync"
)

// FS is a file system. Files are *os.File, because bbolt maps them into memory. FS is safe for concurrent use.
type FS interface {
	OpenFile(name string, flag int, perm fs.FileMode) (*os.File, error)
	MkdirAll(name string, perm fs.FileMode) error
	Rename(oldName, newName string) error
	Remove(name string) error
	ReadDir(name string) ([]fs.DirEntry, error)
	Stat(name string) (fs.FileInfo, error)
	// SyncDir makes the creations, renames and removals in dir durable.
	SyncDir(dir string) error
}

// Space returns the free and the total space on the disk of dir, in bytes. known is false if the file layer, the system or
// the file system does not report it.
func Space(files FS, dir string) (free, total int64, known bool) {
	reporter, ok := files.(interface {
		Space(dir string) (free, total int64, err error)
	})
	if !ok {
		return 0, 0, false
	}
	free, total, err := reporter.Space(dir)
	return free, total, err == nil && total > 0
}

// OS is the operating system's file system. If file descriptors are exhausted, it retries for up to 10 s: a burst of
// clients can use them up, which must not be treated as a disk failure.
var OS FS = osFS{}

const (
	descriptorTries = 1000
	descriptorPause = 10 * time.Millisecond // between two tries
)

type osFS struct{}

// retryOpen retries open while file descriptors are exhausted.
func retryOpen[T any](open func() (T, error)) (opened T, err error) {
	for range descriptorTries {
		opened, err = open()
		if !IsOutOfDescriptors(err) {
			break
		}
		time.Sleep(descriptorPause)
	}
	return opened, err
}

func (osFS) OpenFile(name string, flag int, perm fs.FileMode) (*os.File, error) {
	return retryOpen(func() (*os.File, error) { return os.OpenFile(name, flag, perm) })
}

// IsOutOfDescriptors reports whether err means that the process or the system has too many open files. The failed
// operation had no effect.
func IsOutOfDescriptors(err error) bool {
	return errors.Is(err, syscall.EMFILE) || errors.Is(err, syscall.ENFILE)
}

func (osFS) MkdirAll(name string, perm fs.FileMode) error { return os.MkdirAll(name, perm) }
func (osFS) Rename(oldName, newName string) error         { return os.Rename(oldName, newName) }
func (osFS) Remove(name string) error                     { return os.Remove(name) }
func (osFS) Stat(name string) (fs.FileInfo, error)        { return os.Stat(name) }

func (osFS) ReadDir(name string) ([]fs.DirEntry, error) {
	return retryOpen(func() ([]fs.DirEntry, error) { return os.ReadDir(name) })
}

func (o osFS) SyncDir(dir string) error {
	d, err := o.OpenFile(dir, os.O_RDONLY, 0)
	if err != nil {
		return err
	}
	if err := fsync.SyncIfSupported(d); err != nil {
		d.Close()
		return err
	}
	return d.Close()
}
