package store

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/proto/revision"
)

// TestMemtableLimit: a memtable grows beyond the default only for its dirty pages, and within its share of the budget.
func TestMemtableLimit(t *testing.T) {
	for name, c := range map[string]struct{ configured, node, disk, stores, pages, want int64 }{ // sizes in MiB
		"few pages":    {node: 1024, stores: 4, pages: 10, want: 64},
		"some pages":   {node: 1024, stores: 4, pages: 100, want: 100},
		"one store":    {node: 1024, stores: 1, pages: 600, want: 341},
		"one shard":    {node: 1024, stores: 2, pages: 600, want: 341},
		"four shards":  {node: 1024, stores: 5, pages: 600, want: 170},
		"six stores":   {node: 1024, stores: 6, pages: 600, want: 170},
		"eight stores": {node: 1024, stores: 8, pages: 600, want: 128},
		"small budget": {node: 128, stores: 4, pages: 600, want: 64},
		"small disk":   {node: 1024, disk: 1000, stores: 4, pages: 600, want: 64},
		"configured":   {configured: 8, node: 1024, stores: 4, pages: 600, want: 8},
	} {
		b := NewMemoryBudget(BudgetConfig{MemtableBytes: c.configured << 20, NodeBytes: c.node << 20})
		if c.disk > 0 {
			b.LimitToSpace(c.disk << 20)
		}
		for range c.stores + 1 {
			b.addStore(new(Store))
		}
		b.removeStore(b.stores[0])

		if got := b.memtableLimit(c.pages<<20) >> 20; got != c.want {
			t.Errorf("%s: limit is %d MiB, want %d", name, got, c.want)
		}
	}
}

// TestCheckpointDue: scattered writes put off early checkpoints, but not beyond the limits on memory and time.
func TestCheckpointDue(t *testing.T) {
	for name, c := range map[string]struct {
		size, pages, frozen          int64 // MiB
		age                          time.Duration
		rested, compacted, replaying bool
		want                         bool
	}{
		"small":                     {size: 4, pages: 30},
		"small, rested":             {size: 4, pages: 30, rested: true, want: true},
		"small, compacted":          {size: 4, pages: 30, compacted: true, want: true},
		"during a large checkpoint": {size: 4, pages: 30, frozen: 256, compacted: true},
		"dense, full":               {size: 64, pages: 30, want: true},
		"scattered":                 {size: 341, pages: 500, rested: true, compacted: true},
		"scattered, old, rested":    {size: 20, pages: 100, rested: true, age: maxAmortizeTime, want: true},
		"scattered, old, compacted": {size: 20, pages: 100, compacted: true, age: maxAmortizeTime, want: true},
		"scattered, full":           {size: 342, pages: 500, want: true},
		"too many pages":            {size: 100, pages: 768, want: true},
		"replay":                    {size: 64, pages: 30, rested: true, compacted: true, replaying: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			s := &Store{config: Config{Budget: NewMemoryBudget(BudgetConfig{NodeBytes: 1 << 30})}}
			state := &appliedState{liveBytes: 500 << 20, liveKeyCount: 2 << 20}
			if c.compacted {
				state.CompactedRevision = revision.FromDuration(time.Minute)
			}
			if c.replaying {
				s.SetReplayEnd(1)
			}

			v := &view{active: newMemtable(s.seed, State{}), frozen: new(memtable), file: &file{pageSize: 4 << 10}}
			v.active.bytes.Store(c.size << 20)
			v.active.keyCount = int(c.pages << 20 / v.file.pageSize)
			v.frozen.bytes.Store(c.frozen << 20)
			s.view.Store(v)
			s.publishedState.Store(state)
			s.durableMeta.Store(&SnapshotMeta{Size: 1 << 30})
			s.budgetUsage.dirtyPageBytes.Store(c.pages << 20)
			s.reportCheckpointMemory()
			s.checkpoint.smallCheckpointAllowed.Store(c.rested)

			time.Sleep(c.age)
			if got := s.checkpointDue(v); got != c.want {
				t.Errorf("%s: due is %v, want %v", name, got, c.want)
			}
		})
	}
}

// TestReplacedPagesAreReused: a file whose pages are all replaced by each checkpoint holds two copies of them, not three,
// and is rewritten only when the load has stopped.
func TestReplacedPagesAreReused(t *testing.T) {
	const keys, valueBytes = 9000, 1000
	for _, version := range []string{"", "untested"} {
		synctest.Test(t, func(t *testing.T) {
			cfg := testConfig(t.TempDir())
			cfg.bboltVersion = version
			cfg.RewriteMinBytes = 1
			cfg.RewriteFreePercent = 40
			s := mustOpen(t, cfg)
			defer s.Close()

			overwrite := func(keys int) {
				b, rev := s.Begin(s.AppliedIndex()+1, 1), s.Revision()
				for n := range keys {
					rev++
					if _, _, err := b.Put(rev, numberedKey(n), numberedValue(n, valueBytes), 0); err != nil {
						t.Fatal(err)
					}
				}
				rev += revision.FromDuration(time.Minute) // so that no history is written
				b.SetCompactedRevision(rev)
				b.Commit(rev)
				mustCheckpoint(t, s)
				synctest.Wait()
			}

			overwrite(keys)
			f, loaded := s.view.Load().file, s.CheckpointMeta().Size
			for range 2 {
				overwrite(keys)
			}
			if size := s.CheckpointMeta().Size; size > loaded*21/10 {
				t.Errorf("bbolt %q: the file grew from %d to %d bytes, want it to double", version, loaded, size)
			}
			if s.view.Load().file != f {
				t.Fatalf("bbolt %q: the busy file was rewritten", version)
			}
			mustBeIntact(t, s)

			overwrite(1)
			if s.view.Load().file == f {
				t.Errorf("bbolt %q: the file was not rewritten after a small checkpoint", version)
			}
		})
	}
}
