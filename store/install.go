package store

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
)

// A snapshot is another replica's whole data file. It replaces this store's file in three steps:
//
//  1. NewInstall and Write receive it into a temporary file, while the store keeps serving.
//  2. Finish syncs and verifies that file. Up to here, an error only aborts the install.
//  3. Store.Install renames it over the data file, and then replaces the state in memory. An error in either fails the
//     store, because disk and memory may disagree.
//
// A crash leaves the old file or the new one, both complete. Reads that have begun on the old file finish there.

// Install is a received snapshot of another replica, which will replace the data file. Only one goroutine may use it.
type Install struct {
	store      *Store
	path       string
	file       *os.File // nil after Finish or Abort
	diskWaiter diskWaiter
	meta       SnapshotMeta
	sums       *pageSums // of the verified file, which may not contain them
	verified   bool      // Finish has succeeded, and the file was neither installed nor aborted
}

// NewInstall creates an empty file next to the data file, to which the snapshot is written.
func (s *Store) NewInstall() (*Install, error) {
	if err := s.checkUsable(); err != nil {
		return nil, err
	}

	number := s.lastInstallNumber.Add(1)
	path := s.config.Path + installSuffix + strconv.FormatUint(number, 10)
	install := &Install{store: s, path: path}

	// The file is listed for as long as it exists, or Check would report it as a leftover.
	s.mu.Lock()
	s.installFiles = append(s.installFiles, path)
	s.mu.Unlock()

	f, err := s.config.FS.OpenFile(path, os.O_RDWR|os.O_CREATE|os.O_TRUNC, 0o600)
	if err != nil {
		install.removeFromList()
		return nil, fmt.Errorf("create install: %w", err)
	}
	s.config.onStep("install:created")

	install.file = f
	install.diskWaiter.wait = func() error { return waitForDisk(f) }
	return install, nil
}

// Write appends p. It returns ErrNoSpace if the disk is nearly full. After an error the install has failed, but not the
// store.
//
// Write also waits for the disk periodically. Otherwise Finish would sync a whole data file in one step, and the log's
// syncs would have to wait.
func (i *Install) Write(p []byte) (int, error) {
	if i.file == nil {
		return 0, ErrAborted
	}
	if !i.store.HasSpace(int64(len(p))) { // other files may have used the space since the snapshot began
		return 0, ErrNoSpace
	}
	n, err := i.file.Write(p)
	if err == nil {
		_, err = i.diskWaiter.addWritten(n)
	}
	return n, err
}

// Finish makes the file durable, reads every page, and checks that it is an intact data file. If it is not, or if ctx ends
// first, the install is aborted.
func (i *Install) Finish(ctx context.Context) error {
	if i.file == nil {
		return ErrAborted
	}

	i.store.config.onStep("install:written")
	err := i.file.Sync()
	err = errors.Join(err, i.file.Close())
	i.file = nil
	i.store.config.onStep("install:synced")

	if err == nil {
		err = i.verify(ctx)
	}
	if err != nil {
		i.removeFile()
		return fmt.Errorf("finish install: %w", err)
	}

	i.verified = true
	i.store.config.onStep("install:verified")
	return nil
}

// Meta describes the snapshot in a finished install.
func (i *Install) Meta() SnapshotMeta { return i.meta }

// Abort removes the file. After Store.Install it does nothing.
func (i *Install) Abort() {
	if i.file != nil {
		_ = i.file.Close()
		i.file = nil
		i.removeFile()
	}
	if i.verified {
		i.verified = false
		i.removeFile()
	}
}

// removeFile removes the file. If that fails, the next Open removes it.
func (i *Install) removeFile() {
	defer i.removeFromList()
	if err := i.store.config.FS.Remove(i.path); err != nil {
		i.store.log.Warn("could not remove a snapshot that was not installed", "error", err)
	}
}

// removeFromList removes the file from the store's list of installs, because it was deleted or has become the data file.
func (i *Install) removeFromList() {
	s := i.store
	s.mu.Lock()
	s.installFiles = slices.DeleteFunc(s.installFiles, func(path string) bool { return path == i.path })
	s.mu.Unlock()
}

// verify opens the file, verifies it, reads its metadata, and closes it.
func (i *Install) verify(ctx context.Context) (err error) {
	i.meta, err = i.store.inspectClosedFile(i.path, func(f *file) error {
		err := f.verifyAll(ctx, noPause)
		i.sums = f.writer.initialSums.Load()
		return err
	})
	return err
}

// inspectClosedFile opens a data file that no store uses, calls inspect, and returns the file's metadata.
func (s *Store) inspectClosedFile(path string, inspect func(*file) error) (meta SnapshotMeta, err error) {
	f, err := openFile(path, s.fileOptions(), false /* create */)
	if err != nil {
		return meta, err
	}

	err = catchFaults(func() error {
		if err := inspect(f); err != nil {
			return err
		}

		tx, err := f.beginReadTx()
		if err != nil {
			return err
		}
		defer tx.Rollback() //nolint:errcheck // read-only transaction
		state, err := readState(tx.Bucket(metaBucket))
		if err != nil {
			return err
		}
		meta = state.meta(tx.Size())
		return nil
	})

	f.retire()
	<-f.closed
	return meta, errors.Join(err, f.closeErr)
}

// Install replaces the data file and the whole state with a finished install. It must not run while a batch is open, and
// must be called by the same goroutine as Begin.
//
// A snapshot that is not newer than the applied state is dropped. If replaceState is set, it must call swap, which
// replaces the in-memory state. Install writes to disk only before and after that call.
func (s *Store) Install(install *Install, replaceState func(swap func() error) error) error {
	if err := s.checkUsable(); err != nil {
		return err
	}
	if !install.verified || install.store != s {
		return ErrAborted
	}
	if install.meta.Index <= s.AppliedIndex() {
		s.log.Info("ignored a snapshot that is not newer than the state",
			"snapshot", install.meta.Index, "applied", s.AppliedIndex())
		install.Abort()
		return nil
	}

	endExpedite := s.expediteBackgroundWork()
	defer endExpedite()
	if !s.acquireToken(s.checkpoint.fileToken) {
		return s.checkUsable()
	}
	defer func() { s.checkpoint.fileToken <- struct{}{} }()

	f, err := openFile(install.path, s.fileOptions(), false /* create */)
	if err != nil {
		return fmt.Errorf("open install: %w", err)
	}

	f.writer.initialSums.Store(install.sums)
	f.verified.Store(true)

	install.verified = false
	replaced := s.prepareDiscard(s.view.Load().file, s.config.Path)
	if err := s.replaceDataFile(install.path); err != nil {
		replaced.close()
		f.retire()
		return s.fail(fmt.Errorf("install: %w", err))
	}
	install.removeFromList()
	s.config.onStep("install:placed")

	old := s.view.Load()
	swap := func() error { return s.swapState(f) }
	if replaceState == nil {
		replaceState = func(swap func() error) error { return swap() }
	}
	if err := replaceState(swap); err != nil {
		replaced.close()
		return s.fail(fmt.Errorf("install: %w", err))
	}

	s.checkPath()
	s.removeUnverifiedMarker()
	s.discard(replaced)
	s.release(old.active)
	s.config.onStep("install:swapped")

	s.appliedWaiters.wake(s.AppliedIndex())
	s.checkpoint.attemptEnded.Notify()
	if s.wantedFormat.Load() > f.format.Load() {
		s.requestCheckpoint() // the snapshot has an older format
	}
	s.log.Info("installed a snapshot", "index", install.meta.Index, "bytes", install.meta.Size)
	return nil
}

// swapState makes f the data file, and its content the state. No checkpoint runs and no batch is open, so no memtable is
// frozen.
func (s *Store) swapState(f *file) error {
	state, size, err := s.loadState(f)
	if err != nil {
		f.retire()
		return err
	}
	meta := state.meta(size)

	s.mu.Lock()
	defer s.mu.Unlock()
	s.dropBatchReader()
	// Store the view before the state, because readers load the state first. Then the view always has everything in the
	// state.
	s.view.Store(&view{active: newMemtable(s.seed, state.State), file: f})
	s.resetDirtyPageBytes()
	s.publishedState.Store(state)
	s.durableMeta.Store(&meta)
	s.compactedByCheckpoint.Store(meta.CompactedRevision)
	return nil
}
