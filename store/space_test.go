package store

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// openWithFreeSpace opens a store whose free disk space the test can set.
func openWithFreeSpace(t *testing.T) (s *Store, room *atomic.Int64) {
	t.Helper()
	room = new(atomic.Int64)
	room.Store(1 << 40)
	cfg := testConfig(t.TempDir())
	cfg.FreeSpace = func() (int64, bool) { return room.Load(), true }
	s, err := Open(cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := s.Close(); err != nil {
			t.Error(err)
		}
	})
	return s, room
}

// TestCheckpointWaitsForSpace: if a checkpoint needs more disk space than there is, the store does not fail. Callers that
// wait for it get an error, and it is written when there is enough space again.
func TestCheckpointWaitsForSpace(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, room := openWithFreeSpace(t)
		room.Store(1 << 20)
		writeNumberedKeys(t, s, 0, keysPerEntry, 100<<10, func() {})
		if err := s.Checkpoint(t.Context()); !errors.Is(err, ErrNoSpace) {
			t.Fatalf("a checkpoint without space: %v", err)
		}
		if v, ok, err := s.Get(t.Context(), numberedKey(1), 0); err != nil || !ok || len(v.Value) != 100<<10 {
			t.Errorf("read while it waits: %d bytes, %v, %v", len(v.Value), ok, err)
		}
		room.Store(1 << 30)
		time.Sleep(2 * spaceCheckInterval)
		if err := s.Checkpoint(t.Context()); err != nil {
			t.Errorf("with space again: %v", err)
		}
	})
}

// TestRewriteDueWithoutSpace: while a checkpoint waits for disk space, the store checks it once a second, even if a rewrite
// is due.
func TestRewriteDueWithoutSpace(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const seconds, maxChecks = 10, 100
		full, checks := false, 0
		cfg := testConfig(t.TempDir())
		cfg.RewriteMinBytes, cfg.RewriteFreePercent = 1, 1
		cfg.Budget = NewMemoryBudget(BudgetConfig{})
		cfg.FreeSpace = func() (int64, bool) {
			checks++
			return 0, full && checks <= maxChecks
		}
		s := mustOpen(t, cfg)
		defer s.Close()

		<-cfg.Budget.rewriteToken
		for range 3 { // overwrite the keys, so that the file has free pages and a rewrite is due
			writeNumberedKeys(t, s, 0, 4*keysPerEntry, 8<<10, func() {})
			mustCheckpoint(t, s)
		}
		synctest.Wait()

		full, checks = true, 0
		writeNumberedKeys(t, s, 4*keysPerEntry, 20*keysPerEntry, 8<<10, func() {})
		if err := s.Checkpoint(t.Context()); !errors.Is(err, ErrNoSpace) {
			t.Fatalf("a checkpoint without space: %v", err)
		}

		cfg.Budget.rewriteToken <- struct{}{}
		time.Sleep(seconds * time.Second)
		synctest.Wait()
		if checks > maxChecks {
			t.Errorf("more than %d checks of the free space in %d s", maxChecks, seconds)
		}
	})
}

// TestDeletedAndCompactedNeedsNoSpace: on a full disk, all data can be deleted in one entry. The checkpoint waits until the
// history was compacted, and then needs no additional space.
func TestDeletedAndCompactedNeedsNoSpace(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, freeSpace := openWithFreeSpace(t)
		writeNumberedKeys(t, s, 0, keysPerEntry, 100<<10, func() {})
		if err := s.Checkpoint(t.Context()); err != nil {
			t.Fatal(err)
		}
		before := s.Stats()
		freeSpace.Store(1 << 20)

		rev := s.Revision() + 1
		b := s.Begin(s.AppliedIndex()+1, 1)
		for n := range keysPerEntry {
			if _, _, err := b.Delete(rev, numberedKey(n)); err != nil {
				t.Fatal(err)
			}
		}
		b.Commit(rev)
		if err := s.Checkpoint(t.Context()); !errors.Is(err, ErrNoSpace) {
			t.Fatalf("a checkpoint that copies all to the history: %v", err)
		}

		b = s.Begin(s.AppliedIndex()+1, 1)
		b.SetCompactedRevision(rev)
		b.Commit(0)
		time.Sleep(2 * spaceCheckInterval)
		if err := s.Checkpoint(t.Context()); err != nil {
			t.Fatalf("after compaction: %v", err)
		}

		after := s.Stats()
		if freed := before.FileBytesInUse - after.FileBytesInUse; after.FileBytes > before.FileBytes || freed < keysPerEntry*100<<10 {
			t.Errorf("%d bytes of the file are free, which had %d bytes and has %d", freed, before.FileBytes, after.FileBytes)
		}
		result, err := s.Check(t.Context())
		if err != nil || len(result.Faults) > 0 {
			t.Errorf("check: %v, %v", result.Faults, err)
		}
		versions, _, err := s.History(t.Context(), numberedKey(1), 0, 10, 1<<20)
		if got := fmt.Sprint(len(versions), versions[0].Deleted); err != nil || got != "1 true" {
			t.Errorf("history of a deleted key: %v, %v", got, err)
		}
	})
}

// deleteAndCompact deletes the keys that writeNumberedKeys has written, and compacts their history.
func deleteAndCompact(t *testing.T, s *Store) {
	t.Helper()
	rev := s.Revision() + 1
	b := s.Begin(s.AppliedIndex()+1, 1)
	for n := range keysPerEntry {
		if _, _, err := b.Delete(rev, numberedKey(n)); err != nil {
			t.Fatal(err)
		}
	}
	b.SetCompactedRevision(rev)
	b.Commit(rev)
}

// TestSmallFileShrinks: bbolt extends a file by 16 MiB at a time. The unused part must not keep a file from being shrunk
// after its keys were deleted.
func TestSmallFileShrinks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, _ := openWithFreeSpace(t)
		s.ShrinkEagerly(true)
		writeNumberedKeys(t, s, 0, keysPerEntry, 50<<10, func() {})
		mustCheckpoint(t, s)
		before := s.Stats().FileBytes
		deleteAndCompact(t, s)
		mustCheckpoint(t, s)
		time.Sleep(time.Minute)
		if after := s.Stats().FileBytes; after > before/10 {
			t.Errorf("an empty file has %d bytes, and had %d with its keys", after, before)
		}
	})
}

// TestFreedPagesTakeNewData: the disk is full, but the last checkpoint has freed most of the file. The next one must use
// these pages instead of waiting.
func TestFreedPagesTakeNewData(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, room := openWithFreeSpace(t)
		writeNumberedKeys(t, s, 0, keysPerEntry, 100<<10, func() {})
		mustCheckpoint(t, s)
		deleteAndCompact(t, s)
		mustCheckpoint(t, s)
		room.Store(0)
		before := s.Stats().FileBytes
		writeNumberedKeys(t, s, 0, keysPerEntry, 5<<10, func() {})
		if err := s.Checkpoint(t.Context()); err != nil {
			t.Errorf("with %d of %d bytes free in the file: %v", before-s.Stats().FileBytesInUse, before, err)
		}
		if after := s.Stats().FileBytes; after > before {
			t.Errorf("the file has grown from %d to %d bytes", before, after)
		}
	})
}

// TestDeletedInMemoryNeedsNoSpace: keys that were put and deleted while a checkpoint waits for space need none after their
// history was compacted. So the checkpoint no longer has to wait.
func TestDeletedInMemoryNeedsNoSpace(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, room := openWithFreeSpace(t)
		room.Store(1 << 20)
		writeNumberedKeys(t, s, 0, keysPerEntry, 100<<10, func() {})
		if err := s.Checkpoint(t.Context()); !errors.Is(err, ErrNoSpace) {
			t.Fatalf("a checkpoint without space: %v", err)
		}
		deleteAndCompact(t, s)
		time.Sleep(2 * spaceCheckInterval)
		if err := s.Checkpoint(t.Context()); err != nil {
			t.Errorf("after all was deleted and compacted: %v", err)
		}
	})
}

// TestDeletedWhileCheckpointBegins: a checkpoint fits on the disk when it is requested, but no longer after the open batch.
// It must wait for space, because otherwise it would fill the disk.
func TestDeletedWhileCheckpointBegins(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, freeSpace := openWithFreeSpace(t)
		writeNumberedKeys(t, s, 0, keysPerEntry, 100<<10, func() {})
		if err := s.Checkpoint(t.Context()); err != nil {
			t.Fatal(err)
		}
		freeSpace.Store(1 << 20)
		writeNumberedKeys(t, s, keysPerEntry, keysPerEntry, 1, func() {})

		before, rev := s.Stats(), s.Revision()+1
		b := s.Begin(s.AppliedIndex()+1, 1)
		s.CheckpointSoon()
		synctest.Wait()
		for n := range keysPerEntry {
			if _, _, err := b.Delete(rev, numberedKey(n)); err != nil {
				t.Fatal(err)
			}
		}
		b.Commit(rev)
		synctest.Wait()

		if err := s.Checkpoint(t.Context()); !errors.Is(err, ErrNoSpace) {
			t.Errorf("a checkpoint that copies all to the history: %v", err)
		}
		if after := s.Stats(); after.CheckpointIndex != before.CheckpointIndex || after.FileBytes > before.FileBytes {
			t.Errorf("the file has grown from %d to %d bytes", before.FileBytes, after.FileBytes)
		}
	})
}

// TestDeletionsOnFullDisk: while a checkpoint waits for disk space, the memory remains full. A few more entries are
// admitted then, because they may delete keys.
func TestDeletionsOnFullDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const node = 8 << 20
		var freeSpace atomic.Int64
		cfg := testConfig(t.TempDir())
		cfg.FreeSpace = func() (int64, bool) { return freeSpace.Load(), true }
		cfg.Budget = NewMemoryBudget(BudgetConfig{NodeBytes: node})
		s := mustOpen(t, cfg)
		defer s.Close()
		cfg.Budget.LimitToSpace(0)
		writeNumberedKeys(t, s, 0, keysPerEntry, 100<<10, func() {})
		if err := s.Checkpoint(t.Context()); !errors.Is(err, ErrNoSpace) {
			t.Fatalf("a checkpoint without space: %v", err)
		}

		admitted := func() error {
			if after, _ := cfg.Budget.WriteDelay(); after > 0 {
				return errors.New("a leader has to wait")
			}
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			return cfg.Budget.WaitForMemory(ctx)
		}

		if err := admitted(); err != nil {
			t.Fatalf("with %d bytes in memory: %v", cfg.Budget.UsedBytes(), err)
		}
		writeNumberedKeys(t, s, keysPerEntry, keysPerEntry, 100<<10, func() {})
		if err := admitted(); err == nil {
			t.Errorf("admitted with %d bytes in memory", cfg.Budget.UsedBytes())
		}
	})
}

// TestPutsBeforeDeletesOnFullDisk: puts that are applied after a checkpoint began to wait for disk space do not block the
// deletes behind them, while the node has memory.
func TestPutsBeforeDeletesOnFullDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t.TempDir())
		cfg.FreeSpace = func() (int64, bool) { return 0, true }
		cfg.Budget = NewMemoryBudget(BudgetConfig{NodeBytes: 8 << 20, FullDiskBytes: 16 << 20})
		s := mustOpen(t, cfg)
		defer s.Close()
		cfg.Budget.LimitToSpace(0)
		writeNumberedKeys(t, s, 0, keysPerEntry, 1<<20/keysPerEntry, func() {})
		if err := s.Checkpoint(t.Context()); !errors.Is(err, ErrNoSpace) {
			t.Fatalf("checkpoint on a full disk: %v", err)
		}

		for i, wantBlocked := range []bool{false, true} {
			writeNumberedKeys(t, s, (i+1)*keysPerEntry, keysPerEntry, 10<<20/keysPerEntry, func() {})
			if blocked := cfg.Budget.exceeded(); blocked != wantBlocked {
				t.Errorf("blocked is %v with %d bytes in memory", blocked, cfg.Budget.UsedBytes())
			}
		}
	})
}

// TestFailureDuringSpaceCheck: if the store fails as a checkpoint begins, the writes of the entry that was not committed
// stay out of the data file. Otherwise the entry could not be replayed.
func TestFailureDuringSpaceCheck(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		resume := make(chan struct{})
		cfg := testConfig(t.TempDir())
		cfg.FreeSpace = func() (int64, bool) {
			<-resume
			return 0, false
		}
		s := mustOpen(t, cfg)
		s.Begin(1, 1).Commit(1)
		s.CheckpointSoon()
		synctest.Wait()

		b := s.Begin(2, 1)
		if _, _, err := b.Put(2, []byte("key"), nil, 0); err != nil {
			t.Fatal(err)
		}
		_ = s.fail(errors.New("a concurrent read failed"))
		b.Commit(2)
		close(resume)
		synctest.Wait()
		s.Close()

		s = mustOpen(t, cfg)
		defer s.Close()
		b = s.Begin(2, 1)
		defer b.Commit(2)
		if _, _, err := b.Put(2, []byte("key"), nil, 0); err != nil {
			t.Errorf("replay of the entry: %v", err)
		}
	})
}
