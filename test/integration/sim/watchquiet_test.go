package sim

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/check"
)

// TestWatchersShareProgress: with several watchers, an event needs no request to the other nodes, but still waits for their
// earlier events.
func TestWatchersShareProgress(t *testing.T) {
	withSettledCluster(t, Config{Shards: 3}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		keys, events := check.KeyPerShard(m, "k/"), make(chan string, 16)
		ctx, cancel := context.WithCancel(t.Context())
		var watchers sync.WaitGroup
		defer watchers.Wait()
		defer cancel()
		for i := range 4 {
			watcher := c.Connect(fmt.Sprint("watcher", i), client.Config{})
			watchers.Go(func() {
				for u := range watcher.Watch(ctx, client.Prefix("k/")) {
					for _, e := range u.Events {
						if i == 0 {
							events <- e.KV.Key
						}
					}
				}
			})
		}

		wantEvent := func(want string, within time.Duration) {
			t.Helper()
			select {
			case got := <-events:
				if got != want {
					t.Errorf("got event %q, want %q", got, want)
				}
			case <-time.After(within):
				t.Errorf("no event for %q within %v", want, within)
			}
		}

		time.Sleep(time.Second)
		put(t, cl, keys[1], "")
		wantEvent(keys[1], time.Second)

		time.Sleep(100 * time.Millisecond)
		c.Net.SetLatency(c.leaderOfShard(2), "watcher0", 200*time.Millisecond)
		put(t, cl, keys[1], "")
		wantEvent(keys[1], 50*time.Millisecond)

		time.Sleep(100 * time.Millisecond)
		put(t, cl, keys[2], "")
		put(t, cl, keys[1], "")
		wantEvent(keys[2], time.Second)
		wantEvent(keys[1], time.Second)
	})
}
