package fsync

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
)

// TempPrefix is the name prefix of the temporary files that ReplaceFiles creates. A killed process may leave them behind.
const TempPrefix = ".new-"

// File is a file to write.
type File struct {
	Name string
	Data []byte
	Mode fs.FileMode
}

// ReplaceFiles creates or replaces files in a directory. A reader of one of them sees either its old or its new content,
// even after a crash. All files are completely written under temporary names before the first one is renamed, so readers
// of several files are unlikely to see a mixture.
func ReplaceFiles(dir string, files ...File) error {
	tempPaths := make([]string, len(files))
	for i, f := range files {
		path, err := writeTemp(dir, f)
		if err != nil {
			return err
		}
		defer func() { _ = os.Remove(path) }() // after a successful rename, there is nothing to remove
		tempPaths[i] = path
	}

	for i, f := range files {
		if err := os.Rename(tempPaths[i], filepath.Join(dir, f.Name)); err != nil {
			return err
		}
	}
	return SyncDir(dir)
}

// writeTemp writes a file to a directory under a temporary name. It returns the path.
func writeTemp(dir string, f File) (path string, err error) {
	const initialMode = 0o600 // the mode that os.CreateTemp uses
	tmp, err := os.CreateTemp(dir, TempPrefix)
	if err != nil {
		return "", err
	}

	_, err = tmp.Write(f.Data)
	if f.Mode != initialMode { // some file systems do not support modes
		err = errors.Join(err, tmp.Chmod(f.Mode))
	}
	err = errors.Join(err, SyncIfSupported(tmp), tmp.Close())
	if err != nil {
		_ = os.Remove(tmp.Name())
	}
	return tmp.Name(), err
}

// SyncDir makes a directory's entries durable, if the file system supports it.
func SyncDir(dir string) error {
	d, err := os.Open(dir) //nolint:gosec // the caller writes to it
	if err != nil {
		return err
	}
	return errors.Join(SyncIfSupported(d), d.Close())
}
