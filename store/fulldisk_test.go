package store

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"sync"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/store/vfs"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// fullFS is a file layer whose disk can become full, even for files that are already open.
type fullFS struct {
	vfs.FS
	mu    sync.Mutex // guards the fields below
	files []*os.File
	full  bool
}

func (f *fullFS) OpenFile(name string, flag int, perm fs.FileMode) (*os.File, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.full && flag&os.O_CREATE != 0 {
		return nil, &fs.PathError{Op: "open", Path: name, Err: syscall.ENOSPC}
	}
	h, err := f.FS.OpenFile(name, flag, perm)
	if err == nil && flag&os.O_RDWR != 0 {
		f.files = append(f.files, h)
	}
	return h, err
}

// fillDisk makes all later writes fail with "no space left on device", by redirecting the file descriptors to
// /dev/full. Memory maps remain as they are.
func (f *fullFS) fillDisk(t *testing.T) {
	t.Helper()
	f.mu.Lock()
	defer f.mu.Unlock()
	f.full = true
	full, err := os.OpenFile("/dev/full", os.O_RDWR, 0)
	if err != nil {
		t.Skip(err)
	}
	defer full.Close()
	for _, h := range f.files {
		if err := unix.Dup2(int(full.Fd()), int(h.Fd())); err != nil {
			t.Fatal(err)
		}
	}
}

func TestFullDisk(t *testing.T) {
	seed := seeded.Seed(t)
	cfg := testConfig(t.TempDir())
	disk := &fullFS{FS: vfs.OS}
	cfg.FS = disk
	var failures []error
	cfg.OnFailure = func(err error) { failures = append(failures, err) }
	s := mustOpen(t, cfg)

	w := newRandomWriter(seed, 500)
	for range 300 {
		w.applyEntry(t, s)
	}
	mustCheckpoint(t, s)
	durable := w.snapshot()

	<-s.checkpoint.fileToken // no other checkpoint comes before the disk is full
	for range 300 {
		w.applyEntry(t, s)
	}
	disk.fillDisk(t)
	s.checkpoint.fileToken <- struct{}{}
	if err := s.Checkpoint(context.Background()); !errors.Is(err, ErrFailed) {
		t.Fatalf("checkpoint on a full disk: %v", err)
	}

	if _, _, err := s.Get(t.Context(), []byte("a"), 0); !errors.Is(err, ErrFailed) {
		t.Errorf("Get from a failed store: %v", err)
	}
	b := s.Begin(w.model.index+1, 1)
	if _, _, err := b.Put(w.model.revision+1, []byte("a"), nil, 0); !errors.Is(err, ErrFailed) {
		t.Errorf("Put to a failed store: %v", err)
	}
	b.Commit(w.model.revision + 1)
	if s.AppliedIndex() != w.model.index {
		t.Error("a failed store has applied an entry")
	}
	if used := s.config.Budget.UsedBytes(); used != 0 {
		t.Errorf("a failed store holds %d bytes of the budget", used)
	}

	s.Close()
	if len(failures) != 1 || !errors.Is(failures[0], ErrFailed) {
		t.Errorf("OnFailure: %v", failures)
	}

	// When the disk has space again, the store has its last checkpoint, and more entries can be applied.
	cfg.FS = vfs.OS
	s = mustOpen(t, cfg)
	defer s.Close()
	durable.checkState(t, s)
	mustBeIntact(t, s)
	durable.rng = rand.New(rand.NewPCG(seed, 9))
	for range 100 {
		durable.applyEntry(t, s)
	}
	mustCheckpoint(t, s)
	durable.checkReads(t, s, durable.rng, 100)
	mustBeIntact(t, s)
}

// TestFullDiskInstall: if a snapshot does not fit on the disk, only the install fails.
func TestFullDiskInstall(t *testing.T) {
	cfg := testConfig(t.TempDir())
	disk := &fullFS{FS: vfs.OS}
	cfg.FS = disk
	s := mustOpen(t, cfg)
	defer s.Close()
	i, err := s.NewInstall()
	if err != nil {
		t.Fatal(err)
	}

	disk.files = disk.files[len(disk.files)-1:] // only the file of the install
	disk.fillDisk(t)
	if _, err := i.Write(make([]byte, 1<<16)); !errors.Is(err, syscall.ENOSPC) {
		t.Errorf("write: %v", err)
	}
	if err := i.Finish(context.Background()); err == nil {
		t.Error("finished")
	}

	if err := s.Err(); err != nil {
		t.Error(err)
	}
	mustBeIntact(t, s)
	if _, err := os.Stat(i.path); !errors.Is(err, fs.ErrNotExist) {
		t.Error("the file is still there:", fmt.Sprint(err))
	}
}
