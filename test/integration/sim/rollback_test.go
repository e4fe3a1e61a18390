package sim

import (
	"errors"
	"fmt"
	"os"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// rollbackTest has a cluster, and an application with one client.
type rollbackTest struct {
	*testing.T
	cluster  *Cluster
	app      *client.Client
	replaced atomic.Int64 // calls of OnReplaced
}

func withRollbackTest(t *testing.T, test func(*rollbackTest)) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Latency: time.Millisecond})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		rt := &rollbackTest{T: t, cluster: c, app: c.Connect("app", client.Config{})}
		rt.app.Internal().OnReplaced(func() { rt.replaced.Add(1) })
		test(rt)
	})
}

func (t *rollbackTest) check(_ any, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func (t *rollbackTest) put(key, value string) {
	t.Helper()
	t.check(t.app.Put(timeoutContext(t.T, recoverTimeout), key, []byte(value)))
}

// restartAll stops all nodes, calls change with each data directory, and starts them again.
func (t *rollbackTest) restartAll(change func(dir string) error) {
	c := t.cluster
	for _, name := range c.Names() {
		c.Crash(name)
	}
	for _, name := range c.Names() {
		t.check(nil, change(c.dataDir(name)))
		c.StartNode(name)
	}
	c.WaitReady(recoverTimeout, c.Names()...)
}

func (t *rollbackTest) takeSnapshot() {
	t.restartAll(func(dir string) error { return os.CopyFS(dir+".snapshot", os.DirFS(dir)) })
}

func (t *rollbackTest) rollBack() {
	t.restartAll(func(dir string) error { return errors.Join(os.RemoveAll(dir), os.Rename(dir+".snapshot", dir)) })
}

func (t *rollbackTest) newCache() *client.Cache {
	cache, err := t.app.NewCache(timeoutContext(t.T, recoverTimeout), "config/")
	t.check(nil, err)
	t.Cleanup(cache.Close)
	return cache
}

func (t *rollbackTest) wantCached(cache *client.Cache, key, want string) {
	t.Helper()
	t.check(nil, cache.Sync(timeoutContext(t.T, recoverTimeout)))
	if kv, _ := cache.Get(key); string(kv.Value) != want {
		t.Errorf("the cache has %s = %q, want %q", key, kv.Value, want)
	}
}

// changeShards changes the shards, and waits until their slots have moved.
func (t *rollbackTest) changeShards(change client.ShardChange, want int) {
	ctx := timeoutContext(t.T, 10*recoverTimeout)
	_, _, err := t.app.Admin().Reshard(ctx, change, false)
	t.check(nil, err)
	for {
		time.Sleep(200 * time.Millisecond)
		m, err := t.app.Admin().ClusterMap(ctx)
		t.check(nil, err)
		if len(m.Shards) == want && m.Shards[want-1].Slots > 0 {
			return
		}
	}
}

// TestRollbackEndsWatches: after all nodes are restored from a snapshot, watches and sessions end and caches load again,
// even if the restored cluster has been written to before the client reconnects.
func TestRollbackEndsWatches(t *testing.T) {
	withRollbackTest(t, func(t *rollbackTest) {
		t.put("config/limit", "old")
		t.takeSnapshot()
		cache := t.newCache()
		session, err := concurrency.NewSession(t.app)
		t.check(nil, err)
		defer session.Close(t.Context())
		ended := make(chan error, 1)
		go func() {
			for _, err := range t.app.Watch(t.Context(), client.Key("config/limit")) {
				if err != nil {
					ended <- err
				}
			}
		}()
		t.put("config/limit", "regretted")
		t.wantCached(cache, "config/limit", "regretted")

		t.cluster.Net.Partition([]string{"app"}, t.cluster.Names())
		t.rollBack()
		other := t.cluster.Connect("other", client.Config{})
		for i := range 20 {
			t.check(other.Put(timeoutContext(t.T, recoverTimeout), fmt.Sprint("other/", i), nil))
		}
		t.cluster.Net.Heal()

		select {
		case err = <-ended:
		case <-time.After(recoverTimeout):
		}
		if !errors.Is(err, client.ErrClusterReplaced) || !errors.Is(err, client.ErrCompacted) {
			t.Errorf("the watch ended with %v, want ErrClusterReplaced and ErrCompacted", err)
		}
		if err := session.Err(); !errors.Is(err, client.ErrClusterReplaced) {
			t.Errorf("the session ended with %v, want ErrClusterReplaced", err)
		}

		t.wantCached(cache, "config/limit", "old")
		t.put("config/limit", "new")
		t.wantCached(cache, "config/limit", "new")
		if got := t.replaced.Load(); got != 1 {
			t.Errorf("OnReplaced was called %d times, want 1", got)
		}
	})
}

// TestRollbackOfUnseenDelete: a cache that has received no event notices a rollback of a delete from before it loaded.
func TestRollbackOfUnseenDelete(t *testing.T) {
	withRollbackTest(t, func(t *rollbackTest) {
		t.put("config/limit", "old")
		t.takeSnapshot()
		t.check(t.app.Delete(timeoutContext(t.T, recoverTimeout), "config/limit"))
		cache := t.newCache()
		time.Sleep(time.Second)
		t.rollBack()
		time.Sleep(5 * time.Second)
		t.wantCached(cache, "config/limit", "old")
	})
}

// TestRollbackOfMap: a client without watches, whose map has a shard that the restored cluster lacks, works again.
func TestRollbackOfMap(t *testing.T) {
	withRollbackTest(t, func(t *rollbackTest) {
		t.takeSnapshot()
		t.changeShards(client.ShardChange{Add: 1}, 3)
		t.rollBack()
		if _, err := t.app.Count(timeoutContext(t.T, recoverTimeout)); !errors.Is(err, client.ErrClusterReplaced) {
			t.Errorf("the first count: got %v, want ErrClusterReplaced", err)
		}
		for i := range 20 {
			t.put(fmt.Sprint("key/", i), "")
		}
		t.check(t.app.Count(timeoutContext(t.T, recoverTimeout)))
	})
}

// TestNoFalseRollback: failovers, lagging nodes, restarts, slot moves and compaction do not look like a rollback.
func TestNoFalseRollback(t *testing.T) {
	withRollbackTest(t, func(t *rollbackTest) {
		c, cache := t.cluster, t.newCache()
		restart := func(string) error { return nil }
		steps := []func(){
			func() { c.Net.Partition([]string{"n1"}, c.NamesExcept("n1")) },
			func() { c.Net.Heal(); c.Crash("n2") },
			func() { c.StartNode("n2"); t.restartAll(restart) },
			func() { t.changeShards(client.ShardChange{Add: 1}, 3); t.restartAll(restart) },
			func() {
				t.check(t.app.Admin().Compact(timeoutContext(t.T, recoverTimeout), client.Compaction{}))
				t.restartAll(restart)
			},
		}

		for i, step := range steps {
			value := fmt.Sprint(i)
			for k := range 8 {
				t.put(fmt.Sprint("config/", k), value)
			}
			t.wantCached(cache, "config/7", value)
			step()
			time.Sleep(3 * time.Second)
		}

		t.put("config/0", "last")
		t.wantCached(cache, "config/0", "last")
		if got := t.replaced.Load(); got != 0 {
			t.Errorf("OnReplaced was called %d times, want 0", got)
		}
	})
}
