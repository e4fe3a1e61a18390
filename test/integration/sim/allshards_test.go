package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
)

// withShards runs a test on a settled cluster whose links all have the same latency.
func withShards(t *testing.T, shards int, latency time.Duration, test func(t *testing.T, c *Cluster)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Shards: shards, Latency: latency})
		defer c.Close()
		c.WaitReady(time.Minute, c.Names()...)
		time.Sleep(5 * time.Second) // leaderships move to the preferred nodes
		test(t, c)
	})
}

// listKeys returns the keys with a prefix, as Range returns them.
func listKeys(ctx context.Context, cl *client.Client, prefix string, opts ...client.RangeOption) (keys []string, err error) {
	for kv, err := range cl.Range(ctx, append(opts, client.Prefix(prefix))...) {
		if err != nil {
			return nil, err
		}
		keys = append(keys, kv.Key)
	}
	return keys, nil
}

// TestRangeLatencyIgnoresShardCount: an untagged range of 10 keys takes at most 1.5 times as long over many idle shards as
// over 6.
func TestRangeLatencyIgnoresShardCount(t *testing.T) {
	medianLatency := func(shards int) (median time.Duration) {
		withShards(t, shards, 250*time.Microsecond, func(t *testing.T, c *Cluster) {
			cl := c.Connect("app", client.Config{})
			for i := range 10 {
				put(t, cl, fmt.Sprint("services/", i), "x")
			}

			var latencies []time.Duration
			for range 11 {
				time.Sleep(50 * time.Millisecond)
				began := time.Now()
				keys, err := listKeys(t.Context(), cl, "services/")
				if err != nil {
					t.Fatal(err)
				}
				if len(keys) != 10 {
					t.Fatalf("the range returned %d keys, want 10", len(keys))
				}
				latencies = append(latencies, time.Since(began))
			}
			slices.Sort(latencies)
			median = latencies[len(latencies)/2]
		})
		return median
	}

	shards := unlessShort(256, 32)
	few, many := medianLatency(6), medianLatency(shards)
	t.Logf("p50 over 6 shards: %v; over %d shards: %v", few, shards, many)
	if many > few*3/2 {
		t.Errorf("the range takes %v over %d shards, want at most 1.5 times the %v over 6", many, shards, few)
	}
}

// TestReadLatchIgnoresShardCount: a range over a busy prefix delays writers for a few round trips, and not for one per shard.
func TestReadLatchIgnoresShardCount(t *testing.T) {
	const roundTrip = 2 * time.Millisecond
	shards := unlessShort(96, 24)
	withShards(t, shards, roundTrip/2, func(t *testing.T, c *Cluster) {
		ctx, stop := context.WithCancel(t.Context())
		var writers sync.WaitGroup
		writer, reader := c.Connect("writer", client.Config{}), c.Connect("reader", client.Config{})
		longest := make([]time.Duration, 8)
		for i := range longest {
			key := fmt.Sprint("hot/", i)
			put(t, writer, key, "")
			writers.Go(func() {
				for ctx.Err() == nil {
					began := time.Now()
					if _, err := writer.Put(t.Context(), key, nil); err != nil {
						t.Error(err)
						return
					}
					longest[i] = max(longest[i], time.Since(began))
				}
			})
		}

		for range 5 {
			time.Sleep(20 * roundTrip) // longer than the pause after a time slice
			if _, err := listKeys(ctx, reader, "hot/"); err != nil {
				t.Error(err)
			}
		}
		stop()
		writers.Wait()

		got := slices.Max(longest)
		t.Logf("slowest put over %d shards: %v", shards, got)
		if got <= 3*roundTrip {
			t.Errorf("the slowest put took %v, want a sign that the ranges have latched the keys", got)
		}
		if got > 16*roundTrip {
			t.Errorf("the slowest put took %v, want at most %v", got, 16*roundTrip)
		}
	})
}

// TestLatchesOfManyShardsDoNotDeadlock: ranges, cross-shard transactions and puts compete for the same keys. A deadlock
// would last until its latches expire, again and again, so each kind of request has to keep finishing quickly.
func TestLatchesOfManyShardsDoNotDeadlock(t *testing.T) {
	withShards(t, 6, 2*time.Millisecond, func(t *testing.T, c *Cluster) {
		const keys = 12
		end := time.Now().Add(unlessShort(10*time.Second, 2*time.Second))
		var clients sync.WaitGroup
		defer clients.Wait()
		repeat := func(kind string, request func(cl *client.Client, n int) error) {
			for i := range 3 {
				cl := c.Connect(fmt.Sprint(kind, i), client.Config{})
				clients.Go(func() {
					for n := 5 * i; time.Now().Before(end); n++ {
						checkInTime(t.Context(), t, kind, 1500*time.Millisecond, func() error { return request(cl, n) })
					}
				})
			}
		}

		key := func(n int) string { return fmt.Sprint("hot/", n%keys) }
		repeat("put", func(cl *client.Client, n int) error { _, err := cl.Put(t.Context(), key(n), nil); return err })
		repeat("range", func(cl *client.Client, _ int) error { _, err := listKeys(t.Context(), cl, "hot/"); return err })
		repeat("txn", func(cl *client.Client, n int) error {
			_, err := cl.Transact(t.Context(), func(tx *client.Tx) error {
				for i := range 4 {
					if _, err := tx.Get(key(n + i)); err != nil && !errors.Is(err, client.ErrNotFound) {
						return err
					}
					if err := tx.Put(key(n+i), nil); err != nil {
						return err
					}
				}
				return nil
			})
			return err
		})
	})
}
