package archive

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/kvd-io/kvd/internal/fsync"
)

// FolderStore is a Store backed by a file system directory.
type FolderStore string

// staleTempFileAge is the age after which a temporary file is assumed to be left over from a killed process.
const staleTempFileAge = time.Hour

func (f FolderStore) path(name string) string {
	return filepath.Join(string(f), filepath.FromSlash(name))
}

// Put implements Store. It writes a temporary file and renames it, so readers never see a partial object.
func (f FolderStore) Put(_ context.Context, name string, data []byte) error {
	path := f.path(name)
	if err := CheckObjectSize(path, int64(len(data))); err != nil {
		return err
	}

	dir := filepath.Dir(path)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	file := fsync.File{Name: filepath.Base(path), Data: data, Mode: 0o600}
	if err := fsync.ReplaceFiles(dir, file); err != nil {
		return err
	}
	return syncParents(string(f), dir)
}

// syncParents syncs the parents of dir up to top, so that new directories survive a crash.
func syncParents(top, dir string) error {
	for filepath.Clean(dir) != filepath.Clean(top) && filepath.Dir(dir) != dir {
		dir = filepath.Dir(dir)
		if err := fsync.SyncDir(dir); err != nil {
			return err
		}
	}
	return nil
}

// Get implements Store.
func (f FolderStore) Get(_ context.Context, name string) ([]byte, error) {
	path := f.path(name)
	info, err := os.Stat(path)
	if err != nil {
		return nil, err
	}
	if err := CheckObjectSize(path, info.Size()); err != nil {
		return nil, err
	}
	return os.ReadFile(path)
}

// List implements Store. It includes stale temporary files, so that Prune can delete them.
func (f FolderStore) List(_ context.Context, dir string) ([]Object, error) {
	entries, err := os.ReadDir(f.path(dir))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}

	var objects []Object
	for _, e := range entries {
		info, err := e.Info()
		if errors.Is(err, fs.ErrNotExist) {
			continue // deleted since ReadDir
		}
		if err != nil {
			return nil, err
		}
		if strings.HasPrefix(e.Name(), fsync.TempPrefix) && time.Since(info.ModTime()) < staleTempFileAge {
			continue
		}
		objects = append(objects, Object{Name: e.Name(), Size: info.Size(), IsFolder: e.IsDir()})
	}
	return objects, nil
}

// Delete implements Store. It also deletes directories that become empty.
func (f FolderStore) Delete(_ context.Context, name string) error {
	path := f.path(name)
	if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}

	root := filepath.Clean(string(f))
	for dir := filepath.Dir(path); filepath.Clean(dir) != root; dir = filepath.Dir(dir) {
		if os.Remove(dir) != nil {
			return nil //nolint:nilerr // the directory is not empty
		}
	}
	return nil
}
