package sim

import (
	"context"
	"fmt"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/test/harness/check"
)

// TestShardsComeAndGo adds two shards to a cluster of two, and removes one of the first. Meanwhile, clients increment
// counters, read and watch. No call may fail, no increment may be lost or executed twice, and watches must return
// each change once.
func TestShardsComeAndGo(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Shards: 2, Latency: time.Millisecond, PrintLogs: testing.Verbose()})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		cl := c.Connect("app", client.Config{})
		checkWatch := watchCounts(t, cl)

		ctx, stop := context.WithCancel(t.Context())
		var clients sync.WaitGroup
		var calls atomic.Int64
		const writers, keys = 8, 40
		var counts [writers][keys]int
		for i := range writers {
			clients.Go(func() {
				for n := 0; ctx.Err() == nil; n++ {
					key := fmt.Sprintf("count/%d/%d", i, n%keys)
					if got, err := cl.Increment(timeoutContext(t, recoverTimeout), key, 1); err != nil || got != int64(counts[i][n%keys]+1) {
						t.Errorf("count %s to %d: %d, %v", key, counts[i][n%keys]+1, got, err)
						return
					}
					counts[i][n%keys]++
					calls.Add(1)
				}
			})
		}
		clients.Go(func() {
			for ctx.Err() == nil {
				if n, err := cl.Count(timeoutContext(t, recoverTimeout), client.Prefix("count/")); err != nil || n.Count > writers*keys {
					t.Errorf("count the keys: %d, %v", n.Count, err)
					return
				}
				calls.Add(1)
			}
		})

		time.Sleep(5 * time.Second)
		change := func(step string, change client.ShardChange, want ...uint32) {
			began, before := time.Now(), calls.Load()
			if _, _, err := cl.Admin().Reshard(timeoutContext(t, recoverTimeout), change, false); err != nil {
				t.Fatal(err)
			}
			if err := check.AwaitShards(timeoutContext(t, moveTimeout), cl, want...); err != nil {
				t.Fatalf("%s: %v", step, err)
			}
			t.Logf("%s: %v, with %d calls meanwhile", step, time.Since(began), calls.Load()-before)
		}
		change("two shards are added", client.ShardChange{Add: 2}, 1, 2, 3, 4)
		change("one of the first is removed", client.ShardChange{Remove: []uint32{1}}, 2, 3, 4)
		stop()
		clients.Wait()

		for i := range writers {
			for k := range keys {
				key := fmt.Sprintf("count/%d/%d", i, k)
				if kv, err := cl.Get(timeoutContext(t, recoverTimeout), key); err != nil || string(kv.Value) != strconv.Itoa(counts[i][k]) {
					t.Errorf("%s is %s, %v, want %d", key, kv.Value, err, counts[i][k])
				}
			}
		}
		checkWatch(counts[:]...)
		if err := check.Replicas(timeoutContext(t, recoverTimeout), cl); err != nil {
			t.Error(err)
		}
	})
}

// watchCounts watches all counters, and checks that each change comes once and in order. The returned function waits
// a while, and then checks that the watch has returned the final counts.
func watchCounts(t *testing.T, cl *client.Client) func(counts ...[40]int) {
	t.Helper()
	ctx, stop := context.WithCancel(t.Context())
	start, err := cl.Count(ctx, client.Prefix("count/"))
	noError(t, err)

	var mu sync.Mutex
	seen := map[string]int{}
	var watcher sync.WaitGroup
	watcher.Go(func() {
		for update, err := range cl.Watch(ctx, client.Prefix("count/"), client.FromRevision(start.Revision+1)) {
			if err != nil {
				if ctx.Err() == nil {
					t.Errorf("watch: %v", err)
				}
				return
			}
			mu.Lock()
			for _, event := range update.Events {
				n, _ := strconv.Atoi(string(event.KV.Value))
				if n != seen[event.KV.Key]+1 {
					t.Errorf("%s: the watch returned %d after %d", event.KV.Key, n, seen[event.KV.Key])
				}
				seen[event.KV.Key] = n
			}
			mu.Unlock()
		}
	})

	return func(counts ...[40]int) {
		time.Sleep(10 * time.Second)
		mu.Lock()
		for i := range counts {
			for k, n := range counts[i] {
				if key := fmt.Sprintf("count/%d/%d", i, k); seen[key] != n {
					t.Errorf("%s: the watch returned %d last, but the counter is %d", key, seen[key], n)
				}
			}
		}
		mu.Unlock()
		stop()
		watcher.Wait()
	}
}

// TestAddShardAfterIdleTime checks that a new shard gets its share of the keys even if no client has written for longer
// than the history is kept.
func TestAddShardAfterIdleTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		retention := shard.DefaultRetention
		retention.History = 20 * time.Second
		c := Start(t, Config{Shards: 2, Latency: time.Millisecond, Retention: retention})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		cl := c.Connect("app", client.Config{})
		const keys = 100
		for i := range keys {
			if _, err := cl.Put(timeoutContext(t, recoverTimeout), strconv.Itoa(i), make([]byte, 10_000)); err != nil {
				t.Fatal(err)
			}
		}

		time.Sleep(time.Minute)
		if _, _, err := cl.Admin().Reshard(timeoutContext(t, recoverTimeout), client.ShardChange{Add: 1}, false); err != nil {
			t.Fatal(err)
		}
		if err := check.AwaitShards(timeoutContext(t, moveTimeout), cl, 1, 2, 3); err != nil {
			t.Fatal(err)
		}

		if n, err := cl.Count(timeoutContext(t, recoverTimeout)); err != nil || n.Count != keys {
			t.Errorf("%d keys, %v", n.Count, err)
		}
	})
}
