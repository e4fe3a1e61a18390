package store

import (
	"context"
	"fmt"
	"math/rand/v2"
	"runtime"
	"sync"
	"testing"

	"github.com/kvd-io/kvd/test/harness/seeded"
)

// TestCountAlongsideWriter counts while keys are put and deleted, and while checkpoints move them to the file. Each count must
// be equal to the length of the range at the same revision. TestModel also counts while slots move.
func TestCountAlongsideWriter(t *testing.T) {
	t.Parallel()
	const entries, keys = 3000, 500
	seed := seeded.Seed(t)
	cfg := testConfig(t.TempDir())
	cfg.Budget = NewMemoryBudget(BudgetConfig{MemtableBytes: 128 << 10})
	cfg.keysPerCountedRange = 20
	s := mustOpen(t, cfg)
	defer s.Close()
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	key := func(n int) []byte { return fmt.Appendf(nil, "key-%04d", n) }

	var readers sync.WaitGroup
	for reader := range uint64(3) {
		rng := rand.New(rand.NewPCG(seed, reader))
		readers.Go(func() {
			defer cancel()
			for ctx.Err() == nil {
				rev := s.Revision()
				if rev == 0 { // which would mean now, for each of the two calls
					runtime.Gosched()
					continue
				}
				start, end := key(rng.IntN(keys)), key(rng.IntN(keys))
				n, err := s.Count(context.Background(), KeyRange{Start: start, End: end}, rev)
				page, rangeErr := s.Range(context.Background(), RangeOptions{Start: start, End: end, Revision: rev, CountOnly: true})
				if err != nil || rangeErr != nil || n != uint64(page.Count) {
					t.Errorf("from %s to %s at %d: %d, %v; a range has %d, %v", start, end, rev, n, err, page.Count, rangeErr)
					return
				}
			}
		})
	}

	rng := rand.New(rand.NewPCG(seed, 100))
	for n := uint64(1); n <= entries && ctx.Err() == nil; n++ {
		b := s.Begin(n, 1)
		for i := range uint64(5) {
			var err error
			if k := key(rng.IntN(keys)); rng.IntN(2) == 0 {
				_, _, err = b.Put(n<<24+i, k, make([]byte, 100), 0)
			} else {
				_, _, err = b.Delete(n<<24+i, k)
			}
			if err != nil {
				t.Fatal(err)
			}
		}
		b.Commit(n<<24 + 4)
	}

	cancel()
	readers.Wait()
}

// TestCountWithCompactedRevisionAhead: the first release could raise the compacted revision above the last revision of
// the shard.
func TestCountWithCompactedRevisionAhead(t *testing.T) {
	t.Parallel()
	s := mustOpen(t, testConfig(t.TempDir()))
	defer s.Close()
	b := s.Begin(1, 1)
	if _, _, err := b.Put(1, []byte("key"), nil, 0); err != nil {
		t.Fatal(err)
	}
	b.Commit(1)
	b = s.Begin(2, 1)
	b.SetCompactedRevision(10)
	b.Commit(0)
	mustCheckpoint(t, s)
	if page, err := s.CountPage(context.Background(), RangeOptions{Revision: 20}); page.Count != 1 || page.More || err != nil {
		t.Errorf("%+v, %v; want 1 key", page, err)
	}
}

// TestCountAtEarlierRevision: if many changes were written since a revision, the keys there are not counted in small
// steps, because each step would read all these changes again.
func TestCountAtEarlierRevision(t *testing.T) {
	t.Parallel()
	s := mustOpen(t, testConfig(t.TempDir()))
	defer s.Close()
	for n := uint64(1); n <= 2; n++ {
		b := s.Begin(n, 1)
		for i := range 100 * n {
			if _, _, err := b.Put(n, fmt.Appendf(nil, "%03d", i), nil, 0); err != nil {
				t.Fatal(err)
			}
		}
		b.Commit(n)
	}
	if page, err := s.CountPage(context.Background(), RangeOptions{Revision: 1, CountOnly: true}); page.Count != 100 || page.More || err != nil {
		t.Errorf("%+v, %v; want 100 keys on one page", page, err)
	}
}

// TestCountCacheIsBounded: the memory of the cache is limited even if callers count ranges between ever new long keys.
func TestCountCacheIsBounded(t *testing.T) {
	t.Parallel()
	s := mustOpen(t, testConfig(t.TempDir()))
	defer s.Close()
	for i := range 1000 {
		key := fmt.Appendf(nil, "%0*d", MaxKeyBytes, i)
		if n, err := s.Count(context.Background(), KeyRange{Start: key}, 0); n != 0 || err != nil {
			t.Fatal(n, err)
		}
		kept := 0
		for _, p := range s.countCache.ranges {
			kept += len(p.start) + len(p.end)
		}
		if kept > maxCountCacheBytes+2*MaxKeyBytes {
			t.Fatalf("%d bytes after %d counts", kept, i+1)
		}
	}
}

// BenchmarkCount counts 25,000 keys, one in a hundred of which was written since the last count.
func BenchmarkCount(b *testing.B) {
	s := mustOpen(b, Config{Path: b.TempDir() + "/data.db"})
	defer s.Close()
	entry := uint64(0)
	put := func(keys, step int) {
		entry++
		batch := s.Begin(entry, 1)
		for i := 0; i < keys; i += step {
			if _, _, err := batch.Put(entry<<24, fmt.Appendf(nil, "key-%05d", i), make([]byte, 128), 0); err != nil {
				b.Fatal(err)
			}
		}
		batch.Commit(entry << 24)
	}

	put(25_000, 1)
	mustCheckpoint(b, s)
	countByRange := func(ctx context.Context, keys KeyRange, rev uint64) (uint64, error) {
		page, err := s.Range(ctx, RangeOptions{Start: keys.Start, End: keys.End, Revision: rev, CountOnly: true})
		return uint64(page.Count), err
	}
	for name, count := range map[string]func(context.Context, KeyRange, uint64) (uint64, error){"tally": s.Count, "each key": countByRange} {
		b.Run(name, func(b *testing.B) {
			for b.Loop() {
				put(25_000, 100)
				if n, err := count(context.Background(), KeyRange{}, 0); n != 25_000 || err != nil {
					b.Fatal(n, err)
				}
			}
		})
	}
}
