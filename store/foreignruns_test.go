package store

import (
	"fmt"
	"math"
	"slices"
	"testing"

	"github.com/kvd-io/kvd/proto/slot"
)

// TestScansJumpOverForeignKeys: only the first scan after a checkpoint steps over the keys of slots that have moved away. Later
// ones still find keys that are written among them, and the keys of slots that return.
func TestScansJumpOverForeignKeys(t *testing.T) {
	const foreignKeys = 3000
	cfg := testConfig(t.TempDir())
	cfg.minForeignRun = 0
	s := mustOpen(t, cfg)
	defer s.Close()

	apply := func(slots slot.Set, keys ...string) {
		rev := s.AppliedIndex() + 1
		b := s.Begin(rev, 1)
		for _, key := range keys {
			if _, _, err := b.Put(rev, []byte(key), nil, 0); err != nil {
				t.Fatal(err)
			}
		}
		b.SetSlots(slots, rev)
		b.Commit(rev)
	}
	checkpoint := func() {
		if err := s.Checkpoint(t.Context()); err != nil {
			t.Fatal(err)
		}
	}
	scan := func(reverse bool) (keys []string, steps int) {
		state, v := s.publishedState.Load(), s.view.Load()
		r, err := s.acquireReader(t.Context(), v.file)
		if err != nil {
			t.Fatal(err)
		}
		defer s.releaseReader(v.file, r)

		m := newMergeIterator(v, r, span{reverse: reverse}, latestRevision, math.MaxUint64)
		s.scanOwned(m, state.slotFilter(nil))
		defer s.endScan(m)
		for ; m.next(); steps++ {
			if m.result.live {
				keys = append(keys, string(m.key))
			}
		}
		if m.err != nil {
			t.Fatal(m.err)
		}
		slices.Sort(keys)
		return keys, steps
	}
	wantKeys := func(want ...string) {
		t.Helper()
		for i, reverse := range []bool{false, true, false} {
			got, steps := scan(reverse)
			if !slices.Equal(got, want) {
				t.Errorf("scan %d: got %d keys, want %q", i, len(got), want)
			}
			if i > 0 && steps > 4*len(want) {
				t.Errorf("scan %d: got %d steps for %d keys, want a few per key", i, steps, len(want))
			}
		}
	}

	own := *slot.SetOf(slot.Of([]byte("{own}")))
	keys := []string{"0000{own}", "9999{own}"}
	for i := range foreignKeys {
		keys = append(keys, fmt.Sprintf("%04d{gone}", i+1))
	}
	apply(own, keys...)
	checkpoint()
	wantKeys("0000{own}", "9999{own}")

	apply(own, "1500{own}")
	wantKeys("0000{own}", "1500{own}", "9999{own}")
	checkpoint()
	wantKeys("0000{own}", "1500{own}", "9999{own}")

	apply(*slot.FullSet())
	if got, _ := scan(false); len(got) != foreignKeys+3 {
		t.Errorf("got %d keys after the slots have returned, want %d", len(got), foreignKeys+3)
	}
}
