package audit

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
)

const (
	// maxFileBytes is the size at which a file is rotated.
	maxFileBytes = 100 << 20
	// maxFiles is how many older files are kept, from FILE.1, the newest, to FILE.10.
	maxFiles = 10
	// permissionChangesSuffix is the suffix of the file that contains only permission changes.
	permissionChangesSuffix = ".changes"
)

// diskFile is the subset of *os.File that rotatingFile needs.
type diskFile interface {
	io.Writer
	Truncate(size int64) error
	Sync() error
	Close() error
}

// rotatingFile is an append-only log file with size-based rotation.
type rotatingFile struct {
	path     string
	open     func(path string) (d diskFile, size int64, err error)
	maxBytes int64 // see maxFileBytes
	warn     func(error)

	diskFile diskFile // nil while the file is not open
	size     int64    // negative if it is not a regular file
	rotateAt int64    // size that triggers the next rotation
}

// openFile opens a file for appending, and returns its size. The size is -1 for a special file such as a pipe, which
// cannot be rotated.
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
	f.close()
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

// write appends complete lines, and returns the number of bytes written. After a short write, it truncates the partial
// line.
func (f *rotatingFile) write(lines []byte, sync bool) (n int, err error) {
	regular := f.size >= 0
	overflows := f.size+int64(len(lines)) > f.rotateAt
	if f.size > 0 && overflows {
		if err := f.rotate(); err != nil {
			// Keep using this file, and retry after another maxBytes.
			f.rotateAt += f.maxBytes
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

// rotate shifts the numbered files up by one, overwriting the oldest, and opens a new file.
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
