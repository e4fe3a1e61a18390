package store

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/kvd-io/kvd/test/harness/seeded"
)

// TestTally: each key counts once, in its group or in the overflow, however writes and checkpoints interleave with the scan. The
// overflow ends when few groups remain.
func TestTally(t *testing.T) {
	t.Parallel()
	const entries, maxGroups = 1500, 8
	rng := rand.New(rand.NewPCG(seeded.Seed(t), 1))
	s := mustOpen(t, testConfig(t.TempDir()))
	defer s.Close()
	grouping := &Grouping{
		Prefix:    []byte("q"),
		MaxGroups: maxGroups,
		Classify:  func(key []byte) (string, int, bool) { return string(key[:2]), int(key[2] - '0'), key[2] < '4' },
	}

	live := make(map[string]bool)
	for n := uint64(1); n <= entries; n++ {
		b := s.Begin(n, 1)
		for i := range uint64(10) {
			key := fmt.Appendf(nil, "%c%c%d%d", 'q'+rng.IntN(2), 'a'+rng.IntN(12), rng.IntN(5), rng.IntN(2))
			live[string(key)] = rng.IntN(3) > 0 && (n < entries/2 || key[1] > 'i')
			var err error
			if live[string(key)] {
				_, _, err = b.Put(n<<8+i, key, nil, 0)
			} else {
				_, _, err = b.Delete(n<<8+i, key)
			}
			if err != nil {
				t.Fatal(err)
			}
		}
		b.Commit(n<<8 + 9)
		if n%200 == 0 {
			mustCheckpoint(t, s)
		}
		if n > 100 && n%5 == 0 {
			if _, err := s.AdvanceTally(t.Context(), grouping); err != nil {
				t.Fatal(err)
			}
		}
		if tally, ok := s.Tally(); ok {
			checkTally(t, tally, grouping, live)
			want, isTracked := tally.Groups["qa"]
			if got, ok := s.TallyOf("qa"); got != want || ok != (isTracked || tally.Overflow == ClassCounts{}) {
				t.Fatalf("got the counts %v and %t for a group in the tally %v", got, ok, tally)
			}
		}
	}

	if tally, ok := s.Tally(); !ok || tally.Overflow != (ClassCounts{}) {
		t.Errorf("got the tally %v and complete=%t for three groups, want no overflow", tally, ok)
	}
}

func checkTally(t *testing.T, tally Tally, grouping *Grouping, live map[string]bool) {
	t.Helper()
	want := Tally{Groups: make(map[string]ClassCounts)}
	for key, isLive := range live {
		group, class, ok := grouping.Classify([]byte(key))
		if !isLive || !ok || key[0] != 'q' {
			continue
		}
		if _, tracked := tally.Groups[group]; !tracked {
			want.Overflow[class]++
			continue
		}
		counts := want.Groups[group]
		counts[class]++
		want.Groups[group] = counts
	}

	if fmt.Sprint(tally) != fmt.Sprint(want) {
		t.Fatalf("got the tally %v, want %v", tally, want)
	}
	if len(tally.Groups) > grouping.MaxGroups {
		t.Fatalf("got %d groups, want at most %d", len(tally.Groups), grouping.MaxGroups)
	}
}

// TestTallyCost: once the keys are counted, a tally looks only at those that were written, also across checkpoints.
func TestTallyCost(t *testing.T) {
	t.Parallel()
	s := mustOpen(t, testConfig(t.TempDir()))
	defer s.Close()
	classified := 0
	grouping := &Grouping{Prefix: []byte("q"), MaxGroups: 1, Classify: func([]byte) (string, int, bool) {
		classified++
		return "q", 0, true
	}}

	for n := uint64(1); n <= 10; n++ {
		b := s.Begin(n, 1)
		if _, _, err := b.Put(n, fmt.Append(nil, "q", n), nil, 0); err != nil {
			t.Fatal(err)
		}
		b.Commit(n)
		mustCheckpoint(t, s)
		if _, err := s.AdvanceTally(t.Context(), grouping); err != nil {
			t.Fatal(err)
		}
		if classified != int(n) {
			t.Fatalf("%d keys were classified after %d writes, want one per write", classified, n)
		}
	}
}

// TestTallyOfManyGroups: while many small groups are deleted, the tally does not keep scanning the others.
func TestTallyOfManyGroups(t *testing.T) {
	t.Parallel()
	const groups, entries = 5 * recountKeysPerCall, 10
	s := mustOpen(t, testConfig(t.TempDir()))
	defer s.Close()
	grouping := &Grouping{Prefix: []byte("q"), MaxGroups: 2, Classify: func(key []byte) (string, int, bool) { return string(key), 0, true }}
	key := func(i uint64) []byte { return fmt.Appendf(nil, "q%06d", i) }
	b := s.Begin(1, 1)
	for i := range uint64(groups) {
		if _, _, err := b.Put(1, key(i), nil, 0); err != nil {
			t.Fatal(err)
		}
	}
	b.Commit(1)

	scans := 0
	for n := uint64(2); n < 2+entries; n++ {
		needsScan := false
		for complete := false; !complete; {
			var err error
			complete, err = s.AdvanceTally(t.Context(), grouping)
			if err != nil {
				t.Fatal(err)
			}
			needsScan = needsScan || !complete
		}
		if needsScan {
			scans++
		}

		b := s.Begin(n, 1)
		if _, _, err := b.Delete(n, key(n-2)); err != nil {
			t.Fatal(err)
		}
		b.Commit(n)
	}
	if scans < 2 || scans > 3 {
		t.Errorf("got %d scans for %d entries, want 2 or 3", scans, entries)
	}
}
