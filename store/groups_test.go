package store

import (
	"bytes"
	"fmt"
	"maps"
	"slices"
	"testing"

	"github.com/kvd-io/kvd/test/harness/seeded"
)

// afterFirstByte groups keys by their first byte.
func afterFirstByte(key []byte) []byte { return []byte{key[0] + 1} }

// TestAfterGroup: a range returns the first live key of each group that its filter admits, from the memtables, the file and the history.
func TestAfterGroup(t *testing.T) {
	t.Parallel()
	rng := seeded.Rand(t)
	s := mustOpen(t, testConfig(t.TempDir()))
	defer s.Close()
	isAdmitted := func(key []byte) bool { return !bytes.HasSuffix(key, []byte("1")) }

	live := map[string]bool{}
	keysAt := map[uint64][]string{}
	for n := uint64(1); n <= 300; n++ {
		key := string(rune('a'+rng.IntN(6))) + []string{"", "1", "2", "3"}[rng.IntN(4)]
		b := s.Begin(n, 1)
		var err error
		if live[key] {
			delete(live, key)
			_, _, err = b.Delete(n, []byte(key))
		} else {
			live[key] = true
			_, _, err = b.Put(n, []byte(key), nil, 0)
		}
		if err != nil {
			t.Fatal(err)
		}
		b.Commit(n)
		keysAt[n] = slices.Sorted(maps.Keys(live))
		if n%70 == 0 {
			mustCheckpoint(t, s)
		}

		rev := n - min(n-1, rng.Uint64N(3)*rng.Uint64N(50))
		want := slices.DeleteFunc(slices.Clone(keysAt[rev]), func(key string) bool { return !isAdmitted([]byte(key)) })
		want = slices.CompactFunc(want, func(a, b string) bool { return a[0] == b[0] })
		opts := RangeOptions{Revision: rev, Limit: 1 + rng.IntN(5), Filter: isAdmitted, AfterGroup: afterFirstByte}
		if got := readAllPages(t, s, opts); !slices.Equal(got, want) {
			t.Fatalf("at revision %d of %d: got %q, want %q", rev, n, got, want)
		}
	}
}

// TestAfterGroupSeeks: a range does not step through a group.
func TestAfterGroupSeeks(t *testing.T) {
	t.Parallel()
	cfg := testConfig(t.TempDir())
	cfg.ShrinkLimits = 100
	s := mustOpen(t, cfg)
	defer s.Close()
	b := s.Begin(1, 1)
	for i := range 4 * cfg.ShrinkLimits.Of(maxPageSteps) {
		if _, _, err := b.Put(1, fmt.Append(nil, i%2, "/", i), nil, 0); err != nil {
			t.Fatal(err)
		}
	}
	b.Commit(1)

	page, err := s.Range(t.Context(), RangeOptions{AfterGroup: afterFirstByte})
	if err != nil || page.More || page.Count != 2 {
		t.Errorf("got %d keys (more: %t, error: %v), want both groups in one page", page.Count, page.More, err)
	}
}
