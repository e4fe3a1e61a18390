package audit

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
)

const (
	// maxFileBytes is how large a file gets before a new one is begun.
	maxFileBytes = 100 << 20
	// maxFiles is how many older files are kept, from FILE.1, the newest, to FILE.10.
	maxFiles = 10
	// permissionChangesSuffix is the suffix of the file that has only permission changes.
	permissionChangesSuffix = ".changes"
)

// diskFile has the methods of *os.File that rotatingFile needs.
type diskFile interface {
	io.Writer
	Truncate(size int64) error
	Sync() error
	Close() error
}

// rotatingFile is a file of a Log. It is renamed when it is full.
type rotatingFile struct {
	path     string
	open     func(path string) (d diskFile, size int64, err error)
	maxBytes int64 // see maxFileBytes
	warn     func(error)

	diskFile diskFile // nil: it could not be opened yet
	size     int64
	rotateAt int64 // the size at which a new file is begun
}

// openFile opens a file to append to. size is negative if it is not a regular file, such as a pipe, and cannot be renamed.
func openFile(path string) (diskFile, int64, error) {
	f, err := os.OpenFile(path, os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o600)
	if err != nil {
		return nil, 0, err
	}
	info, err := f.Stat()
	if err != nil {
		f.Close()
		return nil, 0, fmt.Errorf("stat the audit log: %w", err)
	}
	if !info.Mode().IsRegular() {
		return f, -1, nil
	}
	return f, info.Size(), nil
}

// reopen opens the file at the path again, and closes the old one. After an error, the old one stays open.
func (f *rotatingFile) reopen() error {
	d, size, err := f.open(f.path)
	if err != nil {
		return err
	}
	f.close() // only now that the new one is open
	f.diskFile = d
	f.size = size
	f.rotateAt = f.maxBytes
	return nil
}

// ensureOpen opens the file if it is not open.
func (f *rotatingFile) ensureOpen() error {
	if f.diskFile != nil {
		return nil
	}
	return f.reopen()
}

// close closes the file. ensureOpen opens it again.
func (f *rotatingFile) close() {
	if f.diskFile != nil {
		_ = f.diskFile.Close() // lines that a caller waits for have been synced
		f.diskFile = nil
	}
}

// write writes whole lines, and returns how many bytes of them are in the file. If only a part of a line fits on the
// disk, that part is removed again.
func (f *rotatingFile) write(lines []byte, sync bool) (n int, err error) {
	regular := f.size >= 0
	if regular && f.size > 0 && f.size+int64(len(lines)) > f.rotateAt {
		if err := f.rotate(); err != nil {
			f.rotateAt += f.maxBytes // continue with this file for another maxBytes, and then try again
			f.warn(err)
		}
	}

	n, err = f.diskFile.Write(lines)
	if err != nil {
		n = bytes.LastIndexByte(lines[:n], '\n') + 1
		if regular {
			err = errors.Join(err, f.diskFile.Truncate(f.size+int64(n)))
		}
	}
	if regular {
		f.size += int64(n)
	}

	if err == nil && sync && regular {
		err = f.diskFile.Sync()
	}
	return n, err
}

// rotate renames all files, deletes the oldest one, and begins a new one.
func (f *rotatingFile) rotate() error {
	for i := maxFiles - 1; i >= 0; i-- {
		err := os.Rename(f.numberedPath(i), f.numberedPath(i+1))
		if err != nil && !errors.Is(err, os.ErrNotExist) {
			return fmt.Errorf("rotate the audit log: %w", err)
		}
	}
	return f.reopen()
}

func (f *rotatingFile) numberedPath(i int) string {
	if i == 0 {
		return f.path
	}
	return fmt.Sprintf("%s.%d", f.path, i)
}
