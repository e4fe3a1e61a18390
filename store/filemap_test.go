package store

import (
	"context"
	"errors"
	"io"
	"strings"
	"sync"
	"testing"

	"go.etcd.io/bbolt"

	"github.com/kvd-io/kvd/test/harness/poll"
)

// TestFileOutgrowsItsMap: while a data file grows to many times the size of its memory map, nothing waits for its readers:
// no checkpoint, no other reader, and no other store of the node.
func TestFileOutgrowsItsMap(t *testing.T) {
	const rounds, keys = 8, 5 * keysPerEntry
	cfg := testConfig(t.TempDir())
	cfg.MmapBytes, cfg.Budget = 256<<10, NewMemoryBudget(BudgetConfig{})
	s := mustOpen(t, cfg)
	defer s.Close()
	other := testConfig(t.TempDir())
	other.Budget = cfg.Budget
	neighbour := mustOpen(t, other)
	defer neighbour.Close()
	ctx := poll.Context(t)

	writeNumberedKeys(t, s, 0, keys, 100, func() {})
	mustCheckpoint(t, s)
	f := s.view.Load().file
	held, err := f.acquireReader() // as by a range that waits for the disk
	if err != nil {
		t.Fatal(err)
	}
	meta, snapshot, err := s.OpenSnapshot() // as by a slow follower
	if err != nil {
		t.Fatal(err)
	}
	if noted := s.CheckpointMeta().Size; noted != meta.Size {
		t.Errorf("the checkpoint has %d bytes, its stream %d", noted, meta.Size)
	}

	reading, stop := context.WithCancel(ctx)
	var readers sync.WaitGroup
	for range 4 {
		readers.Go(func() {
			for n := 0; reading.Err() == nil; n = (n + 1) % keys {
				if _, found, err := s.Get(t.Context(), numberedKey(n), 0); err != nil || !found {
					t.Errorf("key %d: %v, %v", n, found, err)
					return
				}
			}
		})
	}

	for round := 1; round <= rounds; round++ {
		writeNumberedKeys(t, s, round*keys, keys, 2<<10, func() {})
		writeNumberedKeys(t, neighbour, round*keys, 10, 10, func() {})
		for name, s := range map[string]*Store{"it": s, "its neighbour": neighbour} {
			if err := s.Checkpoint(ctx); err != nil {
				t.Fatalf("round %d: checkpoint of %s: %v", round, name, err)
			}
		}
	}
	stop()
	readers.Wait()

	if size, _ := f.sizeAndFreeBytes(); len(f.maps.mappings) < 4 || size < 16*cfg.MmapBytes {
		t.Errorf("%d bytes in %d maps: too few to say anything", size, len(f.maps.mappings))
	}
	for n := range keys {
		if _, found, err := held.findLive(numberedKey(n)); err != nil || !found {
			t.Fatalf("key %d for who has read all the time: %v, %v", n, found, err)
		}
	}
	f.releaseReader(held)
	if n, err := io.Copy(io.Discard, snapshot); err != nil || n != meta.Size {
		t.Errorf("a snapshot from before: %d bytes of %d, %v", n, meta.Size, err)
	}
	snapshot.Close()
	mustBeIntact(t, s)
}

// createWithPageSize creates a data file with the given page size.
func createWithPageSize(t *testing.T, path string, size int) {
	t.Helper()
	db, err := bbolt.Open(path, 0o600, &bbolt.Options{PageSize: size})
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(db.Update(initFile), db.Close()); err != nil {
		t.Fatal(err)
	}
}

// TestLargePages: some machines have pages of 16, 32 or 64 KiB, and so do the files that they create.
func TestLargePages(t *testing.T) {
	cfg := testConfig(t.TempDir())
	cfg.MmapBytes = 256 << 10
	createWithPageSize(t, cfg.Path, 32<<10)
	s := mustOpen(t, cfg)
	for round := range 5 {
		writeNumberedKeys(t, s, round*keysPerEntry, keysPerEntry, 8<<10, func() {})
		mustCheckpoint(t, s)
	}
	mustBeIntact(t, s)
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	s = mustOpen(t, cfg)
	defer s.Close()
	if got := s.Stats().Keys; got != 5*keysPerEntry {
		t.Errorf("%d keys after a restart", got)
	}
}

// TestNoAddressSpace: if the system has no address space for a map, the error says which limits to raise.
func TestNoAddressSpace(t *testing.T) {
	const tooMuch = 1 << 47
	says := func(err error) bool { return err != nil && strings.Contains(err.Error(), "ulimit -v") }
	cfg := testConfig(t.TempDir())
	cfg.MmapBytes = tooMuch
	if s, err := Open(cfg); !says(err) {
		t.Errorf("open: %v, %v", s, err)
	}
	s := mustOpen(t, testConfig(t.TempDir()))
	defer s.Close()
	f := s.view.Load().file
	if err := f.maps.grow(tooMuch); !says(err) {
		t.Errorf("a file that grows: %v", err)
	}
}

// TestNewStoreUsesLittleAddressSpace: a node may have 4,096 shards, and a process on some machines
// 512 GiB of address space.
func TestNewStoreUsesLittleAddressSpace(t *testing.T) {
	cfg := testConfig(t.TempDir())
	cfg.MmapBytes = 0
	s := mustOpen(t, cfg)
	defer s.Close()
	if got := len(s.view.Load().file.maps.mappings[0]); 4096*got > 256<<30 {
		t.Errorf("a new store takes %d MiB", got>>20)
	}
}
