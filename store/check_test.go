package store

import (
	"context"
	"os"
	"sync/atomic"
	"testing"

	"github.com/kvd-io/kvd/store/vfs"
	"github.com/kvd-io/kvd/test/harness/poll"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// stepContext calls step whenever its user checks whether the context has ended.
type stepContext struct {
	context.Context
	step func()
}

func (c stepContext) Err() error {
	c.step()
	return c.Context.Err()
}

// TestWritesDuringCheck: checkpoints continue while a check reads the file, and change neither its result nor the pages that
// it reads.
func TestWritesDuringCheck(t *testing.T) {
	cfg, w := createFilled(t, seeded.Seed(t))
	s := mustOpen(t, cfg)
	defer s.Close()
	w.checkUsage(t, s, seeded.Rand(t)) // so that the check counts the usage again

	var steps atomic.Int32
	ctx := stepContext{t.Context(), func() {
		if steps.Add(1)%20 != 0 {
			return
		}
		w.applyEntry(t, s)
		if err := s.Checkpoint(poll.Context(t)); err != nil {
			t.Fatalf("checkpoint during a check: %v", err)
		}
	}}

	if r, err := s.Check(ctx); err != nil || len(r.Faults) > 0 {
		t.Errorf("Check found %v, %v", r.Faults, err)
	}
	if steps.Load() < 20 {
		t.Error("no checkpoint was written during the check")
	}
	mustBeIntact(t, s)
}

// interleavingFS runs a function once, in the next file operation: after an open or a listing, or before a removal.
type interleavingFS struct {
	vfs.FS
	next func()
}

func (f *interleavingFS) runNext() {
	if next := f.next; next != nil {
		f.next = nil
		next()
	}
}

func (f *interleavingFS) OpenFile(name string, flag int, perm os.FileMode) (*os.File, error) {
	defer f.runNext()
	return f.FS.OpenFile(name, flag, perm)
}

func (f *interleavingFS) ReadDir(name string) ([]os.DirEntry, error) {
	defer f.runNext()
	return f.FS.ReadDir(name)
}

func (f *interleavingFS) Remove(name string) error {
	f.runNext()
	return f.FS.Remove(name)
}

// TestCheckDuringInstall: an install that begins or is aborted during a check is not a fault.
func TestCheckDuringInstall(t *testing.T) {
	files := &interleavingFS{FS: vfs.OS}
	cfg := testConfig(t.TempDir())
	cfg.FS = files
	s := mustOpen(t, cfg)
	defer s.Close()
	check := func() { mustBeIntact(t, s) }

	files.next = check
	install, err := s.NewInstall()
	if err != nil {
		t.Fatal(err)
	}
	files.next = check
	install.Abort()

	install, err = s.NewInstall()
	if err != nil {
		t.Fatal(err)
	}
	files.next = install.Abort
	check()
}
