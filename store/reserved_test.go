package store

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/kvd-io/kvd/proto/reserved"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// TestSkipReserved: with SkipReserved, ranges in both directions, counts and a batch's scans return exactly the other keys, from
// the memtables, the file and the history.
func TestSkipReserved(t *testing.T) {
	t.Parallel()
	rng := rand.New(rand.NewPCG(seeded.Seed(t), 0))
	cfg := testConfig(t.TempDir())
	cfg.keysPerCountedRange = 5
	s := mustOpen(t, cfg)
	defer s.Close()

	stems := []string{"a", "kvd/mirror", "once/{1}/", "queue/", "queue/{a}", "queue/{a}/", "queue/{a}0", "queue/{b}/", "queued", "{etcd/", "~"}
	randomKey := func() string { return stems[rng.IntN(len(stems))] + []string{"", "\x00", "1", "2", "3"}[rng.IntN(5)] }
	var allSlots slot.Set
	for i := range uint16(slot.Count) {
		allSlots.Add(i)
	}

	live := map[string]bool{}
	keysAt := map[uint64][]string{}
	for n := uint64(1); n <= 300; n++ {
		keys := KeyRange{Start: []byte(randomKey()), End: []byte(randomKey()), SkipReserved: true}
		if string(keys.Start) > string(keys.End) {
			keys.End = nil
		}
		selected := func(all []string) []string {
			return slices.DeleteFunc(slices.Clone(all), func(key string) bool {
				return key < string(keys.Start) || (keys.End != nil && key >= string(keys.End)) || reserved.Is([]byte(key))
			})
		}

		b := s.Begin(n, 1)
		key := randomKey()
		var err error
		if live[key] {
			delete(live, key)
			_, _, err = b.Delete(n, []byte(key))
		} else {
			live[key] = true
			_, _, err = b.Put(n, []byte(key), nil, 0)
		}
		keysAt[n] = slices.Sorted(maps.Keys(live))
		page, scanErr := b.OwnedVersions(&allSlots, keys, 1000)
		if got, want := namesOf(page.Versions), selected(keysAt[n]); err != nil || scanErr != nil || !slices.Equal(got, want) {
			t.Fatalf("a batch's scan of %q: got %q (%v, %v), want %q", keys.Start, got, err, scanErr, want)
		}
		b.Commit(n)
		if n%70 == 0 {
			mustCheckpoint(t, s)
		}

		rev := n - min(n-1, rng.Uint64N(3)*rng.Uint64N(50))
		want := selected(keysAt[rev])
		what := fmt.Sprintf("[%q, %q) at %d", keys.Start, keys.End, rev)
		if count, err := s.Count(t.Context(), keys, rev); err != nil || int(count) != len(want) {
			t.Fatalf("the count of %s: got %d (%v), want %d", what, count, err, len(want))
		}
		opts := RangeOptions{Start: keys.Start, End: keys.End, Revision: rev, Limit: 1 + rng.IntN(9), Reverse: n%2 == 0, SkipReserved: true}
		if got := readAllPages(t, s, opts); !slices.Equal(got, want) {
			t.Fatalf("the range %s, reverse %t: got %q, want %q", what, opts.Reverse, got, want)
		}
	}
}

// TestSkipReservedSeeks: a range does not step through a queue, and a page ends after a bounded number of queues.
func TestSkipReservedSeeks(t *testing.T) {
	t.Parallel()
	const queues = 2 * maxPageSteps / seekSteps
	s := mustOpen(t, testConfig(t.TempDir()))
	defer s.Close()
	keys := []string{"a", "z"}
	for i := range maxPageSteps + 1 {
		keys = append(keys, fmt.Sprint("once/{long}/", i))
	}
	for i := range queues {
		keys = append(keys, fmt.Sprintf("queue/{%d}/r/1", i))
	}
	b := s.Begin(1, 1)
	for _, key := range keys {
		if _, _, err := b.Put(1, []byte(key), nil, 0); err != nil {
			t.Fatal(err)
		}
	}
	b.Commit(1)

	if page, err := s.Range(t.Context(), RangeOptions{End: []byte("p"), SkipReserved: true}); err != nil || page.More {
		t.Errorf("a range across one long prefix needs several pages: %v", err)
	}
	for _, reverse := range []bool{false, true} {
		opts := RangeOptions{Reverse: reverse, SkipReserved: true}
		if page, err := s.Range(t.Context(), opts); err != nil || !page.More {
			t.Errorf("one page has passed %d queues: %v", queues, err)
		}
		if got := readAllPages(t, s, opts); !slices.Equal(got, keys[:2]) {
			t.Errorf("reverse %t: got %q, want %q", reverse, got, keys[:2])
		}
	}
}

// readAllPages returns the keys of a range in ascending order.
func readAllPages(t *testing.T, s *Store, opts RangeOptions) (keys []string) {
	t.Helper()
	for more := true; more; {
		page, err := s.Range(t.Context(), opts)
		if err != nil {
			t.Fatal(err)
		}
		keys = append(keys, namesOf(page.Versions)...)
		more = page.More
		if opts.Reverse {
			opts.End = page.Next
		} else {
			opts.Start = page.Next
		}
	}
	if opts.Reverse {
		slices.Reverse(keys)
	}
	return keys
}

func namesOf(versions []Version) (keys []string) {
	for _, v := range versions {
		keys = append(keys, string(v.Key))
	}
	return keys
}
