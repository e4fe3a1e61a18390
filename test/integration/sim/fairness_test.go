package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
)

// incrementAll adds 1 to each key, in one transaction. After each read, it waits for the time `think`.
func incrementAll(ctx context.Context, cl *client.Client, think time.Duration, keys ...string) error {
	_, err := cl.Transact(ctx, func(tx *client.Tx) error {
		for _, key := range keys {
			kv, err := tx.Get(key)
			if err != nil && !errors.Is(err, client.ErrNotFound) {
				return err
			}
			n, _ := strconv.Atoi(string(kv.Value))
			time.Sleep(think)
			if err := tx.Put(key, strconv.AppendInt(nil, int64(n+1), 10)); err != nil {
				return err
			}
		}
		return nil
	})
	return err
}

// withBusyClients starts a cluster whose clients call the function `work` in a loop. Meanwhile, it runs the function
// `test`, which can start more goroutines in the group. They must return when ctx ends.
func withBusyClients(
	t *testing.T, work func(ctx context.Context, cl *client.Client, i, n int) error,
	test func(ctx context.Context, t *testing.T, c *Cluster, group *sync.WaitGroup),
) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Shards: 3, Latency: time.Millisecond})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		time.Sleep(10 * time.Second) // leaderships move to the preferred nodes

		ctx, cancel := context.WithCancel(t.Context())
		var clients sync.WaitGroup
		defer func() { cancel(); clients.Wait() }()
		for i := range 12 {
			cl := c.Connect(fmt.Sprint("app", i), client.Config{})
			clients.Go(func() {
				for n := 0; ctx.Err() == nil; n++ {
					if err := work(ctx, cl, i, n); err != nil && ctx.Err() == nil {
						t.Error(err)
						return
					}
				}
			})
		}

		test(ctx, t, c, &clients)
	})
}

// slowestCallTime calls the function `do` several times, and returns the longest time that a call took.
func slowestCallTime(t *testing.T, rounds int, do func(ctx context.Context) error) (slowest time.Duration) {
	t.Helper()
	const timeout = 2 * time.Second
	for range rounds {
		began := time.Now()
		if err := do(timeoutContext(t, timeout)); err != nil {
			t.Fatal(err)
		}
		slowest = max(slowest, time.Since(began))
	}
	return slowest
}

// TestLongTxnAmongShort runs long transactions over many keys, while short ones write the same keys all the time. The
// long ones must succeed in time, and must not delay writes of other keys.
func TestLongTxnAmongShort(t *testing.T) {
	keys := make([]string, 8)
	for i := range keys {
		keys[i] = fmt.Sprint("hot", i)
	}
	var short atomic.Int64
	work := func(ctx context.Context, cl *client.Client, i, n int) error {
		n += i
		pair := []string{keys[n%len(keys)], keys[(n+3)%len(keys)]}
		err := incrementAll(ctx, cl, 0, pair[:1+n%2]...)
		if err == nil {
			short.Add(1)
		}
		return err
	}

	withBusyClients(t, work, func(ctx context.Context, t *testing.T, c *Cluster, group *sync.WaitGroup) {
		other := c.Connect("other", client.Config{})
		group.Go(func() {
			for ctx.Err() == nil {
				began := time.Now()
				if _, err := other.Put(ctx, fmt.Sprint("cool", began.UnixNano()%100), nil); err != nil && ctx.Err() == nil {
					t.Error(err)
				}
				if took := time.Since(began); took > 100*time.Millisecond {
					t.Errorf("a put of another key took %v", took)
				}
			}
		})

		rounds := unlessShort(10, 3)
		long := c.Connect("long", client.Config{})
		slowest := slowestCallTime(t, rounds, func(ctx context.Context) error { return incrementAll(ctx, long, 5*time.Millisecond, keys...) })
		t.Logf("the longest took %v, alongside %d short ones", slowest, short.Load())
		if n := short.Load(); n < int64(rounds)*10 {
			t.Errorf("only %d short transactions were done alongside %d long ones", n, rounds)
		}
	})
}

// TestHotKey checks that clients which all increment the same key wait about equally long.
func TestHotKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Shards: 2, Latency: time.Millisecond})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		time.Sleep(10 * time.Second) // leaderships move to the preferred nodes

		const clients, each = 64, 10
		began := time.Now()
		var mu sync.Mutex // guards slowest
		var slowest time.Duration
		var wg sync.WaitGroup
		for i := range clients {
			cl := c.Connect(fmt.Sprint("app", i), client.Config{})
			wg.Go(func() {
				for range each {
					start := time.Now()
					if err := incrementAll(timeoutContext(t, time.Minute), cl, 0, "hot"); err != nil {
						t.Error(err)
						return
					}
					mu.Lock()
					slowest = max(slowest, time.Since(start))
					mu.Unlock()
				}
			})
		}
		wg.Wait()
		took := time.Since(began)

		kv, err := c.Connect("reader", client.Config{}).Get(timeoutContext(t, recoverTimeout), "hot")
		if err != nil || string(kv.Value) != strconv.Itoa(clients*each) {
			t.Errorf("%q, %v", kv.Value, err)
		}
		mean := took / each
		t.Logf("%d increments in %v; the slowest took %v, the mean %v", clients*each, took, slowest, mean)
		if slowest > 4*mean {
			t.Errorf("one took %v, the mean is %v", slowest, mean)
		}
	})
}

// TestTxnAmongInteractive checks that a transaction which is sent as one request succeeds in time, while others hold
// the same keys between their reads and their commit.
func TestTxnAmongInteractive(t *testing.T) {
	keys := []string{"hot0", "hot1", "hot2", "hot3"}
	work := func(ctx context.Context, cl *client.Client, _, _ int) error { return incrementAll(ctx, cl, 0, keys...) }
	withBusyClients(t, work, func(_ context.Context, t *testing.T, c *Cluster, _ *sync.WaitGroup) {
		cl := c.Connect("txn", client.Config{})
		slowest := slowestCallTime(t, 10, func(ctx context.Context) error {
			var puts []client.Op
			for _, key := range slices.Backward(keys) {
				puts = append(puts, client.OpPut(key, nil))
			}
			_, err := cl.Txn(ctx, client.Txn{Then: puts})
			return err
		})
		t.Logf("the longest took %v", slowest)
	})
}
