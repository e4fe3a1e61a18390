package sim

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// TestCache uses a cache while random faults occur. If the cache reports a staleness of a second, it must have all
// writes that were acknowledged more than a second ago. After Sync, it must also have all writes of its own client.
func TestCache(t *testing.T) {
	seed := seeded.Seed(t)
	synctest.Test(t, func(t *testing.T) {
		rng := rand.New(rand.NewPCG(seed, 1))
		c := Start(t, Config{Shards: 3, Latency: time.Millisecond})
		defer c.Close()
		c.WaitReady(20*time.Second, c.Names()...)
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		owner := c.Connect("own", client.Config{})
		cache, err := owner.NewCache(ctx, "c/")
		if err != nil {
			t.Fatal(err)
		}
		defer cache.Close()

		const keys = 20
		key := func(i int) string { return fmt.Sprintf("c/%d", i) }
		type write struct {
			revision uint64
			ackedAt  time.Time
		}
		var mu sync.Mutex // guards written
		var written [keys][]write

		var workers sync.WaitGroup
		working, stop := context.WithCancel(ctx)
		for i := range 3 {
			cl, rng := c.Connect(fmt.Sprintf("writer%d", i), client.Config{}), rand.New(rand.NewPCG(seed, uint64(10+i)))
			workers.Go(func() {
				for working.Err() == nil {
					k := rng.IntN(keys)
					if res, err := cl.Put(working, key(k), nil); err == nil {
						mu.Lock()
						written[k] = append(written[k], write{res.Revision, time.Now()})
						mu.Unlock()
					}
					time.Sleep(time.Duration(rng.IntN(100)) * time.Millisecond)
				}
			})
		}

		worst := time.Duration(0)
		workers.Go(func() {
			rng := rand.New(rand.NewPCG(seed, 2))
			for working.Err() == nil {
				k := rng.IntN(keys)
				stale := cache.Staleness()
				old := time.Now().Add(-stale)
				kv, _ := cache.Get(key(k))
				mu.Lock()
				for _, w := range written[k] {
					if w.ackedAt.Before(old) && w.revision > kv.ModRevision {
						t.Errorf("%s has revision %d in the cache, which is at most %v old, but %d was acknowledged %v ago",
							key(k), kv.ModRevision, stale, w.revision, time.Since(w.ackedAt))
					}
				}
				mu.Unlock()
				worst = max(worst, stale)
				time.Sleep(time.Duration(rng.IntN(100)) * time.Millisecond)
			}
		})

		workers.Go(func() {
			for working.Err() == nil {
				res, err := owner.Put(working, "c/own", nil)
				if err == nil {
					err = cache.Sync(working)
				}
				if kv, _ := cache.Get("c/own"); err == nil && kv.ModRevision != res.Revision {
					t.Errorf("after Sync, the cache has revision %[2]d of a key that was written at %[1]d", res.Revision, kv.ModRevision)
				}
				time.Sleep(500 * time.Millisecond)
			}
		})

		for range unlessShort(15, 4) {
			injectRandomFault(c, rng)
		}
		c.WaitReady(time.Minute, c.Names()...)
		time.Sleep(5 * time.Second)
		if stale := cache.Staleness(); stale > 1500*time.Millisecond {
			t.Errorf("the cache may be %v old although there are no faults", stale)
		}

		stop()
		workers.Wait()
		if err := cache.Sync(ctx); err != nil {
			t.Fatal(err)
		}
		n := 0
		for kv, err := range owner.Range(ctx, client.Prefix("c/")) {
			if err != nil {
				t.Fatal(err)
			}
			if got, found := cache.Get(kv.Key); !found || got.ModRevision != kv.ModRevision {
				t.Errorf("%s has revision %d in the cache, and %d in the cluster", kv.Key, got.ModRevision, kv.ModRevision)
			}
			n++
		}

		last := ""
		for kv := range cache.Range("") {
			if kv.Key <= last {
				t.Errorf("%s after %s", kv.Key, last)
			}
			last = kv.Key
			n--
		}
		if n != 0 || cache.Len() != keys+1 {
			t.Errorf("%d keys in the cache, %d more than in the cluster", cache.Len(), -n)
		}
		t.Logf("the highest staleness was %v", worst)

		_ = owner.Close()
		if err := cache.Sync(ctx); !errors.Is(err, client.ErrClosed) {
			cache.Close()
			if !errors.Is(cache.Sync(ctx), client.ErrClosed) {
				t.Errorf("Sync after the client was closed: %v", err)
			}
		}
	})
}

// TestCacheWithBusyShard checks the staleness of a cache while one of its shards is written all the time, over slow
// links.
func TestCacheWithBusyShard(t *testing.T) {
	const maxStaleness = 3 * time.Second
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Shards: 3, Latency: 5 * time.Millisecond})
		defer c.Close()
		c.WaitReady(20*time.Second, c.Names()...)
		ctx, cancel := context.WithCancel(t.Context())
		cache, err := c.Connect("cache", client.Config{}).NewCache(ctx, "c/")
		if err != nil {
			t.Fatal(err)
		}
		defer cache.Close()

		var writers sync.WaitGroup
		for i := range 8 {
			w := c.Connect(fmt.Sprint("writer", i), client.Config{})
			writers.Go(func() {
				for ctx.Err() == nil {
					_, _ = w.Put(ctx, "c/hot", nil)
					time.Sleep(time.Duration(i) * time.Millisecond)
				}
			})
		}

		for range unlessShort(5, 2) {
			time.Sleep(2 * time.Second)
			if old := cache.Staleness(); old > maxStaleness {
				t.Errorf("the cache may be %v old, want at most %v", old, maxStaleness)
			}
		}
		cancel()
		writers.Wait()
	})
}

// TestCacheWithoutReadRight checks that NewCache fails immediately if the user may not read the keys. If the user loses
// the permission later, Sync returns an error, and the cache retries only rarely. It resumes when the permission is
// granted again.
func TestCacheWithoutReadRight(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 1, Shards: 2, Latency: time.Millisecond})
		defer c.Close()
		c.WaitReady(recoverTimeout, "n1")
		admin := c.EnableAccessControl(timeoutContext(t, recoverTimeout))

		read := []client.Permission{{Kind: "read", Prefix: "shop/"}}
		change := func(role client.RoleChange) {
			t.Helper()
			role.Name = "app"
			if _, err := admin.Admin().UpdateRole(timeoutContext(t, recoverTimeout), role); err != nil {
				t.Fatal(err)
			}
		}
		change(client.RoleChange{Grant: read})
		made, err := admin.Admin().UpdateUser(timeoutContext(t, recoverTimeout),
			client.UserChange{Name: "app", Create: true, AddRoles: []string{"app"}, Token: new(client.NewToken)})
		if err != nil {
			t.Fatal(err)
		}

		app := c.Connect("app", client.Config{Token: made.Token})
		began := time.Now()
		if _, err := app.NewCache(t.Context(), "others/"); !errors.Is(err, client.ErrDenied) || time.Since(began) > time.Second {
			t.Errorf("a cache of keys without read access, after %v: %v", time.Since(began), err)
		}
		cache, err := app.NewCache(timeoutContext(t, recoverTimeout), "shop/")
		if err != nil {
			t.Fatal(err)
		}
		defer cache.Close()

		change(client.RoleChange{Revoke: read})
		time.Sleep(time.Minute)
		callers, err := admin.Admin().NoncompliantClients(timeoutContext(t, recoverTimeout))
		if err != nil {
			t.Fatal(err)
		}
		for _, caller := range callers.All {
			if caller.User == "app" && caller.Refused > 60 {
				t.Errorf("%d rejected calls in a minute", caller.Refused)
			}
		}

		put, err := admin.Put(timeoutContext(t, recoverTimeout), "shop/a", []byte("1"))
		if err != nil {
			t.Fatal(err)
		}
		if _, err := app.Admin().WhoAmI(timeoutContext(t, recoverTimeout)); err != nil { // the client learns the newest revision
			t.Fatal(err)
		}
		if err := cache.Sync(timeoutContext(t, recoverTimeout)); !errors.Is(err, client.ErrDenied) {
			t.Errorf("Sync without permission: %v", err)
		}

		change(client.RoleChange{Grant: read})
		time.Sleep(10 * time.Second)
		if kv, found := cache.Get("shop/a"); !found || kv.ModRevision != put.Revision {
			t.Errorf("the right is back, and the cache has %v, %t", kv, found)
		}
	})
}
