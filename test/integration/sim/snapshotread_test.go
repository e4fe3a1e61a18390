package sim

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestMultiShardReadsAreConsistent lets several clients write one after the other, each its own key. A read of all
// keys that returns a write must also return all writes before it. The keys are on several shards, and clocks jump.
func TestMultiShardReadsAreConsistent(t *testing.T) {
	const writes = 150 // clocks jump in every 20th
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Shards: 3, Latency: time.Millisecond})
		defer c.Close()
		c.WaitReady(20*time.Second, c.Names()...)
		time.Sleep(10 * time.Second) // leaderships move to the preferred nodes

		keys := []string{"chain/0", "chain/1", "chain/2", "chain/3", "chain/4"} // spread over three shards
		ctx, cancel := context.WithCancel(t.Context())
		var readers sync.WaitGroup
		defer func() { cancel(); readers.Wait() }()
		for i := range 2 {
			reader := c.Connect(fmt.Sprintf("reader%d", i), client.Config{Unary: i == 1})
			readers.Go(func() {
				for ; ctx.Err() == nil; time.Sleep(3 * time.Millisecond) {
					rounds, err := readChain(ctx, reader, keys, i == 0)
					if err != nil && ctx.Err() == nil {
						t.Error(err)
						return
					}
					for j := 1; j < len(keys) && err == nil; j++ {
						if rounds[j-1] < rounds[j] {
							t.Errorf("%v: the read has round %d of %s, but not that of %s, which was written before", rounds, rounds[j], keys[j], keys[j-1])
						}
					}
				}
			})
		}

		writers := make([]*client.Client, len(keys))
		for i := range writers {
			writers[i] = c.Connect(fmt.Sprintf("writer%d", i), client.Config{})
		}
		names := c.Names()
		for n := 1; n <= writes && !t.Failed(); n++ {
			if n%20 == 0 { // now another node's clock is ahead
				c.JumpClock(names[n/20%3], 1500*time.Millisecond)
				c.JumpClock(names[(n/20+2)%3], -1500*time.Millisecond)
				time.Sleep(1500 * time.Millisecond)
			}
			for i, key := range keys {
				if _, err := writers[i].Put(ctx, key, []byte(strconv.Itoa(n))); err != nil {
					t.Fatal(err)
				}
			}
			time.Sleep(time.Duration(n%50) * time.Millisecond)
		}
	})
}

// readChain reads the keys with GetMany or as a range, and returns their values as numbers.
func readChain(ctx context.Context, cl *client.Client, keys []string, many bool) ([]int, error) {
	values := make(map[string]string)
	if many {
		res, err := cl.GetMany(ctx, keys)
		if err != nil {
			return nil, err
		}
		for key, kv := range res.KVs {
			values[key] = string(kv.Value)
		}
	} else {
		for kv, err := range cl.Range(ctx, client.Prefix("chain/")) {
			if err != nil {
				return nil, err
			}
			values[kv.Key] = string(kv.Value)
		}
	}

	rounds := make([]int, len(keys))
	for i, key := range keys {
		if values[key] != "" {
			var err error
			rounds[i], err = strconv.Atoi(values[key])
			if err != nil {
				return nil, err
			}
		}
	}
	return rounds, nil
}

// TestReadsAmongWrites checks that constant writes do not delay reads of the same keys, and that constant reads do
// not delay writes.
func TestReadsAmongWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Shards: 3, Latency: time.Millisecond})
		defer c.Close()
		c.WaitReady(20*time.Second, c.Names()...)
		time.Sleep(10 * time.Second) // leaderships move to the preferred nodes
		const maxTime = 200 * time.Millisecond
		defer keepWriting(t, c, maxTime)()
		var reads sync.WaitGroup
		for i := range 3 {
			cl := c.Connect(fmt.Sprintf("reader%d", i), client.Config{})
			reads.Go(func() { readHotKeys(t, cl, 30, maxTime) })
		}
		reads.Wait()
	})
}

// TestSlowReadsAmongWrites: a read of several shards ends although its keys are written all the time, and the network is so
// slow that the read outlasts the first delay of writes.
func TestSlowReadsAmongWrites(t *testing.T) {
	for _, latency := range []time.Duration{10 * time.Millisecond, 40 * time.Millisecond} {
		t.Run(latency.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := Start(t, Config{Shards: 3, Latency: latency})
				defer c.Close()
				c.WaitReady(20*time.Second, c.Names()...)
				time.Sleep(10 * time.Second) // leaderships move to the preferred nodes
				maxTime := 60 * latency
				defer keepWriting(t, c, maxTime)()
				readHotKeys(t, c.Connect("reader", client.Config{}), 3, maxTime)
			})
		})
	}
}

// TestWritesAlongsideTooSlowRead: a read that outlasts even the longest delay of writes leaves writers half of the time.
func TestWritesAlongsideTooSlowRead(t *testing.T) {
	withDistantReader(t, 400*time.Millisecond, func(t *testing.T, writer, reader *client.Client) {
		const readTime = 30 * time.Second
		ctx, cancel := context.WithTimeout(t.Context(), readTime)
		defer cancel()
		var writers sync.WaitGroup
		defer writers.Wait()
		for i := range 8 {
			writers.Go(func() {
				var waited time.Duration
				for ; ctx.Err() == nil; time.Sleep(200 * time.Millisecond) {
					began := time.Now()
					if _, err := writer.Put(t.Context(), fmt.Sprint("hot/", i), nil); err != nil {
						t.Error(err)
					}
					waited += time.Since(began)
				}
				if waited < time.Second || waited > readTime/2 {
					t.Errorf("writer %d has waited for %v of %v, want between 1s and half of it", i, waited, readTime)
				}
			})
		}

		if _, err := reader.Count(ctx, client.Prefix("hot/")); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("the count returned %v, want a deadline error", err)
		}
	})
}

// TestWritersAlongsideDistantReader: a distant application that lists a prefix in a loop leaves writers half of their puts,
// however many such loops it runs, and none of its reads fails.
func TestWritersAlongsideDistantReader(t *testing.T) {
	for _, latency := range unlessShort([]time.Duration{20 * time.Millisecond, 75 * time.Millisecond}, []time.Duration{75 * time.Millisecond}) {
		for _, loops := range unlessShort([]int{1, 8}, []int{8}) {
			t.Run(fmt.Sprint("trip=", 2*latency, "/loops=", loops), func(t *testing.T) {
				withDistantReader(t, latency, func(t *testing.T, writer, reader *client.Client) {
					testWritersAlongsideReads(t, writer, loops, 3*latency, func(ctx context.Context) error {
						_, err := reader.RangePage(ctx, client.Prefix("hot/"), client.Limit(1))
						return err
					})
				})
			})
		}
	}
}

// TestWritersAlongsideDistantTransact: transactions that only read leave writers half of their puts, too.
func TestWritersAlongsideDistantTransact(t *testing.T) {
	const latency = 50 * time.Millisecond
	withDistantReader(t, latency, func(t *testing.T, writer, reader *client.Client) {
		testWritersAlongsideReads(t, writer, 8, 3*latency, func(ctx context.Context) error {
			_, err := reader.Transact(ctx, func(tx *client.Tx) error {
				for _, err := range tx.Range(client.Prefix("hot/")) {
					if err != nil {
						return err
					}
				}
				return nil
			})
			return err
		})
	})
}

// testWritersAlongsideReads compares the throughput of writers to "hot/" with and without loops of reads, which start one stagger
// after the other.
func testWritersAlongsideReads(t *testing.T, writer *client.Client, loops int, stagger time.Duration, read func(context.Context) error) {
	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	defer func() { cancel(); wg.Wait() }()
	var puts, reads atomic.Int64
	repeat := func(kind string, count *atomic.Int64, pause time.Duration, call func() error) {
		for ; ctx.Err() == nil; time.Sleep(pause) {
			if err := call(); err != nil && ctx.Err() == nil {
				t.Errorf("%s: %v", kind, err)
			}
			count.Add(1)
		}
	}

	for i := range 8 {
		wg.Go(func() {
			repeat("put", &puts, 20*time.Millisecond, func() error { _, err := writer.Put(ctx, fmt.Sprint("hot/", i), nil); return err })
		})
	}
	time.Sleep(time.Second)
	before := puts.Load()

	for i := range loops {
		wg.Go(func() {
			time.Sleep(time.Duration(i) * stagger)
			repeat("read", &reads, 0, func() error { return read(ctx) })
		})
	}
	time.Sleep(3 * time.Second)
	puts.Store(0)
	reads.Store(0)
	const seconds = 10
	time.Sleep(seconds * time.Second)

	after := puts.Load() / seconds
	t.Logf("%d puts/s alone, %d alongside %d reads in %d s", before, after, reads.Load(), seconds)
	if after < before/2 {
		t.Errorf("writers make %d puts/s, want at least half of %d", after, before)
	}
	if got := reads.Load(); got < int64(loops) {
		t.Errorf("%d reads finished, want at least %d", got, loops)
	}
}

// TestTimedOutReadReleasesLatches: at whichever step a read of several shards runs out of time, it delays no writes afterwards.
func TestTimedOutReadReleasesLatches(t *testing.T) {
	const latency = 100 * time.Millisecond // a round trip is longer than the client waits for a release
	withDistantReader(t, latency, func(t *testing.T, writer, reader *client.Client) {
		for readTime := latency / 2; readTime < 20*latency; readTime += latency {
			ctx, cancel := context.WithTimeout(t.Context(), readTime)
			var writers sync.WaitGroup
			for i := range 8 {
				writers.Go(func() {
					for ; ctx.Err() == nil; time.Sleep(latency) {
						checkInTime(t.Context(), t, "a write", 12*latency, func() error { // a whole attempt takes 10
							_, err := writer.Put(t.Context(), fmt.Sprint("hot/", i), nil)
							return err
						})
					}
				})
			}

			if _, err := reader.Count(ctx, client.Prefix("hot/")); err != nil && !errors.Is(err, context.DeadlineExceeded) {
				t.Error(err)
			}
			cancel()
			writers.Wait()
		}
	})
}

// withDistantReader runs a test on a cluster of three shards. Only the messages from and to the reader have the latency.
func withDistantReader(t *testing.T, latency time.Duration, test func(t *testing.T, writer, reader *client.Client)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Shards: 3, Latency: time.Millisecond})
		defer c.Close()
		c.WaitReady(20*time.Second, c.Names()...)
		time.Sleep(10 * time.Second) // leaderships move to the preferred nodes
		writer, reader := c.Connect("writer", client.Config{}), c.Connect("reader", client.Config{})
		if _, err := reader.Count(t.Context()); err != nil { // connects to the leaders
			t.Fatal(err)
		}
		for _, name := range c.Names() {
			c.Net.SetLatency("reader", name, latency)
			c.Net.SetLatency(name, "reader", latency)
		}
		test(t, writer, reader)
	})
}

// TestLatchCoversQueuedWrites: while a latch is held, no key is written above the revision that Hold has returned. That includes
// writes which were waiting for the log when the latch began.
func TestLatchCoversQueuedWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const latency = 10 * time.Millisecond
		c := Start(t, Config{Shards: 1, Latency: latency})
		defer c.Close()
		c.WaitReady(20*time.Second, c.Names()...)
		time.Sleep(10 * time.Second) // the leadership moves to the preferred node
		leader, header := c.KV(c.leaderOfShard(1)), &kvdpb.Header{Shard: 1}
		defer keepWriting(t, c, time.Second)()

		for id := uint64(1); id <= 20; id++ {
			// Each latch meets the writers at another step, but never begins at the instant at which a write arrives, which
			// a latch need not cover. Hence the microsecond, and a sleep that outlasts the pause after the previous time slice.
			time.Sleep(20*latency + time.Duration(id)*time.Millisecond + time.Microsecond)
			latch, err := leader.Hold(t.Context(), &kvdpb.HoldRequest{
				Header:  header,
				Hold:    id,
				Patient: true,
				ForMs:   1000,
				Ranges:  []*kvdpb.KeyRange{{}},
			})
			if err != nil {
				t.Fatal(err)
			}

			time.Sleep(10 * latency) // writes in flight end
			confirm, err := leader.Confirm(t.Context(), &kvdpb.ConfirmRequest{Header: header, Hold: id, Revision: latch.Present})
			if err != nil {
				t.Fatal(err)
			}
			if confirm.Changed {
				t.Errorf("a key was written during latch %d", id)
			}
		}
	})
}

// keepWriting lets clients write keys below "hot/" without a pause, until stop is called. A write may take maxTime.
func keepWriting(t *testing.T, c *Cluster, maxTime time.Duration) (stop func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	var writers sync.WaitGroup
	for i := range 8 {
		cl := c.Connect(fmt.Sprintf("writer%d", i), client.Config{})
		writers.Go(func() {
			for n := 0; ctx.Err() == nil; n++ {
				checkInTime(ctx, t, "a write", maxTime, func() error {
					_, err := cl.Put(ctx, fmt.Sprintf("hot/%d", (8*n+i)%50), []byte{byte(n)})
					return err
				})
			}
		})
	}
	return func() { cancel(); writers.Wait() }
}

// readHotKeys reads keys below "hot/" in three ways in each round. A read may take maxTime.
func readHotKeys(t *testing.T, cl *client.Client, rounds int, maxTime time.Duration) {
	t.Helper()
	ctx := t.Context()
	for range rounds {
		checkInTime(ctx, t, "a range", maxTime, func() error {
			for _, err := range cl.Range(ctx, client.Prefix("hot/")) {
				if err != nil {
					return err
				}
			}
			return nil
		})
		checkInTime(ctx, t, "a count", maxTime, func() error { _, err := cl.Count(ctx, client.Prefix("hot/")); return err })
		checkInTime(ctx, t, "some gets", maxTime, func() error {
			_, err := cl.GetMany(ctx, []string{"hot/1", "hot/2", "hot/3", "hot/4"})
			return err
		})
	}
}

// checkInTime checks that a call succeeds within maxTime. It may fail once ctx has ended.
func checkInTime(ctx context.Context, t *testing.T, label string, maxTime time.Duration, call func() error) {
	t.Helper()
	began := time.Now()
	if err := call(); err != nil && ctx.Err() == nil {
		t.Errorf("%s: %v", label, err)
	}
	if took := time.Since(began); took > maxTime {
		t.Errorf("%s took %v", label, took)
	}
}
