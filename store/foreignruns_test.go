package store

import (
	"cmp"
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

// TestScanOfFewSlots: a scan of one slot at a past revision merges few of the other keys, however much history they have. Its
// pages stay bounded, and miss nothing in either direction.
func TestScanOfFewSlots(t *testing.T) {
	const keys, rounds, ownEvery, pageSteps = 4000, 4, 500, 1000
	cfg := testConfig(t.TempDir())
	cfg.ShrinkLimits = maxPageSteps / pageSteps
	s := mustOpen(t, cfg)
	defer s.Close()

	keyOf := func(i int) []byte {
		if i%ownEvery == 0 {
			return fmt.Appendf(nil, "%04d{own}", i)
		}
		return fmt.Appendf(nil, "%04d{other}", i)
	}
	// Each round is in a segment of its own, and the last one stays in memory.
	var first, rev uint64
	for round := range rounds {
		mustCheckpoint(t, s)
		rev = NextSegmentStart(rev)
		first = cmp.Or(first, rev)
		b := s.Begin(s.AppliedIndex()+1, 1)
		for i := range keys {
			if _, _, err := b.Put(rev, keyOf(i), []byte{byte(round)}, 0); err != nil {
				t.Fatal(err)
			}
		}
		b.Commit(rev)
	}

	var want []string
	for i := 0; i < keys; i += ownEvery {
		want = append(want, fmt.Sprintf("%s=00", keyOf(i)))
	}
	own := slot.SetOf(slot.Of([]byte("{own}")))
	for _, reverse := range []bool{false, true} {
		var got []string
		pages := 0
		o := RangeOptions{Revision: first, Slots: own, Reverse: reverse}
		for more := true; more; pages++ {
			page, err := s.Range(t.Context(), o)
			if err != nil {
				t.Fatal(err)
			}
			for _, v := range page.Versions {
				got = append(got, fmt.Sprintf("%s=%x", v.Key, v.Value))
			}
			more = page.More
			if reverse {
				o.End = page.Next
			} else {
				o.Start = page.Next
			}
		}
		slices.Sort(got)
		if !slices.Equal(got, want) {
			t.Errorf("reverse %t: got %q, want %q", reverse, got, want)
		}
		if wantPages := keys * rounds / pageSteps; pages < wantPages*2/3 || pages > wantPages*3/2 {
			t.Errorf("reverse %t: got %d pages, want about %d", reverse, pages, wantPages)
		}
	}

	v := s.view.Load()
	r, err := s.acquireReader(t.Context(), v.file)
	if err != nil {
		t.Fatal(err)
	}
	defer s.releaseReader(v.file, r)
	m := newMergeIterator(v, r, span{}, first, math.MaxUint64)
	m.scanSlots(slotFilter{own})
	merged := 0
	for m.next() {
		merged++
	}
	if m.err != nil || merged > keys/20 {
		t.Errorf("merged %d of %d keys, error %v; want at most a twentieth", merged, keys, m.err)
	}
	if m.cur.leaves == nil {
		t.Error("the scan has prefetched no pages")
	}
}
