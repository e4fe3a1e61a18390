package raftlog

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	"go.etcd.io/bbolt"
	bolterrors "go.etcd.io/bbolt/errors"

	"github.com/kvd-io/kvd/store/vfs"
)

const (
	// lockTimeout is how long Open waits for another process to release the file. It is long enough for an exiting process.
	lockTimeout = 200 * time.Millisecond

	// mapBytes is the initial mmap size, which uses address space but no memory. If the file outgrows it, remapping briefly
	// blocks all readers.
	mapBytes = 16 << 30
)

// backend is a Log's persistent storage. A write is durable when it returns.
type backend interface {
	raft.LogStore
	raft.StableStore
	Close() error
}

// openBolt opens a raft-boltdb file, which it creates if necessary. It inspects the file first. On a corrupt file, bbolt
// would panic, or cause an unrecoverable memory fault.
func openBolt(files vfs.FS, path string) (backend, storedLog, error) {
	_, err := files.Stat(path)
	if errors.Is(err, fs.ErrNotExist) {
		err = createBolt(files, path)
	}
	if err != nil {
		return nil, storedLog{}, err
	}

	found, err := inspectBolt(files, path)
	if err != nil {
		return nil, storedLog{}, err
	}
	if err := syncMetaPages(files, path); err != nil {
		return nil, storedLog{}, err
	}

	disk, err := newBolt(files, path)
	if err != nil {
		return nil, storedLog{}, err
	}
	return disk, found, nil
}

// createBolt creates an empty log under a temporary name and renames it into place. An empty or truncated file under the
// final name is therefore always corrupt.
func createBolt(files vfs.FS, path string) error {
	draft := path + ".new"
	if err := files.Remove(draft); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}

	disk, err := newBolt(files, draft)
	if err != nil {
		return err
	}
	if err := disk.Close(); err != nil {
		return fmt.Errorf("create %s: %w", path, err)
	}

	if err := files.Rename(draft, path); err != nil {
		return err
	}
	return files.SyncDir(filepath.Dir(path))
}

// newBolt opens the file with raft-boltdb. The freelist is not synced on commit, but rebuilt on open by a scan, which is
// fast because the file is small.
func newBolt(files vfs.FS, path string) (disk backend, err error) {
	var file *os.File
	defer func() {
		if r := recover(); r != nil {
			file.Close() // releases the lock: after the panic, bbolt cannot close the file
			disk = nil
			err = fmt.Errorf("%w: %s: %v", ErrCorrupt, path, r)
		}
	}()

	store, err := raftboltdb.New(raftboltdb.Options{
		Path:                    path,
		MsgpackUseNewTimeFormat: true,
		BoltOptions: &bbolt.Options{
			Timeout:         lockTimeout,
			NoFreelistSync:  true,
			FreelistType:    bbolt.FreelistMapType,
			InitialMmapSize: mapBytes,
			NoStatistics:    true,
			OpenFile: func(name string, flag int, perm os.FileMode) (*os.File, error) {
				f, err := files.OpenFile(name, flag, perm)
				file = f
				return f, err
			},
		},
	})
	if err != nil {
		return nil, openError(path, err)
	}
	return store, nil
}

func openError(path string, err error) error {
	switch {
	case errors.Is(err, bolterrors.ErrTimeout):
		return fmt.Errorf("%w by another process: %s", ErrInUse, path)
	case errors.Is(err, bolterrors.ErrInvalid), errors.Is(err, bolterrors.ErrChecksum),
		errors.Is(err, bolterrors.ErrVersionMismatch):
		return fmt.Errorf("%w: %s: %w", ErrCorrupt, path, err)
	default:
		return fmt.Errorf("open %s: %w", path, err)
	}
}

// metaPages is the number of meta pages at the start of a bbolt file. All other pages are reached through them.
const metaPages = 2

// syncMetaPages writes the meta pages to disk again, as they are read from the file. The last
// process may have been killed between the write of a meta page and its sync. Then only the
// page cache has the newest meta page, and bbolt would overwrite pages that the older one on
// disk still needs.
func syncMetaPages(files vfs.FS, path string) (err error) {
	// The lock keeps other processes from writing.
	lock, err := bbolt.Open(path, filePerm, &bbolt.Options{ReadOnly: true, Timeout: lockTimeout, OpenFile: files.OpenFile})
	if err != nil {
		return openError(path, err)
	}
	defer func() { err = errors.Join(err, lock.Close()) }()

	file, err := files.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, file.Close()) }()

	metas := make([]byte, metaPages*lock.Info().PageSize)
	if _, err := file.ReadAt(metas, 0); err != nil {
		return err
	}
	if _, err := file.WriteAt(metas, 0); err != nil {
		return err
	}
	return file.Sync()
}
