package store

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"sync/atomic"
	"syscall"
)

// pathState tracks whether the data file's path still refers to the open file. Another process may remove, rename or
// replace the file or its directory while the node runs. The open file then still holds all data, but a restart would not
// find it. In that case the log is retained, and the open file is copied back to the path, as in a rewrite.
type pathState struct {
	lost       atomic.Bool
	restoreErr atomic.Pointer[error] // why the file could not be copied to its path
}

// CheckPath checks that the data file still exists under its path. Each checkpoint checks this, too, but an idle store
// writes no checkpoints.
func (s *Store) CheckPath() {
	select {
	case <-s.checkpoint.fileToken:
	default:
		return // the owner of the token checks the path
	}
	found := s.checkPath()
	s.checkpoint.fileToken <- struct{}{}
	if !found {
		s.requestCheckpoint()
	}
}

// MissingFileErr returns an error if the data file was removed and could not be restored, so that its data would be lost
// when the process exits.
func (s *Store) MissingFileErr() error {
	if restoreErr := s.pathState.restoreErr.Load(); restoreErr != nil {
		return *restoreErr
	}
	return nil
}

// checkPath reports whether the data file's path refers to the open file, and logs any change. The caller holds fileToken.
func (s *Store) checkPath() (found bool) {
	f := s.view.Load().file
	if !f.addUser() { // the store is being closed
		return true
	}
	defer f.removeUser()

	pathInfo, err := s.config.FS.Stat(s.config.Path)
	if err == nil {
		openInfo, statErr := f.handle.Stat()
		found = statErr != nil || os.SameFile(openInfo, pathInfo)
	} else {
		// Other errors come from the disk, and do not mean that the file is gone.
		found = !errors.Is(err, fs.ErrNotExist) && !errors.Is(err, syscall.ENOTDIR)
	}

	wasFound := !s.pathState.lost.Swap(!found)
	if found == wasFound {
		return found
	}
	if found {
		s.pathState.restoreErr.Store(nil)
		s.log.Info("restored the data file", "file", s.config.Path)
		return true
	}

	if err == nil {
		err = errors.New("it was replaced by another file")
	}
	s.log.Error("the data file was removed or replaced while in use; restoring it from the open file descriptor; do not stop this "+
		"node until that completes", "file", s.config.Path, "error", err)
	return false
}

// setPathErr records why the data file could not be restored.
func (s *Store) setPathErr(cause error) {
	err := fmt.Errorf("data file %s was removed or replaced while in use and cannot be restored: %w; its data would be lost if this "+
		"node stopped now: free disk space, or restore its directory", s.config.Path, cause)
	s.pathState.restoreErr.Store(&err)
	s.log.Error("failed to restore the data file", "error", err)
}

// restoreDirectory creates the directory of the data file if it is missing. Its parent must exist.
func (s *Store) restoreDirectory() error {
	dir := filepath.Dir(s.config.Path)
	if _, err := s.config.FS.Stat(dir); !errors.Is(err, fs.ErrNotExist) {
		return err
	}

	parent := filepath.Dir(dir)
	if _, err := s.config.FS.Stat(parent); err != nil {
		return err
	}
	if err := s.config.FS.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	return s.config.FS.SyncDir(parent)
}
