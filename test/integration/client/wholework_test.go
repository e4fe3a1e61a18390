package client_test

import (
	"context"
	"errors"
	"iter"
	"runtime"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/integration/sim"
)

func runWithOneClient(t *testing.T, test func(t *testing.T, c *sim.Cluster, cl *client.Client)) {
	t.Helper()
	runInCluster(t, sim.Config{Nodes: 1, Shards: 2}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()
		test(t, c, cl)
	})
}

// TestTransactWithPendingRead: a transaction commits nothing if its function returns while a read is in flight in another
// goroutine, or while a range is unfinished.
func TestTransactWithPendingRead(t *testing.T) {
	runWithOneClient(t, func(t *testing.T, c *sim.Cluster, cl *client.Client) {
		if _, err := cl.Put(t.Context(), "stock", []byte("1")); err != nil {
			t.Fatal(err)
		}

		var cleanUp func()
		for name, beginRead := range map[string]func(*client.Tx){
			"get": func(tx *client.Tx) {
				node := c.Names()[0]
				c.Net.SetPaused(node, true)
				var reading sync.WaitGroup
				reading.Go(func() { _, _ = tx.Get("stock") })
				synctest.Wait()
				reading.Go(func() {
					time.Sleep(100 * time.Millisecond)
					c.Net.SetPaused(node, false)
				})
				cleanUp = reading.Wait
			},
			"range": func(tx *client.Tx) {
				next, stop := iter.Pull2(tx.Range(client.Prefix("stock")))
				_, _, _ = next()
				cleanUp = stop
			},
		} {
			_, err := cl.Transact(t.Context(), func(tx *client.Tx) error {
				err := tx.Put("order", nil)
				beginRead(tx)
				return err
			})
			cleanUp()
			if !errors.Is(err, client.ErrInvalid) {
				t.Errorf("%s: got %v, want ErrInvalid", name, err)
			}
			if _, err := cl.Get(t.Context(), "order"); !errors.Is(err, client.ErrNotFound) {
				t.Errorf("%s: half of the transaction is committed: got %v, want ErrNotFound", name, err)
			}
		}
	})
}

// TestEndedTx: every call on a Tx fails once its function has returned or panicked.
func TestEndedTx(t *testing.T) {
	runWithOneClient(t, func(t *testing.T, _ *sim.Cluster, cl *client.Client) {
		for _, panics := range []bool{false, true} {
			var ended *client.Tx
			func() {
				defer func() { _ = recover() }()
				_, _ = cl.Transact(t.Context(), func(tx *client.Tx) error {
					ended = tx
					if panics {
						panic("bug")
					}
					return nil
				})
			}()

			_, getErr := ended.Get("k")
			for name, err := range map[string]error{
				"Get":    getErr,
				"Range":  firstError(ended.Range()),
				"Put":    ended.Put("k", nil),
				"Delete": ended.Delete("k"),
				"Fence":  ended.Fence("lock", 1),
			} {
				if !errors.Is(err, client.ErrInvalid) {
					t.Errorf("%s, panics=%v: got %v, want ErrInvalid", name, panics, err)
				}
			}
		}
	})
}

// TestInapplicableOptions: an option that has the right type, but that a method cannot honor, is an error.
func TestInapplicableOptions(t *testing.T) {
	runWithOneClient(t, func(t *testing.T, _ *sim.Cluster, cl *client.Client) {
		ctx := t.Context()
		errOf := func(_ any, err error) error { return err }
		inTx := func(fn func(*client.Tx) error) error { return errOf(cl.Transact(ctx, fn)) }
		inTxn := func(op client.Op) error { return errOf(cl.Txn(ctx, client.Txn{Then: []client.Op{op}})) }
		for name, err := range map[string]error{
			"Put, EnsureTTL":            errOf(cl.Put(ctx, "k", nil, client.EnsureTTL(time.Minute))),
			"IncrementWith, CreateOnly": errOf(cl.IncrementWith(ctx, "k", 1, client.CreateOnly())),
			"SetTTL, WithLease":         errOf(cl.SetTTL(ctx, "k", time.Minute, client.WithLease(1))),
			"RemoveTTL, KeepTTL":        errOf(cl.RemoveTTL(ctx, "k", client.KeepTTL())),
			"Range, PageToken":          firstError(cl.Range(ctx, client.PageToken("token"))),
			"Watch, Key and Prefix":     firstError(cl.Watch(ctx, client.Key("k"), client.Prefix("k"))),
			"OpPut, CreateOnly":         inTxn(client.OpPut("k", nil, client.CreateOnly())),
			"OpDelete, WithFence":       inTxn(client.OpDelete("k", client.WithFence("lock", 1))),
			"OpRange, Stale":            inTxn(client.OpRange(client.Stale())),
			"Tx.Put, IfRevision":        inTx(func(tx *client.Tx) error { return tx.Put("k", nil, client.IfRevision(1)) }),
			"Tx.Range, AtRevision":      inTx(func(tx *client.Tx) error { return firstError(tx.Range(client.AtRevision(1))) }),
		} {
			if !errors.Is(err, client.ErrInvalid) {
				t.Errorf("%s: got %v, want ErrInvalid", name, err)
			}
		}
	})
}

// TestOnlyShutdownExcusesAttempt: however a handler fails, it uses up an attempt, unless the worker itself is canceled.
func TestOnlyShutdownExcusesAttempt(t *testing.T) {
	runWithOneClient(t, func(t *testing.T, _ *sim.Cluster, cl *client.Client) {
		session, err := concurrency.NewSession(cl)
		if err != nil {
			t.Fatal(err)
		}
		defer session.Close(t.Context())

		for _, tc := range []struct {
			name        string
			handle      func(shutDown func()) error
			nextAttempt int
		}{
			{"goexit", func(func()) error { runtime.Goexit(); return nil }, 2},
			{"panic", func(func()) error { panic("bug") }, 2},
			{"own-cancellation", func(func()) error { return context.Canceled }, 2},
			{"shutdown", func(shutDown func()) error { shutDown(); return context.Canceled }, 1},
		} {
			q := session.Queue(tc.name)
			if err := q.PushWith(t.Context(), nil); err != nil {
				t.Fatal(err)
			}
			m, err := q.TryPop(t.Context())
			if err != nil {
				t.Fatal(err)
			}

			ctx, shutDown := context.WithCancel(t.Context())
			var worker sync.WaitGroup
			worker.Go(func() {
				defer func() { _ = recover() }()
				_ = q.Do(ctx, m, func(context.Context) error { return tc.handle(shutDown) })
			})
			worker.Wait()
			shutDown()

			m, err = q.Pop(timeoutContext(t, concurrency.DefaultVisibility/2))
			if err != nil || m.Attempts != tc.nextAttempt {
				t.Errorf("%s: got attempt %d and error %v, want attempt %d", tc.name, m.Attempts, err, tc.nextAttempt)
			}
		}
	})
}

// TestEndpointWithPath: the client rejects a URL, instead of dialing a port that cannot exist.
func TestEndpointWithPath(t *testing.T) {
	for _, endpoint := range []string{"127.0.0.1:7400/kvd", "http://localhost", "http://localhost:7400"} {
		if cl, err := client.New(client.Config{Endpoints: []string{endpoint}}); err == nil {
			t.Errorf("%s is accepted", endpoint)
			_ = cl.Close()
		}
	}
}
