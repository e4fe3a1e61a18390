package store

import (
	"context"
	"errors"
	"io"
	"os"
	"testing"

	"github.com/kvd-io/kvd/test/harness/seeded"
)

// countdownContext is a context that ends after Err was called a number of times.
type countdownContext struct {
	context.Context
	checks, remaining int
}

func (c *countdownContext) Err() error {
	c.checks++
	c.remaining--
	if c.remaining >= 0 {
		return nil
	}
	return context.Canceled
}

// TestInstallEndsWithContext ends the context while the file is checked. The check must stop, no files may remain, and the
// store must accept the next install.
func TestInstallEndsWithContext(t *testing.T) {
	source := mustOpen(t, testConfig(t.TempDir()))
	defer source.Close()
	s := mustOpen(t, testConfig(t.TempDir()))
	defer s.Close()

	const stripes = 2
	w := newRandomWriter(seeded.Seed(t), 500)
	for source.CheckpointMeta().Size < int64(2*stripes*stripePages*os.Getpagesize()) {
		for range 500 {
			w.applyEntry(t, source)
		}
		mustCheckpoint(t, source)
	}

	ctx := &countdownContext{Context: t.Context(), remaining: stripes}
	i := receiveSnapshot(t, s, source)
	if err := i.Finish(ctx); !errors.Is(err, context.Canceled) {
		t.Fatalf("finish: %v", err)
	}
	if ctx.checks != stripes+1 {
		t.Errorf("the context was looked at %d times, and ended after %d", ctx.checks, stripes)
	}

	if err := s.Install(i, nil); !errors.Is(err, ErrAborted) {
		t.Errorf("install of what was not checked: %v", err)
	}
	if err := s.Err(); err != nil {
		t.Error(err)
	}
	if left, err := s.leftoverFiles(); err != nil || len(left) > 0 {
		t.Errorf("left behind: %v, %v", left, err)
	}
	if s.AppliedIndex() != 0 {
		t.Errorf("the store is at entry %d", s.AppliedIndex())
	}
	mustBeIntact(t, s)

	i = receiveSnapshot(t, s, source)
	if err := i.Finish(t.Context()); err != nil {
		t.Fatal(err)
	}
	if err := s.Install(i, nil); err != nil {
		t.Fatal(err)
	}
	w.checkState(t, s)
	mustBeIntact(t, s)
}

// TestInstallIsWrittenInSteps: at most one syncStepBytes of a snapshot is waiting for the disk at a time. A write error
// of the disk fails the install.
func TestInstallIsWrittenInSteps(t *testing.T) {
	s := mustOpen(t, testConfig(t.TempDir()))
	defer s.Close()
	i, err := s.NewInstall()
	if err != nil {
		t.Fatal(err)
	}
	defer i.Abort()

	diskErr, waits := errors.New("refused"), 0
	i.diskWaiter.wait = func() error {
		waits++
		if waits == 3 {
			return diskErr
		}
		return nil
	}

	for written := 0; err == nil && written < 10*syncStepBytes; written += syncStepBytes / 8 {
		_, err = i.Write(make([]byte, syncStepBytes/8))
		if want := (written + syncStepBytes/8) / syncStepBytes; waits != want {
			t.Fatalf("after %d bytes it has waited %d times, want %d", written+syncStepBytes/8, waits, want)
		}
	}
	if !errors.Is(err, diskErr) {
		t.Errorf("the disk has rejected a step: %v", err)
	}
}

// receiveSnapshot returns an install of s to which a whole snapshot of source was written.
func receiveSnapshot(t *testing.T, s, source *Store) *Install {
	t.Helper()
	_, stream, err := source.OpenSnapshot()
	if err != nil {
		t.Fatal(err)
	}
	defer stream.Close()
	i, err := s.NewInstall()
	if err != nil {
		t.Fatal(err)
	}
	if _, err := io.Copy(i, stream); err != nil {
		t.Fatal(err)
	}
	return i
}

// TestReplacedFileKeepsHardLinks: a replaced data file is not truncated while it has another name.
func TestReplacedFileKeepsHardLinks(t *testing.T) {
	cfg, linked := testConfig(t.TempDir()), testConfig(t.TempDir())
	s := mustOpen(t, cfg)
	defer s.Close()
	if err := os.Link(cfg.Path, linked.Path); err != nil {
		t.Fatal(err)
	}

	if _, err := s.rewriteFile(); err != nil {
		t.Fatal(err)
	}
	s.fileWork.Wait()

	copied := mustOpen(t, linked)
	defer copied.Close()
	mustBeIntact(t, copied)
}

// TestCloseAbortsAllSnapshots: a leader may be closed while it sends snapshots to several followers.
func TestCloseAbortsAllSnapshots(t *testing.T) {
	s := mustOpen(t, testConfig(t.TempDir()))
	var streams []io.Reader
	for range 2 {
		_, stream, err := s.OpenSnapshot()
		if err != nil {
			t.Fatal(err)
		}
		streams = append(streams, stream)
	}

	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	for i, stream := range streams {
		if _, err := io.ReadAll(stream); err == nil {
			t.Errorf("stream %d was not aborted", i)
		}
	}
}
