package store

import (
	"context"
	"math"
	"runtime"
	"testing"
	"testing/synctest"
	"time"
	"weak"
)

// TestWriteDelay: above pressureThreshold, writes are admitted more slowly the less memory is left, and at full speed again
// when enough was freed.
func TestWriteDelay(t *testing.T) {
	const node, entry, checkpoint = 256 << 20, 256 << 10, 5 * time.Second
	synctest.Test(t, func(t *testing.T) {
		b := NewMemoryBudget(BudgetConfig{NodeBytes: node})
		b.recordCheckpointTime(checkpoint)
		admitted := func() (waited time.Duration) {
			start := time.Now()
			awaitAdmission(b)
			b.addUsed(entry)
			return time.Since(start)
		}

		for b.UsedBytes() <= b.pressureThreshold() {
			if waited := admitted(); waited != 0 {
				t.Fatalf("waited for %v with %d bytes in use", waited, b.UsedBytes())
			}
		}

		crossed, longest := time.Now(), time.Duration(0)
		for _, left := range []float64{0.9, 0.5, 0.1} {
			for b.UsedBytes() < node-int64(left*(node-float64(b.pressureThreshold()))) {
				longest = max(longest, admitted())
				time.Sleep(time.Millisecond)              // time to apply the entry
				b.recordCheckpointTime(checkpoint / 1000) // a shard with little to write
				b.recordCheckpointTime(checkpoint)
			}
			due := time.Duration(float64(checkpoint) * -math.Log(left))
			if took := time.Since(crossed); took < due-checkpoint/10 || took > due+checkpoint/10 {
				t.Errorf("%v is left after %v, want %v", left, took, due)
			}
			if limit := time.Duration(2 / left * entry * float64(checkpoint) / (node - float64(b.pressureThreshold()))); longest > limit {
				t.Errorf("with %v left a wait took %v, want at most %v", left, longest, limit)
			}
		}

		b.addUsed(-node / 4)
		for b.UsedBytes() <= b.pressureThreshold() {
			if waited := admitted(); waited != 0 {
				t.Fatalf("waited for %v with %d bytes in use again", waited, b.UsedBytes())
			}
		}
	})
}

// TestBudgetLimit: above the limit, nothing is admitted until memory is freed, whether writes or pages have reached the
// limit. Callers can stop waiting.
func TestBudgetLimit(t *testing.T) {
	const node = 1 << 20
	for name, take := range map[string]func(b *MemoryBudget, s *Store) (release func()){
		"bytes": func(b *MemoryBudget, s *Store) func() {
			b.addUsed(node + 1)
			return func() { b.addUsed(-node) }
		},
		"pages": func(b *MemoryBudget, s *Store) func() {
			s.budgetUsage.dirtyPageBytes.Store(node + 1)
			s.reportCheckpointMemory()
			return s.resetDirtyPageBytes
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cfg := testConfig(t.TempDir())
				cfg.Budget = NewMemoryBudget(BudgetConfig{NodeBytes: node})
				s := mustOpen(t, cfg)
				defer s.Close()

				release := take(cfg.Budget, s)
				ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
				defer cancel()
				if err := cfg.Budget.WaitForMemory(ctx); err == nil {
					t.Error("admitted beyond the limit")
				}

				done := make(chan error, 1)
				go func() { done <- cfg.Budget.WaitForMemory(t.Context()) }()
				synctest.Wait()
				release()
				start := time.Now()
				if err := <-done; err != nil || time.Since(start) != 0 {
					t.Errorf("admitted %v after there was space: %v", time.Since(start), err)
				}
			})
		})
	}
}

// TestLateCharge: if a batch is slower than the checkpoint of its memtable, it does not charge the budget with memory that
// would never be released.
func TestLateCharge(t *testing.T) {
	cfg := testConfig(t.TempDir())
	cfg.Budget = NewMemoryBudget(BudgetConfig{})
	s := mustOpen(t, cfg)
	defer s.Close()
	writeNumberedKeys(t, s, 0, keysPerEntry, 100, func() {})
	m := s.view.Load().active
	mustCheckpoint(t, s)
	s.charge(m, m.bytes.Load())
	if used := cfg.Budget.UsedBytes(); used != 0 {
		t.Errorf("%d bytes are in use, of a memtable that is gone", used)
	}
}

// TestIdleStoreFreesMemtable: a memtable that the budget no longer counts is garbage, even if no other batch follows.
func TestIdleStoreFreesMemtable(t *testing.T) {
	s := mustOpen(t, testConfig(t.TempDir()))
	defer s.Close()
	written := weak.Make(s.view.Load().active)
	writeNumberedKeys(t, s, 0, keysPerEntry, 100, func() {})
	mustCheckpoint(t, s)

	// The background goroutine may still be finishing the checkpoint.
	release, err := s.pauseCheckpoints(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	release()

	runtime.GC()
	if written.Value() != nil {
		t.Error("the memtable is still reachable after its checkpoint, want it freed")
	}
}

// TestOptionalWrites: writes that can wait get only the first half of the memory, unless the disk is nearly full.
func TestOptionalWrites(t *testing.T) {
	const node = 256 << 20
	b := NewMemoryBudget(BudgetConfig{NodeBytes: node})
	s := &Store{config: Config{Budget: b}}

	b.addUsed(node / 2)
	if !s.AdmitsOptionalWrites() {
		t.Error("they are not admitted with half of the memory in use")
	}
	b.addUsed(1)
	if s.AdmitsOptionalWrites() {
		t.Error("they are admitted with more than half of the memory in use")
	}
	b.SetLowSpace(true)
	if !s.AdmitsOptionalWrites() {
		t.Error("they are not admitted on a nearly full disk")
	}
}
