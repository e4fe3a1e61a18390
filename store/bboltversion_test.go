package store

import (
	"bytes"
	"context"
	"io"
	"log/slog"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/kvd-io/kvd/test/harness/poll"
)

// The version of bbolt in go.mod is a tested one. Otherwise kvd itself would run with the fallback.
func TestBboltVersionIsTested(t *testing.T) {
	if got := linkedBboltVersion(); !slices.Contains(testedBboltVersions, got) {
		t.Errorf("go.mod selects bbolt %s, want one of %q: see testedBboltVersions for how to add it", got, testedBboltVersions)
	}
}

// A fork or a local copy of bbolt does not pass for the version that it replaces.
func TestBboltVersionOf(t *testing.T) {
	build := func(version string, replace *debug.Module) *debug.BuildInfo {
		return &debug.BuildInfo{Deps: []*debug.Module{{Path: "other", Version: "v3.0.0"}, {Path: bboltModule, Version: version, Replace: replace}}}
	}
	const source = "/mod/go.etcd.io/bbolt@v1.5.0/db.go"

	for _, c := range []struct {
		info         *debug.BuildInfo
		source, want string
	}{
		{build("v1.6.0", nil), source, "v1.6.0"},
		{build("v1.5.0", &debug.Module{Path: bboltModule, Version: "v1.4.3"}), source, "v1.4.3"},
		{build("v1.5.0", &debug.Module{Path: "example.com/fork", Version: "v1.5.0"}), source, "replaced by example.com/fork"},
		{build("v1.5.0", &debug.Module{Path: "../bbolt"}), source, "replaced by ../bbolt"},
		{&debug.BuildInfo{}, source, "v1.5.0"},
		{nil, "/src/vendor/go.etcd.io/bbolt/db.go", "unknown"},
	} {
		if got := bboltVersionOf(c.info, c.source); got != c.want {
			t.Errorf("got version %q, want %q", got, c.want)
		}
	}
}

// fallbackConfig is for a store with an untested bbolt, whose file soon outgrows its memory map.
func fallbackConfig(t *testing.T) Config {
	cfg := testConfig(t.TempDir())
	cfg.bboltVersion, cfg.MmapBytes = "v1.99.0", 2<<10
	return cfg
}

// The fallback gives the same results through checkpoints, rewrites, snapshots and restarts.
func TestFallbackModel(t *testing.T) {
	t.Parallel()
	cfg := fallbackConfig(t)
	cfg.Logger = slog.New(slog.DiscardHandler)
	testModel(t, 200, cfg)
}

// With an untested bbolt, the store logs that, leaves bbolt's fields alone, and does not deadlock when bbolt remaps the
// file during reads, writes and snapshots.
func TestFallbackRemaps(t *testing.T) {
	const rounds, keys = 8, keysPerEntry
	var log bytes.Buffer
	cfg := fallbackConfig(t)
	cfg.Logger = slog.New(slog.NewTextHandler(&log, nil))
	s := mustOpen(t, cfg)
	ctx := poll.Context(t)
	writeNumberedKeys(t, s, 0, keys, 100, func() {})
	mustCheckpoint(t, s)
	f := s.view.Load().file

	reading, stop := context.WithCancel(ctx)
	defer stop()
	var readers sync.WaitGroup
	readers.Go(func() {
		for n := 0; reading.Err() == nil; n = (n + 1) % keys {
			if _, found, err := s.Get(ctx, numberedKey(n), 0); err != nil || !found {
				t.Errorf("get key %d: found %v, error %v", n, found, err)
				return
			}
		}
	})

	for round := 1; round <= rounds; round++ {
		_, snapshot, err := s.OpenSnapshot()
		if err != nil {
			t.Fatal(err)
		}
		writeNumberedKeys(t, s, round*keys, keys, 2<<10, func() {})
		readers.Go(func() {
			defer snapshot.Close()
			if _, err := io.Copy(io.Discard, snapshot); err != nil {
				t.Errorf("round %d: snapshot: %v", round, err)
			}
		})
		checkpointed := make(chan error, 1)
		go func() { checkpointed <- s.Checkpoint(ctx) }()
		writeNumberedKeys(t, s, 0, keys, 100, func() {})
		if err := <-checkpointed; err != nil {
			t.Fatalf("round %d: checkpoint: %v", round, err)
		}
	}

	stop()
	readers.Wait()
	mustCheckpoint(t, s)
	mustBeIntact(t, s)

	meta, snapshot, err := s.OpenSnapshot()
	if err != nil {
		t.Fatal(err)
	}
	snapshot.Close()
	if got := s.CheckpointMeta().Size; got != meta.Size {
		t.Errorf("the checkpoint reports %d bytes, want %d", got, meta.Size)
	}
	if least := 8 * fallbackMmapFactor * cfg.MmapBytes; meta.Size < least {
		t.Errorf("the file has %d bytes, want at least %d so that it was remapped", meta.Size, least)
	}

	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	if f.writer.bboltWriteAt != nil || f.maps.bboltData != nil {
		t.Error("the store has taken over private fields of bbolt")
	}
	if !strings.Contains(log.String(), "version=v1.99.0") {
		t.Errorf("the log does not name the untested version:\n%s", &log)
	}

	cfg.bboltVersion = ""
	s = mustOpen(t, cfg)
	defer s.Close()
	if got, want := s.Stats().Keys, (rounds+1)*keys; int(got) != want {
		t.Errorf("%d keys after a restart with the tested version, want %d", got, want)
	}
}
