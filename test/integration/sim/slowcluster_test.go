package sim

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// TestSlowCluster makes calls of all kinds while all disks are slow, and from a client that is far away. All must
// succeed within the default timeout, although many take longer than the client waits for an unreachable node.
func TestSlowCluster(t *testing.T) {
	for name, slow := range map[string]func(c *Cluster, clients ...string){
		"slow disks": func(c *Cluster, _ ...string) {
			for _, name := range c.Names() {
				c.Disk(name).SetSyncDelay(1100 * time.Millisecond)
			}
		},
		"far client": func(c *Cluster, clients ...string) {
			for _, name := range c.Names() {
				for _, host := range clients {
					c.Net.SetLatency(host, name, 400*time.Millisecond)
					c.Net.SetLatency(name, host, 400*time.Millisecond)
					c.Net.ResetConns(host, name) // the client must connect again
				}
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := Start(t, Config{Shards: 2, Latency: 100 * time.Microsecond})
				defer c.Close()
				c.WaitReady(recoverTimeout, c.Names()...)
				app, unary := c.Connect("app", client.Config{}), c.Connect("unary", client.Config{Unary: true})
				session, err := concurrency.NewSession(app)
				if err != nil {
					t.Fatal(err)
				}
				defer session.Close(context.Background())
				lease, err := app.Grant(t.Context(), time.Minute)
				if err != nil {
					t.Fatal(err)
				}
				if _, err := app.Put(t.Context(), "known", nil); err != nil {
					t.Fatal(err)
				}
				time.Sleep(time.Second) // let all replicas apply the write

				slow(c, "app", "unary")
				for range 2 { // the first time, clients may have to connect
					var running sync.WaitGroup
					for name, call := range allCalls(app, unary, session, lease) {
						running.Go(func() {
							ctx, cancel := context.WithTimeout(t.Context(), client.DefaultTimeout)
							defer cancel()
							if err := call(ctx); err != nil {
								t.Errorf("%s: %v", name, err)
							}
						})
					}
					running.Wait()
				}

				for _, name := range c.Names() {
					c.Disk(name).SetSyncDelay(0)
				}
			})
		})
	}
}

// allCalls returns a call of each kind. None of them reads keys that others write.
func allCalls(app, unary *client.Client, session *concurrency.Session, lease uint64) map[string]func(context.Context) error {
	return map[string]func(context.Context) error{
		"put":       func(ctx context.Context) error { _, err := app.Put(ctx, "put", nil); return err },
		"unary put": func(ctx context.Context) error { _, err := unary.Put(ctx, "unary", nil); return err },
		"put with lease": func(ctx context.Context) error {
			_, err := app.Put(ctx, "leased", nil, client.WithLease(lease))
			return err
		},
		"get":          func(ctx context.Context) error { _, err := app.Get(ctx, "known"); return err },
		"stale get":    func(ctx context.Context) error { _, err := app.Get(ctx, "known", client.Stale()); return err },
		"get many":     func(ctx context.Context) error { _, err := app.GetMany(ctx, []string{"known", "k1", "k2"}); return err },
		"delete":       func(ctx context.Context) error { _, err := app.Delete(ctx, "deleted"); return err },
		"delete range": func(ctx context.Context) error { _, err := app.DeletePrefix(ctx, "gone/"); return err },
		"count":        func(ctx context.Context) error { _, err := app.Count(ctx, client.Prefix("k")); return err },
		"range": func(ctx context.Context) error {
			for _, err := range app.Range(ctx, client.Prefix("k")) {
				if err != nil {
					return err
				}
			}
			return nil
		},
		"watch": func(ctx context.Context) error {
			for _, err := range app.Watch(ctx, client.Prefix("k"), client.Initial()) {
				return err
			}
			return nil
		},
		"txn on one shard": func(ctx context.Context) error {
			_, err := app.Txn(ctx, client.Txn{Then: []client.Op{client.OpPut("{t}1", nil), client.OpPut("{t}2", nil)}})
			return err
		},
		"txn on two shards": func(ctx context.Context) error {
			var ops []client.Op
			for i := range 8 {
				ops = append(ops, client.OpPut(fmt.Sprint("txn", i), nil))
			}
			_, err := app.Txn(ctx, client.Txn{Then: ops})
			return err
		},
		"increment":  func(ctx context.Context) error { _, err := app.Increment(ctx, "counter", 1); return err },
		"grant":      func(ctx context.Context) error { _, err := app.Grant(ctx, time.Minute); return err },
		"keep alive": func(ctx context.Context) error { _, err := app.KeepAlive(ctx, lease); return err },
		"lock": func(ctx context.Context) error {
			l, err := session.Mutex("lock").Lock(ctx)
			if err != nil {
				return err
			}
			return l.Unlock(ctx)
		},
		"members": func(ctx context.Context) error { _, err := app.Admin().Members(ctx); return err },
	}
}
