package bench

import (
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// memoryTarget is a Target that responds after a given time.
type memoryTarget struct {
	mu             sync.Mutex // guards keys
	keys           map[string]int
	delay          func() time.Duration
	fail           error
	activeCalls    atomic.Int64
	maxActiveCalls atomic.Int64
}

func (m *memoryTarget) wait(ctx context.Context) error {
	n := m.activeCalls.Add(1)
	defer m.activeCalls.Add(-1)
	for most := m.maxActiveCalls.Load(); n > most && !m.maxActiveCalls.CompareAndSwap(most, n); most = m.maxActiveCalls.Load() {
	}
	if m.delay == nil {
		return m.fail
	}
	select {
	case <-time.After(m.delay()):
		return m.fail
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (m *memoryTarget) Put(ctx context.Context, key string, _ []byte) error {
	if err := m.wait(ctx); err != nil {
		return err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.keys == nil {
		m.keys = map[string]int{}
	}
	m.keys[key]++
	return nil
}

func (m *memoryTarget) Transact(ctx context.Context, keys []string, writes int, value []byte) error {
	return m.PutAll(ctx, keys[:writes], value)
}

func (m *memoryTarget) PutAll(ctx context.Context, keys []string, value []byte) error {
	for _, key := range keys {
		if err := m.Put(ctx, key, value); err != nil {
			return err
		}
	}
	return nil
}

func (m *memoryTarget) Get(ctx context.Context, key string) (bool, error) {
	if err := m.wait(ctx); err != nil {
		return false, err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.keys[key] > 0, nil
}

func (m *memoryTarget) GetStale(ctx context.Context, key string) (bool, error) {
	return m.Get(ctx, key)
}

func constantDelay(d time.Duration) func() time.Duration { return func() time.Duration { return d } }

func TestTotalIsExact(t *testing.T) {
	m := &memoryTarget{}
	res, err := Run(t.Context(), m, Config{Operation: Put, Clients: 7, Total: 1000, Keys: 1000, Distribution: EachKeyOnce})
	if err != nil {
		t.Fatal(err)
	}
	if res.Ops != 1000 || res.Errors != 0 || len(m.keys) != 1000 {
		t.Fatalf("ops %d, errors %d, keys %d: want 1000, 0, 1000", res.Ops, res.Errors, len(m.keys))
	}
}

func TestClosedLoopMeasuresServiceTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := &memoryTarget{delay: constantDelay(10 * time.Millisecond)}
		var last Progress
		res, err := Run(t.Context(), m, Config{
			Operation: Put,
			Clients:   4,
			Duration:  10 * time.Second,
			Progress:  func(p Progress) { last = p },
		})
		if err != nil {
			t.Fatal(err)
		}

		if res.Ops != 4000 || res.OpsPerSecond != 400 || m.maxActiveCalls.Load() != 4 {
			t.Errorf("ops %d, %g/s, at once %d: want 4000, 400/s, 4", res.Ops, res.OpsPerSecond, m.maxActiveCalls.Load())
		}
		if p50 := res.Latency.P50; p50 < 9990 || p50 > 10010 {
			t.Errorf("p50 %g us: want 10000", p50)
		}
		if last.Fraction < 0.9 || last.Done == 0 {
			t.Errorf("last progress %+v", last)
		}
	})
}

// TestLatency: the operations take 1 ms to 1 s, so each percentile is known.
func TestLatency(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var elapsed time.Duration
		m := &memoryTarget{delay: func() time.Duration { elapsed += time.Millisecond; return elapsed }}
		res, err := Run(t.Context(), m, Config{Operation: Put, Clients: 1, Total: 1000})
		if err != nil {
			t.Fatal(err)
		}
		l := res.Latency
		got := []float64{l.P50, l.P90, l.P99, l.P999, l.Max, l.Mean}
		for i, want := range []float64{500_000, 900_000, 990_000, 999_000, 1_000_000, 500_500} {
			if math.Abs(got[i]-want) > want/1000 { // the precision of the histogram
				t.Errorf("latency %+v: figure %d is %g us, want %g", l, i, got[i], want)
			}
		}
	})
}

// TestOpenLoopCountsFromIntendedStart: if the target pauses for a second, the latencies of all operations that should have
// begun in that time include the pause.
func TestOpenLoopCountsFromIntendedStart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var n int
		m := &memoryTarget{delay: func() time.Duration {
			n++
			if n == 100 {
				return time.Second
			}
			return time.Millisecond
		}}
		res, err := Run(t.Context(), m, Config{Operation: Get, Clients: 1, Rate: 100, Total: 300})
		if err != nil {
			t.Fatal(err)
		}

		// About 100 operations waited, half of them more than half a second.
		if res.Latency.P90 < 500_000 || res.Latency.P50 > 2000 {
			t.Errorf("latency %+v: the standstill is hidden", res.Latency)
		}
		if res.OpsPerSecond < 95 || res.OpsPerSecond > 105 {
			t.Errorf("rate %g: want 100", res.OpsPerSecond)
		}
		if res.Misses != res.Ops {
			t.Errorf("misses %d of %d: want all", res.Misses, res.Ops)
		}
	})
}

func TestErrorsAndTimeouts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := &memoryTarget{fail: errors.New("broken")}
		res, err := Run(t.Context(), m, Config{Operation: Put, Clients: 2, Total: 10})
		if err != nil || res.Ops != 0 || res.Errors != 10 || fmt.Sprint(res.ErrorSamples) != "[broken]" {
			t.Errorf("%+v, %v: want 10 errors of one kind", res, err)
		}
		m = &memoryTarget{delay: constantDelay(time.Hour)}
		res, err = Run(t.Context(), m, Config{Operation: Put, Clients: 2, Total: 4, Timeout: time.Second})
		if err != nil || res.Errors != 4 || res.Seconds > 5 {
			t.Errorf("%+v, %v: want 4 errors within seconds", res, err)
		}
	})
}

func TestEndOfContextKeepsResult(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		m := &memoryTarget{delay: constantDelay(10 * time.Millisecond)}
		res, err := Run(ctx, m, Config{Operation: Mixed, Clients: 3, Duration: time.Hour})
		if err != nil || res.Ops < 290 || res.Ops > 300 || res.Errors != 0 {
			t.Errorf("%+v, %v: want the operations of the first second and no error", res, err)
		}
	})
}

func TestMixedShares(t *testing.T) {
	m := &memoryTarget{}
	res, err := Run(t.Context(), m, Config{Operation: Mixed, ReadPercent: 90, Clients: 2, Total: 20_000, Keys: 1 << 20, KeySize: 20})
	if err != nil {
		t.Fatal(err)
	}
	if puts := len(m.keys); puts < 1800 || puts > 2200 {
		t.Errorf("%d of %d operations were puts: want about a tenth", puts, res.Ops)
	}
}

func TestValidate(t *testing.T) {
	for _, cfg := range []Config{
		{},
		{Operation: "push"},
		{Operation: Put, Clients: -1},
		{Operation: Put, Keys: MaxKeys + 1},
		{Operation: Put, KeySize: 5},
		{Operation: Put, KeySize: MaxKeySize + 1, Keys: 1},
		{Operation: Put, KeySize: 6, Prefix: "key/", Keys: 1000},
		{Operation: Put, KeySize: 1 << 20, Keys: 1 << 20},
		{Operation: Put, ValueSize: -2},
		{Operation: Put, Distribution: "normal"},
		{Operation: Put, Rate: -1},
		{Operation: Put, Total: -1},
		{Operation: Mixed, ReadPercent: 101},
	} {
		if err := cfg.Validate(); err == nil {
			t.Errorf("%+v passed", cfg)
		}
	}

	if err := (Config{Operation: Put, ValueSize: NoValue, KeySize: 7, Prefix: "key/", Keys: 1000}).Validate(); err != nil {
		t.Error(err)
	}
}

func TestKeysAreDistinctAndOfSize(t *testing.T) {
	keys := newKeySet("k/", 6, 1000)
	seen := map[string]bool{}
	for i := range 1000 {
		k := keys.key(i)
		if len(k) != 6 || seen[k] {
			t.Fatalf("key %d is %q", i, k)
		}
		seen[k] = true
	}
}

func TestEachIsAPermutation(t *testing.T) {
	for _, n := range []int{1, 2, 3, 10, 997, 1024, 100_000} {
		c := newChooser(EachKeyOnce, n)
		seen := make([]bool, n)
		for i := range n {
			k := c.choose(int64(i), nil)
			if seen[k] {
				t.Fatalf("n %d: key %d twice", n, k)
			}
			seen[k] = true
		}
	}
}

func TestZipfShape(t *testing.T) {
	const n, draws = 10_000, 1_000_000
	for _, small := range []int{1, 2, 3} {
		z := newZipfRanks(small)
		for _, u := range []float64{0, 0.3, 0.6, 0.999999} {
			if r := z.rank(u); r >= uint64(small) {
				t.Errorf("rank %d of %d keys", r, small)
			}
		}
	}

	z := newZipfRanks(n)
	rng := rand.New(rand.NewPCG(1, 2))
	counts := make([]int, n)
	for range draws {
		counts[z.rank(rng.Float64())]++
	}

	// The hottest key has 1/zeta of the draws; a hundredth of the keys has
	// about half of them.
	want := draws / z.zeta
	if got := float64(counts[0]); got < 0.95*want || got > 1.05*want {
		t.Errorf("hottest key drawn %g times: want %g", got, want)
	}
	var top int
	for _, c := range counts[:n/100] {
		top += c
	}
	if share := float64(top) / draws; share < 0.5 || share > 0.6 {
		t.Errorf("hottest hundredth has %.2f of the draws", share)
	}
}

// BenchmarkGenerator measures the overhead of the generator, which should be below two microseconds per operation.
func BenchmarkGenerator(b *testing.B) {
	for _, dist := range []string{Uniform, Zipf, EachKeyOnce} {
		b.Run(dist, func(b *testing.B) {
			res, err := Run(b.Context(), nopTarget{}, Config{Operation: Put, Clients: 256, Total: int64(b.N), Distribution: dist})
			if err != nil || res.Ops != int64(b.N) {
				b.Fatal(res, err)
			}
		})
	}
}

type nopTarget struct{}

func (nopTarget) Put(context.Context, string, []byte) error { return nil }

func (nopTarget) Transact(context.Context, []string, int, []byte) error { return nil }

func (nopTarget) PutAll(context.Context, []string, []byte) error { return nil }

func (nopTarget) Get(context.Context, string) (bool, error)      { return true, nil }
func (nopTarget) GetStale(context.Context, string) (bool, error) { return true, nil }

// TestTxnKeys: the keys of a transaction are different, and on the requested number of shards.
func TestTxnKeys(t *testing.T) {
	shardOf := func(key string) uint32 { return uint32(key[len(key)-1]-'0') % 5 }
	for _, c := range []struct{ keys, shards int }{{1, 0}, {3, 0}, {3, 1}, {4, 2}, {4, 4}, {5, 5}} {
		cfg := Config{Operation: Txn, Keys: 100, TxnKeys: c.keys, TxnShards: c.shards, ShardOf: shardOf, Distribution: Zipf}.withDefaults()
		w := &worker{benchRun: &benchRun{cfg: cfg, keys: newKeySet("k", 16, 100), chooser: newChooser(Zipf, 100)}, rng: rand.New(rand.NewPCG(1, 1))}
		for n := range int64(100) {
			keys, err := w.txnKeys(n)
			if err != nil {
				t.Fatal(err)
			}
			different, shards := map[string]bool{}, map[uint32]bool{}
			for _, key := range keys {
				different[key], shards[shardOf(key)] = true, true
			}
			if len(different) != c.keys || (c.shards > 0 && len(shards) != c.shards) {
				t.Fatalf("%v for %d keys of %d shards", keys, c.keys, c.shards)
			}
		}
	}

	cfg := Config{Operation: Txn, Keys: 100, TxnKeys: 6, TxnShards: 6, ShardOf: shardOf}.withDefaults()
	w := &worker{benchRun: &benchRun{cfg: cfg, keys: newKeySet("k", 16, 100), chooser: newChooser(Uniform, 100)}, rng: rand.New(rand.NewPCG(1, 1))}
	if _, err := w.txnKeys(1); err == nil {
		t.Error("keys of more shards than there are")
	}
}

// TestSingleKey: only transactions need more than one key.
func TestSingleKey(t *testing.T) {
	for _, cfg := range []Config{{Operation: Get}, {Operation: Put}, {Operation: Lock}, {Operation: Txn}, {Operation: PutAll}} {
		cfg.Keys = 1
		wantErr := cfg.Operation == Txn || cfg.Operation == PutAll
		if err := cfg.Validate(); (err != nil) != wantErr {
			t.Errorf("%s: got %v, want an error: %t", cfg.Operation, err, wantErr)
		}
	}
}
