package store

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/kvd-io/kvd/test/harness/seeded"
)

// TestUsageAlongsideWriter: a key that is written while its prefix is being counted counts once, even if a checkpoint moves it
// to the file meanwhile. TestModel checks the usage while slots move.
func TestUsageAlongsideWriter(t *testing.T) {
	t.Parallel()
	const entries, keys = 3000, 500
	rng := rand.New(rand.NewPCG(seeded.Seed(t), 1))
	cfg := testConfig(t.TempDir())
	cfg.Budget = NewMemoryBudget(BudgetConfig{MemtableBytes: 128 << 10})
	s := mustOpen(t, cfg)
	defer s.Close()
	prefixes := Prefixes{[]byte("a"), []byte("b"), []byte("b/1")}

	for n := uint64(1); n <= entries; n++ {
		b := s.Begin(n, 1)
		for i := range uint64(5) {
			var err error
			if k := fmt.Appendf(nil, "%c/%d", 'a'+rng.IntN(3), rng.IntN(keys)); rng.IntN(2) == 0 {
				_, _, err = b.Put(n<<24+i, k, make([]byte, rng.IntN(100)), 0)
			} else {
				_, _, err = b.Delete(n<<24+i, k)
			}
			if err != nil {
				t.Fatal(err)
			}
		}
		b.Commit(n<<24 + 4)

		if rng.IntN(10) == 0 {
			if _, err := s.Usage(context.Background(), prefixes); err != nil {
				t.Fatal(err)
			}
		}
		if rng.IntN(1000) == 0 {
			mustCheckpoint(t, s)
			mustBeIntact(t, s)
		}
	}
	mustBeIntact(t, s)
}

// TestPrefixesMatching compares the result of Matching with a comparison of each prefix.
func TestPrefixesMatching(t *testing.T) {
	rng := rand.New(rand.NewPCG(seeded.Seed(t), 1))
	word := func(least int) []byte {
		w := make([]byte, least+rng.IntN(5))
		for i := range w {
			w[i] = []byte{0, 'a', 0xFF}[rng.IntN(3)]
		}
		return w
	}

	for range 2000 {
		var prefixes Prefixes
		for range rng.IntN(20) {
			prefixes = append(prefixes, word(1))
		}
		slices.SortFunc(prefixes, bytes.Compare)
		prefixes = slices.CompactFunc(prefixes, bytes.Equal)

		key := word(0)
		var want []int
		for i, prefix := range prefixes {
			if bytes.HasPrefix(key, prefix) {
				want = append([]int{i}, want...)
			}
		}
		if got := slices.Collect(prefixes.Matching(key)); !slices.Equal(got, want) {
			t.Fatalf("%q has %v of %q, want %v", key, got, prefixes, want)
		}
	}
}

// TestUsageOverCheckpoint: the counts remain correct when a checkpoint drops the writes since the last count from
// memory.
func TestUsageOverCheckpoint(t *testing.T) {
	t.Parallel()
	s := mustOpen(t, testConfig(t.TempDir()))
	defer s.Close()
	prefixes := Prefixes{[]byte("a")}
	for n := uint64(1); n <= 5; n++ {
		b := s.Begin(n, 1)
		if _, _, err := b.Put(n, fmt.Appendf(nil, "a%d", n), nil, 0); err != nil {
			t.Fatal(err)
		}
		b.Commit(n)
		if n > 1 {
			mustCheckpoint(t, s)
		}
		if got, err := s.Usage(context.Background(), prefixes); err != nil || got[0] != (PrefixUsage{Keys: n, Bytes: 2 * n}) {
			t.Fatalf("after %d keys: %+v, %v", n, got, err)
		}
	}

	b := s.Begin(6, 1)
	if _, _, err := b.Put(6, []byte("a6"), nil, 0); err != nil {
		t.Fatal(err)
	}
	b.Commit(6)
	mustCheckpoint(t, s)
	s.usage.mu.Lock()
	defer s.usage.mu.Unlock()
	if s.usage.index != 6 || s.usage.uses[0].Keys != 6 {
		t.Errorf("%d keys up to entry %d after a checkpoint", s.usage.uses[0].Keys, s.usage.index)
	}
}

// TestEmptyPrefixMatches: the empty prefix, by which a store counts its owned keys, matches each key once.
func TestEmptyPrefixMatches(t *testing.T) {
	prefixes := Prefixes{nil, []byte("a"), []byte("c")}
	for key, want := range map[string][]int{"ab": {1, 0}, "b": {0}, "0": {0}} {
		if got := slices.Collect(prefixes.Matching([]byte(key))); !slices.Equal(got, want) {
			t.Errorf("%s matches the prefixes %v, want %v", key, got, want)
		}
	}
}
