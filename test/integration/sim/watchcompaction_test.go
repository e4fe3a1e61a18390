package sim

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/test/harness/check"
)

// TestIdleWatchOutlivesCompaction restarts a node with a watch whose key was not written for long, after the history
// of other keys was compacted. The watch has missed nothing, so it must continue.
func TestIdleWatchOutlivesCompaction(t *testing.T) {
	short := shard.DefaultRetention
	short.History = 4 * time.Second
	for name, c := range map[string]struct {
		retention shard.Retention
		compact   bool
	}{
		"by hand":            {compact: true},
		"by a short history": {retention: short},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cluster := Start(t, Config{Nodes: 1, Shards: 1, Latency: time.Millisecond, Retention: c.retention})
				defer cluster.Close()
				cluster.WaitReady(20*time.Second, "n1")
				ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
				defer cancel()
				cl := cluster.Connect("client", client.Config{})
				put(t, cl, "idle", "0")

				received := make(chan error, 1)
				go func() {
					for u, err := range cl.Watch(ctx, client.Key("idle")) {
						if err == nil && string(u.Events[0].KV.Value) != "1" {
							err = fmt.Errorf("the event has the value %q", u.Events[0].KV.Value)
						}
						received <- err
						return
					}
				}()
				time.Sleep(time.Second)

				for i := range 100 {
					put(t, cl, "busy", fmt.Sprint(i))
					time.Sleep(100 * time.Millisecond)
				}
				if c.compact {
					if _, err := cl.Admin().Compact(ctx, client.Compaction{}); err != nil {
						t.Fatal(err)
					}
				}

				cluster.Crash("n1")
				cluster.StartNode("n1")
				put(t, cl, "idle", "1")
				if err := <-received; err != nil {
					t.Errorf("the watch of a key that no client wrote: %v", err)
				}
			})
		})
	}
}

// TestQuietWatchOutlivesMove moves slots while there is a watch whose shard was not written for long. Meanwhile,
// another shard has compacted its history. The watch has missed nothing, so it must continue.
func TestQuietWatchOutlivesMove(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 1, Shards: 1, Latency: time.Millisecond})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		cl := c.Connect("app", client.Config{})

		addShard := func(want ...uint32) {
			t.Helper()
			if _, _, err := cl.Admin().Reshard(timeoutContext(t, recoverTimeout), client.ShardChange{Add: 1}, false); err != nil {
				t.Fatal(err)
			}
			if err := check.AwaitShards(timeoutContext(t, moveTimeout), cl, want...); err != nil {
				t.Fatal(err)
			}
		}
		addShard(1, 2) // the first change writes to all shards, and later ones only where slots move
		m, err := cl.Admin().ClusterMap(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		quiet, busy := check.KeyPerShard(m, "quiet/")[2], check.KeyPerShard(m, "busy/")[1]

		received := make(chan string)
		watcher := c.Connect("watcher", client.Config{})
		go func() {
			defer close(received)
			for u, err := range watcher.Watch(t.Context(), client.Prefix("quiet/")) {
				if err != nil {
					if !errors.Is(err, client.ErrClosed) {
						t.Error(err)
					}
					return
				}
				for _, e := range u.Events {
					received <- string(e.KV.Value)
				}
			}
		}()

		write := func(value string) {
			t.Helper()
			put(t, cl, quiet, value)
			if got := <-received; got != value {
				t.Fatalf("the watch returned %q, want %q", got, value)
			}
		}

		time.Sleep(time.Second)
		write("before")
		for range 180 { // 15 minutes
			put(t, cl, busy, "")
			time.Sleep(5 * time.Second)
		}
		addShard(1, 2, 3)
		write("after")
	})
}

// TestIdleWatchMovesToCompactedShard: a watch follows its key from an idle shard to one whose history begins after the idle
// shard's last write. The watch has missed nothing, so it must continue.
//
// The last report goes as far as the source's dispatcher has read. Syncs take time here, or the whole move could pass before
// that goroutine runs.
func TestIdleWatchMovesToCompactedShard(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1, SyncDelay: time.Millisecond}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		// A new shard holds its history, so the compaction affects only shard 1.
		_, _, err := cl.Admin().Reshard(timeoutContext(t, recoverTimeout), client.ShardChange{Add: 1}, false)
		noError(t, err)
		noError(t, check.AwaitShards(timeoutContext(t, moveTimeout), cl, 1, 2))
		time.Sleep(11 * time.Minute) // until the source's hold has expired
		m, err := cl.Admin().ClusterMap(t.Context())
		noError(t, err)

		keys, received := check.KeyPerShard(m, "k/"), make(chan error, 1)
		watcher, ctx := c.Connect("watcher", client.Config{}), timeoutContext(t, moveTimeout)
		go func() {
			for _, err := range watcher.Watch(ctx, client.Key(keys[2])) {
				received <- err
				return
			}
		}()

		time.Sleep(time.Second)
		put(t, cl, check.KeyPerShard(m, "other/")[2], "")
		put(t, cl, keys[1], "")
		_, err = cl.Admin().Compact(t.Context(), client.Compaction{})
		noError(t, err)
		removeShardAndWait(t, cl, 2, 1)

		put(t, cl, keys[2], "")
		if err := <-received; err != nil {
			t.Errorf("got %v, want the event", err)
		}
	})
}
