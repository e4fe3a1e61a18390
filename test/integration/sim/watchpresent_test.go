package sim

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// TestWatchFromPresent begins watches while clients write. A watch must return no event that was acknowledged before
// the call. The keys before its first event, together with all updates, must give the keys at the revision of its last
// update, so not even the first transaction is torn.
func TestWatchFromPresent(t *testing.T) {
	const keys = 30
	seed := seeded.Seed(t)
	withCluster(t, func(t *testing.T, c *Cluster, cl *client.Client) {
		ctx := t.Context()
		writing, stop := context.WithCancel(ctx)
		var writers sync.WaitGroup
		var mu sync.Mutex // guards acknowledged
		acknowledged := map[uint64]time.Time{}
		for i := range 8 {
			w, rng := c.Connect(fmt.Sprint("writer", i), client.Config{}), rand.New(rand.NewPCG(seed, uint64(i)))
			writers.Go(func() {
				for writing.Err() == nil {
					var ops []client.Op
					for range 1 + i%4 {
						ops = append(ops, client.OpPut(fmt.Sprintf("p/%d", rng.IntN(keys)), nil))
					}
					if done, err := w.Txn(writing, client.Txn{Then: ops}); err == nil {
						mu.Lock()
						acknowledged[done.Revision] = time.Now()
						mu.Unlock()
					}
					time.Sleep(time.Duration(rng.IntN(5)) * time.Millisecond)
				}
			})
		}

		keysAt := func(revision uint64) map[string]uint64 {
			modRevisions := map[string]uint64{}
			for kv, err := range cl.Range(ctx, client.Prefix("p/"), client.AtRevision(revision)) {
				if err != nil {
					t.Fatal(err)
				}
				modRevisions[kv.Key] = kv.ModRevision
			}
			return modRevisions
		}

		// One shard is far away, so its part of the watch begins later.
		watcher := c.Connect("watcher", client.Config{})
		c.Net.SetLatency("watcher", "n1", 10*time.Millisecond)
		// With a slow link, a transaction is acknowledged some time before the other shards have executed it.
		c.Net.SetLatency("n2", "n3", 5*time.Millisecond)
		c.Net.SetLatency("n3", "n2", 5*time.Millisecond)

		for range unlessShort(60, 15) {
			time.Sleep(time.Duration(seed%7+1) * time.Millisecond)
			called := time.Now()
			var state map[string]uint64
			var first, last uint64
			for u, err := range watcher.Watch(ctx, client.Prefix("p/"), client.Progress(50*time.Millisecond)) {
				if err != nil {
					t.Fatal(err)
				}
				if state == nil {
					first = u.Revision
					if len(u.Events) > 0 {
						first = u.Events[0].KV.ModRevision - 1
					}
					state = keysAt(first)
				}
				for _, e := range u.Events {
					mu.Lock()
					before, known := acknowledged[e.KV.ModRevision]
					mu.Unlock()
					if known && before.Before(called) {
						t.Errorf("the watch returned %s at %d, which was acknowledged %v before the call", e.KV.Key, e.KV.ModRevision, called.Sub(before))
					}
					state[e.KV.Key] = e.KV.ModRevision
				}

				if want := keysAt(u.Revision); last == 0 && !maps.Equal(state, want) {
					t.Errorf("the first update gives %v, want %v", state, want)
				}
				last = u.Revision
				if time.Since(called) > 100*time.Millisecond {
					break
				}
			}

			if want := keysAt(last); !maps.Equal(state, want) {
				t.Errorf("the keys at %d with the later updates give %v, but there are %v at %d", first, state, want, last)
			}
		}
		stop()
		writers.Wait()
	})
}
