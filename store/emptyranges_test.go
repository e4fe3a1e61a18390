package store

import (
	"fmt"
	"maps"
	"slices"
	"testing"
	"testing/synctest"
)

// TestBatchSkipsEmptyRange: reading or taking the first key of a range does not step over the keys that were taken before, and still finds
// a key that is written among them.
func TestBatchSkipsEmptyRange(t *testing.T) {
	const keys = 4 * minSlowScanTombstones
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) { // no time passes, so the store is never idle
		cfg := testConfig(dir)
		cfg.minEmptyRange = 0
		s := mustOpen(t, cfg)
		defer s.Close()

		live := make(map[string]bool)
		put := func(i int) {
			key, rev := fmt.Sprintf("q/%05d", i), s.AppliedIndex()+1
			b := s.Begin(rev, 1)
			defer b.Commit(rev)
			if _, _, err := b.Put(rev, []byte(key), nil, 0); err != nil {
				t.Fatal(err)
			}
			live[key] = true
		}
		wantFirst := func(rev uint64, want string) {
			page, err := s.Range(t.Context(), RangeOptions{Start: []byte("q/"), End: []byte("q0"), Limit: 1, Revision: rev})
			if err != nil || len(page.Versions) != 1 || string(page.Versions[0].Key) != want {
				t.Fatalf("range at revision %d: got %v, %v, want the key %s", rev, page.Versions, err, want)
			}
		}
		take := func() {
			want, rev := slices.Min(slices.Collect(maps.Keys(live))), s.AppliedIndex()+1
			wantFirst(0 /* rev */, want)
			b := s.Begin(rev, 1)
			defer b.Commit(rev)
			got, _, err := b.Versions([]byte("q/"), []byte("q0"), 1 /* limit */)
			if err != nil || len(got) != 1 || string(got[0].Key) != want {
				t.Fatalf("got %v, %v, want the key %s", got, err, want)
			}
			if _, _, err := b.Delete(rev, got[0].Key); err != nil {
				t.Fatal(err)
			}
			delete(live, want)
		}

		for i := range keys {
			put(2 * i)
			take()
		}
		if got := s.checkpoint.skippedTombstones.Load(); got != 0 || s.view.Load().active.base.index != 0 {
			t.Errorf("slow scans have skipped %d tombstones or caused a checkpoint, want neither", got)
		}

		wantFirst(1 /* rev */, "q/00000")
		if page, err := s.Range(t.Context(), RangeOptions{Start: []byte("q/"), End: []byte("q/00001")}); err != nil || len(page.Versions) > 0 {
			t.Errorf("got %v, %v within the empty range, want no key", page.Versions, err)
		}

		put(2 * keys)
		for _, i := range []int{keys + 1, keys, 1, 0} { // new keys and deleted ones
			put(i)
			take()
		}
		take()
	})
}
