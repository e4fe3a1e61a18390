package store

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/bbolt"
)

// TestOldHistoryIsDropped: in a store with few writes, a checkpoint drops old history when it is half of all history, and not
// earlier.
func TestOldHistoryIsDropped(t *testing.T) {
	const segments = 10
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		s := mustOpen(t, testConfig(dir))
		defer s.Close()
		write := func(segment, compactedRevision uint64) {
			t.Helper()
			rev := segment<<segmentBits + s.AppliedIndex() + 1
			b := s.Begin(s.AppliedIndex()+1, 1)
			if _, _, err := b.Put(rev, []byte("key"), make([]byte, 100), 0); err != nil {
				t.Fatal(err)
			}
			b.SetCompactedRevision(compactedRevision<<segmentBits + 1)
			b.Commit(rev)
			synctest.Wait() // no time passes: the store is not idle
		}

		for i := range uint64(segments) {
			write(i+1, 1)
		}
		mustCheckpoint(t, s)

		for keep := uint64(1); keep < segments; keep++ {
			write(segments, keep)
			inFile := s.CheckpointMeta()
			if due := keep-1 >= segments-keep; due != (inFile.Index == s.AppliedIndex()) {
				t.Errorf("of %d segments %d could go: checkpoint at entry %d of %d", segments, keep-1, inFile.Index, s.AppliedIndex())
			}
			if inFile.CompactedRevision != 1<<segmentBits+1 {
				break
			}
		}
		mustBeIntact(t, s)
	})
}

// TestOldHistoryIsDroppedInSteps: a store with much old history drops it over several checkpoints, even if nothing is written
// any more. Other stores can write their checkpoints in between.
func TestOldHistoryIsDroppedInSteps(t *testing.T) {
	const segments = 10
	dir, otherDir := t.TempDir(), t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(dir)
		cfg.Budget = NewMemoryBudget(BudgetConfig{})
		var dropped atomic.Int64
		cfg.onStep = func(name string) {
			if name == "checkpoint:dropped" {
				dropped.Add(1)
				time.Sleep(time.Millisecond)
			}
		}
		s := mustOpen(t, cfg)
		defer s.Close()

		write := func(s *Store, segment, compactedRevision uint64) {
			t.Helper()
			b := s.Begin(s.AppliedIndex()+1, 1)
			rev := segment<<segmentBits + s.AppliedIndex() + 1
			if _, _, err := b.Put(rev, []byte("key"), make([]byte, 100), 0); err != nil {
				t.Fatal(err)
			}
			b.SetCompactedRevision(compactedRevision << segmentBits)
			b.Commit(rev)
		}

		for i := range uint64(segments) {
			write(s, i+1, 1)
		}
		mustCheckpoint(t, s)
		write(s, segments, segments)
		mustCheckpoint(t, s)
		if n := dropped.Load(); n != 1 {
			t.Errorf("a checkpoint has dropped %d segments, want 1", n)
		}
		mustBeIntact(t, s)

		otherCfg := testConfig(otherDir)
		otherCfg.Budget = cfg.Budget
		other := mustOpen(t, otherCfg)
		defer other.Close()
		write(other, 1, 1)
		mustCheckpoint(t, other)
		if n := dropped.Load(); n > 3 {
			t.Errorf("another store's checkpoint has waited until %d segments were dropped", n)
		}

		time.Sleep(time.Hour)
		err := s.view.Load().file.db.View(func(tx *bbolt.Tx) error {
			for _, name := range [][]byte{histBucket, chgBucket} {
				if n := tx.Bucket(name).Inspect().Children; len(n) != 1 {
					t.Errorf("%s has %d segments, want 1", name, len(n))
				}
			}
			return nil
		})
		if err != nil {
			t.Error(err)
		}
		mustBeIntact(t, s)
	})
}
