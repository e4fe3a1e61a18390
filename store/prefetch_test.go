package store

import (
	"context"
	"errors"
	"fmt"
	"math"
	"testing"
	"testing/synctest"
	"time"
)

// putInOneEntry writes keys in one entry. The value of each is the key itself.
func putInOneEntry(t *testing.T, s *Store, keys ...string) {
	t.Helper()
	index := s.AppliedIndex() + 1
	b := s.Begin(index, 1)
	rev := index << 20
	for _, key := range keys {
		rev++
		if _, _, err := b.Put(rev, []byte(key), []byte(key), 0); err != nil {
			t.Fatal(err)
		}
	}
	b.Commit(rev)
}

func numberedNames(prefix string, n int) (names []string) {
	for i := range n {
		names = append(names, fmt.Sprintf("%s%05d", prefix, i))
	}
	return names
}

// TestPrefetch: prefetching while others read has no visible effect, and releases all readers and read slots.
func TestPrefetch(t *testing.T) {
	s := mustOpen(t, testConfig(t.TempDir()))
	defer s.Close()
	const n = 1000
	putInOneEntry(t, s, numberedNames("file", n)...)
	mustCheckpoint(t, s)
	putInOneEntry(t, s, numberedNames("memory", n)...)
	var keys [][]byte
	for _, prefix := range []string{"file", "memory", "neither"} {
		for _, key := range numberedNames(prefix, n) {
			keys = append(keys, []byte(key))
		}
	}

	budget := s.config.Budget
	for _, taken := range []int{0, cap(budget.readSlots)} { // a batch needs no read slot
		for range taken {
			budget.readSlots <- struct{}{}
		}
		b := s.Begin(s.AppliedIndex()+1, 1)
		b.lookupStats.fileLookups, b.lookupStats.diskReads = 1, math.MinInt32
		b.Prefetch(keys)
		if b.lookupStats.fileLookups != 0 {
			t.Error("the file was not taken for cold")
		}

		for i, key := range keys {
			order, ok, err := b.CompareValue(key, key)
			if err != nil || ok != (i < 2*n) || (ok && order != 0) {
				t.Fatalf("%s: found %v, compares as %d, %v", key, ok, order, err)
			}
			if look, found, err := b.GetMeta(key); err != nil || found != ok || look.Value != nil || (found && look.ModRevision == 0) {
				t.Fatalf("%s: %v, found %v, %v", key, look, found, err)
			}
		}
		b.Commit(0)
		if got := len(budget.readSlots); got != taken {
			t.Errorf("%d turns are taken, not %d", got, taken)
		}
		for range taken {
			<-budget.readSlots
		}
	}

	if b := s.Begin(s.AppliedIndex()+1, 1); b.lookupStats.fileLookups != 4*n { // since the second Prefetch
		t.Errorf("%d lookups of the file were counted, not %d", b.lookupStats.fileLookups, 4*n)
	} else {
		b.Commit(0)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if f := s.view.Load().file; f.userCount != 1 { // the batches' own reader
		t.Errorf("the file has %d users", f.userCount)
	}
}

// TestPrefetchOfNothing: prefetching works without keys, and with a corrupt file.
func TestPrefetchOfNothing(t *testing.T) {
	var p lookupStats
	if p.shouldPrefetch() {
		t.Error("without lookups a file is cold")
	}
	p.fileLookups = math.MaxInt32
	if p.shouldPrefetch() {
		t.Error("a file is cold of which next to nothing came from the disk")
	}
	s := mustOpen(t, testConfig(t.TempDir()))
	defer s.Close()
	b := s.Begin(1, 1)
	b.prefetchFromFile(nil)
	b.Commit(0)
}

// TestReadSlots: reads from the file wait for a free slot, until their deadline. Reads from memory and writes do not wait.
func TestReadSlots(t *testing.T) {
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		s := mustOpen(t, testConfig(dir))
		defer s.Close()
		putInOneEntry(t, s, "file")
		mustCheckpoint(t, s)
		putInOneEntry(t, s, "memory")
		after := s.CheckpointMeta().Revision - 1

		slots := s.config.Budget.readSlots
		for range cap(slots) {
			slots <- struct{}{}
		}
		if _, ok, err := s.Get(t.Context(), []byte("memory"), 0); !ok || err != nil {
			t.Errorf("memory: %v, %v", ok, err)
		}
		b := s.Begin(s.AppliedIndex()+1, 1)
		if _, ok, err := b.GetMeta([]byte("file")); !ok || err != nil {
			t.Errorf("batch: %v, %v", ok, err)
		}
		b.Commit(0)

		reads := map[string]func(ctx context.Context) error{
			"get":     func(ctx context.Context) error { _, _, err := s.Get(ctx, []byte("file"), 0); return err },
			"range":   func(ctx context.Context) error { _, err := s.Range(ctx, RangeOptions{}); return err },
			"history": func(ctx context.Context) error { _, _, err := s.History(ctx, []byte("file"), 0, 10, 1000); return err },
			"changes": func(ctx context.Context) error {
				_, err := s.Changes(ctx, ChangesOptions{AfterRevision: after, Select: func([]byte, bool) (bool, bool) { return true, true }})
				return err
			},
			"count": func(ctx context.Context) error { _, err := s.Count(ctx, KeyRange{}, 0); return err },
			"changed": func(ctx context.Context) error {
				_, err := s.AnyChanged(ctx, after, func([]byte) bool { return false })
				return err
			},
		}

		for name, read := range reads {
			ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
			began := time.Now()
			if err := read(ctx); !errors.Is(err, context.DeadlineExceeded) || time.Since(began) != 100*time.Millisecond {
				t.Errorf("%s with a deadline of 100ms ended after %v: %v", name, time.Since(began), err)
			}
			cancel()

			done := make(chan error, 1)
			go func() { done <- read(t.Context()) }()
			synctest.Wait()
			select {
			case err := <-done:
				t.Errorf("%s did not wait: %v", name, err)
				continue
			default:
			}
			<-slots
			if err := <-done; err != nil {
				t.Errorf("%s: %v", name, err)
			}
			slots <- struct{}{} // does not block, because the read has released its slot
		}

		for range cap(slots) {
			<-slots
		}
	})
}
