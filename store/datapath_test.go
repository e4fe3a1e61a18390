package store

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"
)

// TestDataFileIsLost: if the data file is removed, renamed or replaced while the store runs, a restart still finds
// everything up to the last durable checkpoint.
func TestDataFileIsLost(t *testing.T) {
	for name, lose := range map[string]func(path string) error{
		"removed": os.Remove,
		"renamed": func(path string) error { return os.Rename(path, path+".old") },
		"replaced": func(path string) error {
			return errors.Join(os.Remove(path), os.WriteFile(path, []byte("a backup"), 0o600))
		},
		"with its folder": func(path string) error { return os.RemoveAll(filepath.Dir(path)) },
		"with its folder's name": func(path string) error {
			return os.Rename(filepath.Dir(path), filepath.Dir(path)+".old")
		},
	} {
		for _, idle := range []bool{false, true} {
			t.Run(name, func(t *testing.T) {
				dir := filepath.Join(t.TempDir(), "shard-1")
				if err := os.Mkdir(dir, 0o700); err != nil {
					t.Fatal(err)
				}
				cfg := testConfig(dir)
				s := mustOpen(t, cfg)
				writeNumberedKeys(t, s, 0, keysPerEntry, 100, func() {})
				mustCheckpoint(t, s)

				if err := lose(cfg.Path); err != nil {
					t.Fatal(err)
				}
				keys := keysPerEntry
				if !idle {
					writeNumberedKeys(t, s, keysPerEntry, keysPerEntry, 100, func() {})
					keys += keysPerEntry
				}
				mustCheckpoint(t, s)
				if err := s.MissingFileErr(); err != nil {
					t.Error(err)
				}
				if err := s.Close(); err != nil {
					t.Fatal(err)
				}

				s = mustOpen(t, cfg)
				defer s.Close()
				if got := s.Stats().Keys; got != uint64(keys) {
					t.Errorf("%d keys after a restart, want %d", got, keys)
				}
				mustBeIntact(t, s)
			})
		}
	}
}

// TestDataFileCannotBeSaved: while a removed data file cannot be written again, the store reports that and serves requests,
// but no checkpoint counts as durable, so the log is not truncated.
func TestDataFileCannotBeSaved(t *testing.T) {
	above := t.TempDir()
	node := filepath.Join(above, "node")
	dir := filepath.Join(node, "shard-1")
	if err := os.MkdirAll(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(dir)
		promised := uint64(0)
		cfg.OnCheckpoint = func(index uint64) { promised = index }
		s := mustOpen(t, cfg)
		defer s.Close()
		writeNumberedKeys(t, s, 0, keysPerEntry, 100, func() {})
		mustCheckpoint(t, s)

		if err := os.Rename(node, node+".old"); err != nil {
			t.Fatal(err)
		}
		writeNumberedKeys(t, s, keysPerEntry, 10*keysPerEntry, 100, func() {})
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		if err := s.Checkpoint(ctx); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("a checkpoint into a file without a name: %v", err)
		}
		if err := s.MissingFileErr(); !errors.Is(err, os.ErrNotExist) {
			t.Errorf("it says %v", err)
		}
		if promised != 1 || s.CheckpointMeta().Index != 1 {
			t.Errorf("it promises entry %d, %d", promised, s.CheckpointMeta().Index)
		}
		if _, found, err := s.Get(t.Context(), numberedKey(5*keysPerEntry), 0); err != nil || !found {
			t.Errorf("a read: %v, %v", found, err)
		}

		if err := os.Rename(node+".old", node); err != nil {
			t.Fatal(err)
		}
		mustCheckpoint(t, s)
		synctest.Wait()
		if err := s.MissingFileErr(); err != nil || promised != s.AppliedIndex() {
			t.Errorf("once the directory is back: %v, promises %d", err, promised)
		}
	})
}
