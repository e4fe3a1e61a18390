package sim

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
)

// withCluster runs f with a cluster of three nodes whose leaderships have moved to the preferred nodes.
func withCluster(t *testing.T, f func(t *testing.T, c *Cluster, cl *client.Client)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Shards: 3, Latency: time.Millisecond})
		defer c.Close()
		c.WaitReady(20*time.Second, c.Names()...)
		time.Sleep(10 * time.Second)
		f(t, c, c.Connect("client", client.Config{}))
	})
}

// TestWatchDelay checks that a watch of all shards is less than 20 ms slower than a watch of one shard, even if the
// other shards are idle and clocks differ.
func TestWatchDelay(t *testing.T) {
	const maxDelay = 20 * time.Millisecond
	withCluster(t, func(t *testing.T, c *Cluster, _ *client.Client) {
		for _, off := range []time.Duration{0, -10 * time.Second, 10 * time.Second} {
			c.JumpClock("n1", off)
			ctx, cancel := context.WithCancel(t.Context())
			var mu sync.Mutex // guards received
			var watchers sync.WaitGroup
			received := [2]map[uint64]time.Time{{}, {}} // by revision: when each watch returned it
			for i, opt := range []client.WatchOption{client.Key("a"), client.Prefix("")} {
				cl := c.Connect(fmt.Sprint("watcher", i, off), client.Config{})
				watchers.Go(func() {
					for u, err := range cl.Watch(ctx, opt) {
						mu.Lock()
						for _, e := range u.Events {
							received[i][e.KV.ModRevision] = time.Now()
						}
						mu.Unlock()
						if err != nil && ctx.Err() == nil {
							t.Error(err)
						}
					}
				})
			}
			time.Sleep(time.Second)

			cl := c.Connect(fmt.Sprint("writer", off), client.Config{})
			var revisions []uint64
			for n := range 100 {
				revisions = append(revisions, put(t, cl, "a", "1"))
				time.Sleep(time.Duration(n*n%300) * time.Millisecond)
			}
			time.Sleep(time.Second)
			cancel()
			watchers.Wait()

			worst := time.Duration(0)
			for _, rev := range revisions {
				singleShard, allShards := received[0][rev], received[1][rev]
				if singleShard.IsZero() || allShards.IsZero() {
					t.Fatalf("the watch of one shard returned %d at %v, and that of all shards at %v", rev, singleShard, allShards)
				}
				worst = max(worst, allShards.Sub(singleShard))
			}
			t.Logf("with a clock that is %v off, a watch of three shards is up to %v later than that of one", off, worst)
			if worst > maxDelay {
				t.Errorf("delayed by %v, want %v at most", worst, maxDelay)
			}
			c.JumpClock("n1", -off)
		}
	})
}

// TestProgressWithSkewedClocks checks that the updates of an idle watch are recent although clocks differ, so that each
// shard has another present revision.
func TestProgressWithSkewedClocks(t *testing.T) {
	const maxAge = 50 * time.Millisecond
	withCluster(t, func(t *testing.T, c *Cluster, cl *client.Client) {
		for _, name := range c.Names() {
			c.JumpClock(name, 100*time.Millisecond)
			ctx, cancel := context.WithTimeout(t.Context(), 5500*time.Millisecond)
			updates := 0
			for u, err := range cl.Watch(ctx, client.Progress(time.Second)) {
				if err != nil {
					break
				}
				updates++
				if age := time.Since(u.AsOf); age > maxAge {
					t.Errorf("with the clock of %s ahead, update %d is %v old, want at most %v", name, updates, age, maxAge)
				}
			}
			cancel()

			if updates != 5 {
				t.Errorf("with the clock of %s ahead, there were %d updates in 5.5 s, want 5", name, updates)
			}
			c.JumpClock(name, -100*time.Millisecond)
		}
	})
}

// TestWatchInitial checks a watch that begins with all existing keys, while clients write. The keys and the later
// events together must give the final state, without duplicates.
func TestWatchInitial(t *testing.T) {
	withCluster(t, func(t *testing.T, c *Cluster, cl *client.Client) {
		ctx := t.Context()
		for i := range 2500 {
			put(t, cl, fmt.Sprintf("i/%04d", i), "0")
		}

		writing, stop := context.WithCancel(ctx)
		defer stop()
		var writer sync.WaitGroup
		writer.Go(func() {
			for n := 0; writing.Err() == nil; n++ {
				key := fmt.Sprintf("i/%04d", n*7919%3000)
				if n%3 == 0 {
					_, _ = cl.Delete(writing, key)
				} else {
					_, _ = cl.Put(writing, key, fmt.Append(nil, n))
				}
			}
		})
		time.Sleep(50 * time.Millisecond)

		var got map[string]client.KeyValue
		var began, last uint64
		last = 1 << 62
		for u, err := range cl.Watch(ctx, client.Prefix("i/"), client.Initial(), client.Progress(time.Second)) {
			if err != nil {
				t.Fatal(err)
			}
			if got == nil {
				got = map[string]client.KeyValue{}
			}
			for i, e := range u.Events {
				if (u.Initial && (e.Deleted || (i > 0 && e.KV.Key <= u.Events[i-1].KV.Key) || began != 0)) ||
					(!u.Initial && (e.KV.ModRevision <= began || began == 0)) {
					t.Fatalf("unexpected event %+v; initial: %v, the watch began at %d", e, u.Initial, began)
				}
				got[e.KV.Key] = e.KV
				if e.Deleted {
					delete(got, e.KV.Key)
				}
			}

			if u.Initial && began == 0 {
				began = u.Revision
				if began != 0 {
					time.AfterFunc(500*time.Millisecond, stop)
				}
			}
			if writing.Err() != nil && last == 1<<62 {
				writer.Wait()
				last = put(t, cl, "i/end", "")
			}
			if u.Revision >= last {
				break
			}
		}

		want := map[string]client.KeyValue{}
		for kv, err := range cl.Range(ctx, client.Prefix("i/")) {
			if err != nil {
				t.Fatal(err)
			}
			want[kv.Key] = kv
		}
		if !maps.EqualFunc(got, want, func(a, b client.KeyValue) bool {
			return a.ModRevision == b.ModRevision && string(a.Value) == string(b.Value)
		}) {
			t.Errorf("the %d keys of the watch differ from the %d keys of a range", len(got), len(want))
		}
	})
}

// TestSlowWatch checks that a watch ends if its consumer is slower than the writers. The error must have a revision
// from which the watch can resume. While a watch returns past changes, it must not end, however slow its consumer is.
func TestSlowWatch(t *testing.T) {
	const buffer = 20_000
	withCluster(t, func(t *testing.T, c *Cluster, cl *client.Client) {
		ctx := t.Context()
		began := put(t, cl, "s/begin", "")
		var revisions []uint64
		write := func() {
			for i := range 500 {
				revisions = append(revisions, put(t, cl, fmt.Sprintf("s/%d", i%50), "value"))
			}
		}

		var received []uint64
		after := began
		watch := func(onUpdate func(n int)) (err error) {
			for u, err := range cl.Watch(ctx, client.Prefix("s/"), client.Buffer(buffer), client.FromRevision(after+1)) {
				if err != nil {
					return err
				}
				for _, e := range u.Events {
					received = append(received, e.KV.ModRevision)
				}
				after = u.Revision
				onUpdate(len(received))
				if len(received) == len(revisions) {
					return nil
				}
			}
			return nil
		}

		revisions = append(revisions, put(t, cl, "s/first", ""))
		err := watch(func(n int) {
			if n == 1 {
				write() // the consumer does not read meanwhile
			}
		})
		var slow *client.SlowWatchError
		if !errors.Is(err, client.ErrSlowWatch) || !errors.As(err, &slow) || slow.Revision < after || len(received) >= len(revisions) {
			t.Fatalf("after %d of %d: %v", len(received), len(revisions), err)
		}

		after = slow.Revision
		if err := watch(func(int) { time.Sleep(time.Second) }); err != nil {
			t.Fatalf("after %d of %d: %v", len(received), len(revisions), err)
		}
		if !slices.Equal(received, revisions) {
			t.Errorf("the %d events differ from the %d writes", len(received), len(revisions))
		}
	})
}

// TestWatchOfManyShards checks that a watch continues as soon as all shards have leaders again. It must not search
// for the leaders one after the other.
func TestWatchOfManyShards(t *testing.T) {
	const shards, maxDelay = 24, 500 * time.Millisecond
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Shards: shards, Latency: time.Millisecond})
		defer c.Close()
		c.WaitReady(time.Minute, c.Names()...)

		ctx, cancel := context.WithCancel(t.Context())
		received := make(chan string, 4*shards)
		var watcher sync.WaitGroup
		cl, w := c.Connect("watcher", client.Config{}), c.Connect("writer", client.Config{})
		watcher.Go(func() {
			for u, err := range cl.Watch(ctx) {
				for _, e := range u.Events {
					received <- e.KV.Key
				}
				if err != nil && ctx.Err() == nil {
					t.Error(err)
				}
			}
		})
		time.Sleep(5 * time.Second)
		put(t, w, "first", "")
		<-received

		names := c.Names()
		c.Crash(names[0])
		c.Crash(names[1])
		time.Sleep(10 * time.Second)
		c.StartNode(names[1])
		for i := range 3 * shards {
			put(t, w, fmt.Sprint(i), "")
		}

		acknowledged := time.Now()
		for range 3 * shards {
			<-received
		}
		if late := time.Since(acknowledged); late > maxDelay {
			t.Errorf("the last event came %v after all writes were acknowledged, want at most %v", late, maxDelay)
		}
		cancel()
		watcher.Wait()
	})
}

// TestWatchLargePrevs deletes a range whose old values are larger than any message may be. The watch must leave out
// old values, because a message above 16 MiB would break the stream, and again after each retry.
func TestWatchLargePrevs(t *testing.T) {
	const keys = 40
	withCluster(t, func(t *testing.T, c *Cluster, cl *client.Client) {
		ctx := t.Context()
		value := strings.Repeat("v", 1<<20)
		began := put(t, cl, "{p}", "")
		for i := range keys {
			put(t, cl, fmt.Sprintf("{p}/%d", i), value)
		}
		if _, err := cl.DeleteRange(ctx, "{p}/", "{p}0"); err != nil {
			t.Fatal(err)
		}

		deleted, withPrev := 0, 0
		for u, err := range cl.Watch(ctx, client.Prefix("{p}/"), client.DeletesOnly(), client.WithPrev(), client.FromRevision(began+1)) {
			if err != nil {
				t.Fatalf("after %d: %v", deleted, err)
			}
			for _, e := range u.Events {
				deleted++
				if e.Prev != nil {
					withPrev++
				}
			}
			if deleted == keys {
				break
			}
		}
		if withPrev != 4 {
			t.Errorf("%d of %d events have their old value, want 4", withPrev, keys)
		}
	})
}

// TestWatchCompacted checks that a watch from a compacted revision fails with the oldest revision that is left, and
// that a watch from there works.
func TestWatchCompacted(t *testing.T) {
	withCluster(t, func(t *testing.T, c *Cluster, cl *client.Client) {
		ctx := t.Context()
		first := put(t, cl, "c/1", "1")
		second := put(t, cl, "c/1", "2")
		oldest, err := cl.Admin().Compact(ctx, client.Compaction{Before: second})
		if err != nil {
			t.Fatal(err)
		}

		watch := func(from uint64) (client.Update, error) {
			for u, err := range cl.Watch(ctx, client.Prefix("c/"), client.FromRevision(from)) {
				return u, err
			}
			return client.Update{}, errors.New("the watch ended without an error")
		}

		var compacted *client.CompactedError
		if _, err := watch(first); !errors.As(err, &compacted) || compacted.Oldest != oldest {
			t.Errorf("from before: %v; want the oldest to be %d", err, oldest)
		}
		u, err := watch(oldest)
		if err != nil || len(u.Events) != 1 || u.Events[0].KV.ModRevision != second || u.Revision < second {
			t.Errorf("from the oldest: %+v, %v", u, err)
		}
		if _, err := watch(second + 1<<50); !errors.Is(err, client.ErrRevisionAhead) {
			t.Errorf("from the future: %v", err)
		}
	})
}

// TestWatchEnds checks that a watch ends with its context and with its client, and that invalid options are rejected.
func TestWatchEnds(t *testing.T) {
	withCluster(t, func(t *testing.T, c *Cluster, cl *client.Client) {
		first := func(ctx context.Context, cl *client.Client, opts ...client.WatchOption) error {
			for _, err := range cl.Watch(ctx, opts...) {
				return err
			}
			return nil
		}

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if err := first(ctx, cl, client.Key("none")); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("at the deadline: %v", err)
		}

		other := c.Connect("other", client.Config{})
		time.AfterFunc(time.Second, func() { _ = other.Close() })
		if err := first(t.Context(), other, client.Prefix("")); !errors.Is(err, client.ErrClosed) {
			t.Errorf("watch while the client is closed: %v", err)
		}
		if err := first(t.Context(), other, client.Prefix("")); !errors.Is(err, client.ErrClosed) {
			t.Errorf("watch of a closed client: %v", err)
		}
		if err := first(t.Context(), other, client.Initial()); !errors.Is(err, client.ErrClosed) {
			t.Errorf("watch of a closed client, with existing keys: %v", err)
		}
		ctx, cancel = context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		if _, err := other.NewCache(ctx, ""); !errors.Is(err, client.ErrClosed) {
			t.Errorf("cache of a closed client: %v", err)
		}

		for _, opts := range [][]client.WatchOption{
			{client.Key("")},
			{client.Key("a"), client.Prefix("a")},
			{client.From("b"), client.To("a")},
			{client.PutsOnly(), client.DeletesOnly()},
			{client.Initial(), client.FromRevision(1)},
			{client.Progress(-1)},
		} {
			if err := first(t.Context(), cl, opts...); !errors.Is(err, client.ErrInvalid) {
				t.Errorf("%d invalid options: %v", len(opts), err)
			}
		}
	})
}

// TestManyWatches checks 10,000 watches of different keys and 1,000 watches of the same key, from several clients on
// one node.
func TestManyWatches(t *testing.T) {
	keys, same := unlessShort(10_000, 500), unlessShort(1_000, 100)
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 1, Shards: 3, Latency: time.Millisecond})
		defer c.Close()
		c.WaitReady(20*time.Second, c.Names()...)
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		clients := make([]*client.Client, 4)
		for i := range clients {
			clients[i] = c.Connect(fmt.Sprint("client", i), client.Config{})
		}

		var ready, done sync.WaitGroup
		watch := func(i int, key string) {
			ready.Add(1)
			done.Go(func() {
				first := true
				for u, err := range clients[i%len(clients)].Watch(ctx, client.Key(key), client.Progress(time.Second)) {
					if err != nil {
						t.Error(err)
						return
					}
					if len(u.Events) > 0 {
						if got := string(u.Events[0].KV.Value); len(u.Events) != 1 || got != key {
							t.Errorf("the watch of %s returned %d events, the first with %s", key, len(u.Events), got)
						}
						return
					}
					if first {
						ready.Done()
						first = false
					}
				}
			})
		}

		for i := range keys {
			watch(i, fmt.Sprintf("m/%d", i))
		}
		for i := range same {
			watch(i, "m/same")
		}
		ready.Wait()

		put(t, clients[0], "m/same", "m/same")
		for i := range keys {
			key := fmt.Sprintf("m/%d", i)
			put(t, clients[0], key, key)
		}
		done.Wait()
	})
}
