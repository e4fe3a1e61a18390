package store

import (
	"path/filepath"
	"testing"
	"testing/synctest"
)

func TestMemtableCountsWholeLogEntry(t *testing.T) {
	s, err := Open(Config{Path: filepath.Join(t.TempDir(), "data.db")})
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()

	const size = 1 << 20
	buffer := make([]byte, size)
	put := func(index uint64, commands int) int64 {
		before := s.Stats().MemtableBytes
		b := s.Begin(index, 1)
		b.SetLogEntry(size, 1)
		for i := range commands {
			if _, _, err := b.Put(index*10+uint64(i), buffer[i:i+1:i+1], buffer[:size/4], 0); err != nil {
				t.Fatal(err)
			}
			buffer[i+1] = buffer[i] + 1
		}
		b.Commit(index*10 + 9)
		return s.Stats().MemtableBytes - before
	}

	if n := put(1, 0); n != 0 {
		t.Errorf("%d bytes charged for an entry that left nothing", n)
	}
	if n := put(2, 1); n < size || n > size+1024 {
		t.Errorf("%d bytes charged for a quarter of %d", n, size)
	}
	if n := put(3, 4); n < size || n > size+1024 {
		t.Errorf("%d bytes charged for all of %d", n, size)
	}
}

// TestLogGrowthRequestsCheckpoint: entries that only change records use no memory in the memtable, but there must still be
// checkpoints, because otherwise the log would grow without limit.
func TestLogGrowthRequestsCheckpoint(t *testing.T) {
	const size, entries = 1 << 10, 100
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		config := testConfig(dir)
		config.Budget = NewMemoryBudget(BudgetConfig{MemtableBytes: entries * size})
		s := mustOpen(t, config)
		defer s.Close()

		for index := uint64(1); index <= entries; index++ {
			synctest.Wait() // no time passes: the store is not idle
			if checkpointed := s.CheckpointMeta().Index; checkpointed != 0 {
				t.Fatalf("a checkpoint of entry %d", checkpointed)
			}
			b := s.Begin(index, 1)
			b.SetLogEntry(size, 1)
			s.Records(Locks).Put("lock", []byte{byte(index)})
			b.Commit(index)
		}

		synctest.Wait()
		if s.CheckpointMeta().Index != entries {
			t.Errorf("no checkpoint after %d entries", entries)
		}
	})
}
