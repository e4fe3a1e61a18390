package raftlog

import (
	"encoding/binary"
	"fmt"
	"os"
	"runtime/debug"

	"go.etcd.io/bbolt"

	"github.com/kvd-io/kvd/internal/msgpack"
	"github.com/kvd-io/kvd/store/vfs"
)

// Names of raft-boltdb's buckets: part of its file format.
var (
	boltLogs = []byte("logs")
	boltConf = []byte("conf")
)

// storedLog describes the entries found in a backend when it is opened.
type storedLog struct {
	first, last uint64 // both 0 if there are no entries
	entrySizes  entrySizes
	// touched is the XOR of the last byte of every value in a bbolt file. Computing it makes a missing page fault during the
	// inspection, rather than later when Raft reads it.
	touched byte
}

// inspectBolt reads a whole log file, and changes nothing. If the file is too short or corrupt,
// memory faults become errors that name the file.
func inspectBolt(files vfs.FS, path string) (found storedLog, err error) {
	// Reading past the end of the mapped file faults, which would otherwise crash the process.
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	var file *os.File
	defer func() {
		if r := recover(); r != nil {
			file.Close()
			err = fmt.Errorf("%w: %s: %v", ErrCorrupt, path, r)
		}
	}()

	db, err := bbolt.Open(path, filePerm, &bbolt.Options{
		ReadOnly: true,
		Timeout:  lockTimeout,
		OpenFile: func(name string, flag int, perm os.FileMode) (*os.File, error) {
			f, err := files.OpenFile(name, flag, perm)
			if err != nil {
				return nil, err
			}
			file = f
			return f, checkSize(f, path)
		},
	})
	if err != nil {
		return storedLog{}, openError(path, err)
	}
	defer func() { _ = db.Close() }() // read-only, so no data can be lost

	err = db.View(func(tx *bbolt.Tx) error {
		if info, err := file.Stat(); err != nil || info.Size() < tx.Size() {
			return fmt.Errorf("%w: %s is truncated: expected at least %d bytes", ErrCorrupt, path, tx.Size())
		}
		found, err = checkRecords(tx, path)
		return err
	})
	return found, err
}

// checkSize rejects an empty file, which bbolt would mistake for a new one.
func checkSize(f *os.File, path string) error {
	info, err := f.Stat()
	if err != nil {
		return err
	}
	if info.Size() == 0 {
		return fmt.Errorf("%w: %s is empty", ErrCorrupt, path)
	}
	return nil
}

// checkRecords checks all keys and the encoding of all entries, and reads the last byte of each value.
func checkRecords(tx *bbolt.Tx, path string) (storedLog, error) {
	logs := tx.Bucket(boltLogs)
	conf := tx.Bucket(boltConf)
	if logs == nil || conf == nil {
		return storedLog{}, fmt.Errorf("%w: %s is not a Raft log", ErrCorrupt, path)
	}

	var found storedLog
	err := logs.ForEach(func(k, v []byte) error {
		if len(k) != 8 || len(v) == 0 {
			return fmt.Errorf("%w: %s: record with a key of %d and a value of %d bytes", ErrCorrupt, path, len(k), len(v))
		}
		if err := msgpack.Check(v); err != nil {
			return fmt.Errorf("%w: %s: entry %d: %w", ErrCorrupt, path, binary.BigEndian.Uint64(k), err)
		}
		index := binary.BigEndian.Uint64(k)
		if found.last != 0 && index != found.last+1 {
			return fmt.Errorf("%w: %s: entry %d follows entry %d", ErrCorrupt, path, index, found.last)
		}

		if found.first == 0 {
			found.first = index
		}
		found.last = index
		found.entrySizes.append(index, int64(len(v)))
		found.touched ^= v[len(v)-1]
		return nil
	})
	if err != nil {
		return storedLog{}, err
	}

	err = conf.ForEach(func(_, v []byte) error {
		if len(v) > 0 {
			found.touched ^= v[len(v)-1]
		}
		return nil
	})
	return found, err
}
