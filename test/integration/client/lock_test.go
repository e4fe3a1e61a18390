package client_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/limits"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// requestLock queues for a lock, or fails the test. The lock may not be granted yet.
func requestLock(t *testing.T, cl *client.Client, name string, req client.LockRequest) client.LockGrant {
	t.Helper()
	g, err := cl.AcquireLock(timeoutContext(t, 20*time.Second), name, req)
	if err != nil {
		t.Fatal(err)
	}
	return g
}

func releaseLock(t *testing.T, cl *client.Client, name string, token uint64) {
	t.Helper()
	if err := cl.ReleaseLock(timeoutContext(t, 20*time.Second), name, token); err != nil {
		t.Fatal(err)
	}
}

// lockQueue returns the owners of the tickets of a lock: the holders, and those that wait.
func lockQueue(t *testing.T, cl *client.Client, name string) (holders, waiters []string) {
	t.Helper()
	state, err := cl.LockState(timeoutContext(t, 20*time.Second), name)
	if err != nil {
		t.Fatal(err)
	}
	for _, h := range state.Queue {
		if h.Granted {
			holders = append(holders, h.Owner)
		} else {
			waiters = append(waiters, h.Owner)
		}
	}
	return holders, waiters
}

func expectQueue(t *testing.T, cl *client.Client, name string, holders, waiters []string) {
	t.Helper()
	h, w := lockQueue(t, cl, name)
	if !slices.Equal(h, holders) || !slices.Equal(w, waiters) {
		t.Fatalf("%q is held by %q, and %q wait for it; want %q and %q", name, h, w, holders, waiters)
	}
}

func TestLock(t *testing.T) {
	for _, unary := range []bool{false, true} {
		t.Run(fmt.Sprintf("unary=%t", unary), func(t *testing.T) {
			runInCluster(t, sim.Config{Shards: 4}, func(t *testing.T, c *sim.Cluster) {
				cl, done := connect(t, c, client.Config{Unary: unary})
				defer done()
				testLockOrder(t, cl)
				testSharedLock(t, cl)
				testReentrantLock(t, cl)
				testLockExpiry(t, cl)
				testLockErrors(t, cl)
			})
		})
	}
}

// testLockOrder checks that a lock is granted in the order of the requests, and that AwaitLock returns when its own
// ticket is granted.
func testLockOrder(t *testing.T, cl *client.Client) {
	const name = "queue"
	lease := grantLease(t, cl, time.Hour, client.ForLock(name))
	first := requestLock(t, cl, name, client.LockRequest{Lease: lease, Owner: "a", Value: []byte("va")})
	if !first.Granted {
		t.Fatal("a free lock was not granted")
	}
	if _, err := cl.AcquireLock(t.Context(), name, client.LockRequest{Lease: lease, Owner: "x", Try: true}); !errors.Is(err, client.ErrLockHeld) {
		t.Fatalf("try of a lock that is held: %v", err)
	}

	tokens := []uint64{first.Token}
	var waiting sync.WaitGroup
	var mu sync.Mutex // guards order
	var order []string
	for _, owner := range []string{"b", "c", "d"} {
		g := requestLock(t, cl, name, client.LockRequest{Lease: lease, Owner: owner})
		if g.Granted || g.Token <= tokens[len(tokens)-1] {
			t.Fatalf("%s was granted %+v after %d", owner, g, tokens)
		}
		tokens = append(tokens, g.Token)
		waiting.Go(func() {
			err := cl.AwaitLock(t.Context(), name, g.Token)
			mu.Lock()
			defer mu.Unlock()
			if err == nil {
				order = append(order, owner)
			} else if owner != "c" || !errors.Is(err, client.ErrNotHeld) {
				t.Errorf("%s waits: %v", owner, err)
			}
		})
	}
	expectQueue(t, cl, name, []string{"a"}, []string{"b", "c", "d"})

	if err := cl.UpdateLock(t.Context(), name, tokens[2], []byte("vc")); err != nil {
		t.Fatal(err)
	}
	if state, err := cl.LockState(t.Context(), name); err != nil || string(state.Queue[0].Value) != "va" || string(state.Queue[2].Value) != "vc" {
		t.Fatalf("lock is %+v, %v", state, err)
	}

	releaseLock(t, cl, name, tokens[2]) // c leaves the queue
	releaseLock(t, cl, name, tokens[0])
	time.Sleep(time.Second)
	expectQueue(t, cl, name, []string{"b"}, []string{"d"})
	releaseLock(t, cl, name, tokens[1])
	waiting.Wait()
	if !slices.Equal(order, []string{"b", "d"}) {
		t.Fatalf("granted in the order of %q", order)
	}

	if err := cl.ReleaseLock(t.Context(), name, tokens[0]); !errors.Is(err, client.ErrNotHeld) {
		t.Fatalf("released twice: %v", err)
	}
	if locks, err := cl.Locks(t.Context()); err != nil || len(locks) != 1 || locks[0].Name != name || len(locks[0].Queue) != 1 {
		t.Fatalf("locks are %+v, %v", locks, err)
	}

	if n, err := cl.ForceReleaseLock(t.Context(), name, 0); err != nil || n != 1 {
		t.Fatalf("released by force: %d, %v", n, err)
	}
	if locks, err := cl.Locks(t.Context()); err != nil || len(locks) != 0 {
		t.Fatalf("locks are %+v, %v", locks, err)
	}
	if _, err := cl.ForceReleaseLock(t.Context(), name, 0); !errors.Is(err, client.ErrNotHeld) {
		t.Fatalf("released a free lock by force: %v", err)
	}
}

// testSharedLock checks that readers share a lock, that a writer holds it exclusively, that no request overtakes others in
// the queue, and that the number of holders stays within a limit.
func testSharedLock(t *testing.T, cl *client.Client) {
	const name = "shared"
	lease := grantLease(t, cl, time.Hour, client.ForLock(name))
	tokens := make(map[string]uint64)
	for _, r := range []struct {
		owner  string
		shared bool
		limit  int
	}{{"r1", true, 0}, {"r2", true, 0}, {"w", false, 0}, {"r3", true, 0}, {"s1", true, 2}, {"s2", true, 2}} {
		tokens[r.owner] = requestLock(t, cl, name, client.LockRequest{Lease: lease, Owner: r.owner, Shared: r.shared, Limit: r.limit}).Token
	}

	expectQueue(t, cl, name, []string{"r1", "r2"}, []string{"w", "r3", "s1", "s2"})
	releaseLock(t, cl, name, tokens["r2"])
	expectQueue(t, cl, name, []string{"r1"}, []string{"w", "r3", "s1", "s2"})
	releaseLock(t, cl, name, tokens["r1"])
	expectQueue(t, cl, name, []string{"w"}, []string{"r3", "s1", "s2"})
	releaseLock(t, cl, name, tokens["w"])
	expectQueue(t, cl, name, []string{"r3"}, []string{"s1", "s2"}) // a request with a limit shares the lock only with requests that have the same limit
	releaseLock(t, cl, name, tokens["r3"])
	expectQueue(t, cl, name, []string{"s1", "s2"}, nil)

	if err := cl.Revoke(t.Context(), lease); err != nil {
		t.Fatal(err)
	}
	expectQueue(t, cl, name, nil, nil)
}

// testReentrantLock checks that an owner can acquire a reentrant lock several times, and has to release it as often.
func testReentrantLock(t *testing.T, cl *client.Client) {
	const name = "again"
	lease := grantLease(t, cl, time.Hour, client.ForLock(name))
	req := client.LockRequest{Lease: lease, Owner: "me", Reentrant: true}
	token := requestLock(t, cl, name, req).Token
	for range 2 {
		if g := requestLock(t, cl, name, req); !g.Granted || g.Token != token {
			t.Fatalf("again: %+v after %d", g, token)
		}
	}
	other := requestLock(t, cl, name, client.LockRequest{Lease: lease, Owner: "other", Reentrant: true})
	for range 3 {
		expectQueue(t, cl, name, []string{"me"}, []string{"other"})
		releaseLock(t, cl, name, token)
	}
	expectQueue(t, cl, name, []string{"other"}, nil)
	releaseLock(t, cl, name, other.Token)
}

// testLockExpiry checks that a lock is released when its lease expires, after the delay that its holder has requested.
func testLockExpiry(t *testing.T, cl *client.Client) {
	const name = "expires"
	short := grantLease(t, cl, 2*time.Second, client.ForLock(name))
	long := grantLease(t, cl, time.Hour, client.ForLock(name))
	requestLock(t, cl, name, client.LockRequest{Lease: short, Owner: "a", Delay: 5 * time.Second})
	next := requestLock(t, cl, name, client.LockRequest{Lease: long, Owner: "b"})

	began := time.Now()
	if err := cl.AwaitLock(t.Context(), name, next.Token); err != nil {
		t.Fatal(err)
	}
	// The leaders may change shortly after the start of the cluster. A new leader starts the TTL and the delay again.
	if elapsed := time.Since(began); elapsed < 6500*time.Millisecond || elapsed > 15*time.Second {
		t.Fatalf("granted after %v", elapsed)
	}

	releaseLock(t, cl, name, next.Token)
	if err := cl.Revoke(t.Context(), long); err != nil {
		t.Fatal(err)
	}
	if _, err := cl.AcquireLock(t.Context(), name, client.LockRequest{Lease: long}); !errors.Is(err, client.ErrLeaseNotFound) {
		t.Fatalf("acquired with a lease that has ended: %v", err)
	}
}

func testLockErrors(t *testing.T, cl *client.Client) {
	lease := grantLease(t, cl, time.Hour, client.ForLock("elsewhere"))
	if _, err := cl.AcquireLock(t.Context(), "here", client.LockRequest{Lease: lease}); !errors.Is(err, client.ErrLeaseNotFound) {
		t.Errorf("acquired with a lease of another slot: %v", err)
	}

	for name, req := range map[string]client.LockRequest{
		"no lease": {}, "a long owner": {Lease: lease, Owner: string(make([]byte, limits.MaxLockOwnerBytes+1))},
		"a long delay": {Lease: lease, Delay: 2 * time.Hour}, "a limit alone": {Lease: lease, Limit: 2},
		"a long value": {Lease: lease, Value: make([]byte, limits.MaxLockValueBytes+1)},
	} {
		if _, err := cl.AcquireLock(t.Context(), "elsewhere", req); !errors.Is(err, client.ErrInvalid) {
			t.Errorf("acquired with %s: %v", name, err)
		}
	}

	if _, err := cl.AcquireLock(t.Context(), "", client.LockRequest{Lease: lease}); !errors.Is(err, client.ErrKeyEmpty) {
		t.Errorf("acquired a lock without a name: %v", err)
	}
	if err := cl.ReleaseLock(t.Context(), "elsewhere", 0); !errors.Is(err, client.ErrInvalid) {
		t.Errorf("released token 0: %v", err)
	}
	if err := cl.Revoke(t.Context(), lease); err != nil {
		t.Error(err)
	}
}

// TestFence: a write with a fence is executed only while its lock is held with the given token, whether or not the key
// is on the lock's shard.
func TestFence(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 4}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()

		const name = "{f}lock"
		lease := grantLease(t, cl, time.Hour, client.ForLock(name))
		held := requestLock(t, cl, name, client.LockRequest{Lease: lease, Owner: "a"}).Token
		next := requestLock(t, cl, name, client.LockRequest{Lease: lease, Owner: "b"}).Token
		keys := []string{"{f}key", "k1", "k2", "k3", "k4", "k5"}
		write := func(key string, token uint64, opts ...client.PutOption) error {
			_, err := cl.Put(t.Context(), key, []byte(fmt.Sprint(token)), append(opts, client.WithFence(name, token))...)
			return err
		}

		for _, key := range keys {
			if err := write(key, held, client.CreateOnly()); err != nil {
				t.Fatalf("%s: %v", key, err)
			}
			var condErr *client.ConditionError
			if err := write(key, held, client.CreateOnly()); !errors.As(err, &condErr) || condErr.Revision == 0 {
				t.Fatalf("%s: created twice: %v", key, err)
			}
			if err := write(key, next); !errors.Is(err, client.ErrNotHeld) {
				t.Fatalf("%s: with the token of a waiting ticket: %v", key, err)
			}
			if err := write(key, held-1); !errors.Is(err, client.ErrFenced) {
				t.Fatalf("%s: with a token that never existed: %v", key, err)
			}

			res, err := cl.Delete(t.Context(), key, client.WithFence(name, held), client.WithPrev())
			if err != nil || res.Deleted != 1 || string(res.Prev.Value) != fmt.Sprint(held) {
				t.Fatalf("%s: deleted %+v, %v", key, res, err)
			}
			if err := write(key, held); err != nil {
				t.Fatal(err)
			}
		}

		releaseLock(t, cl, name, held)
		for _, key := range keys {
			if err := write(key, held); !errors.Is(err, client.ErrFenced) {
				t.Fatalf("%s: written with a token that was released: %v", key, err)
			}
			if err := write(key, next); err != nil {
				t.Fatalf("%s: with the next token: %v", key, err)
			}
			if kv, err := cl.Get(t.Context(), key); err != nil || string(kv.Value) != fmt.Sprint(next) {
				t.Fatalf("%s is %+v, %v", key, kv, err)
			}
		}
		_, err := cl.Txn(t.Context(), client.Txn{Fences: []client.Fence{{Lock: name, Token: held}}, Then: []client.Op{client.OpGet("k1")}})
		if !errors.Is(err, client.ErrFenced) {
			t.Fatalf("read with a token that was released: %v", err)
		}
	})
}

// TestFencedWritersInOrder: a lock changes hands by release, by expiry and by crashes of leaders. Each holder writes to
// six keys with its token as a fence until its writes are rejected, which is after it has lost the lock. No write of an
// earlier holder may come after one of a later holder.
func TestFencedWritersInOrder(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 4, Latency: time.Millisecond}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{}, c.Names()...)
		defer done()

		const name = "baton"
		keys := []string{"w0", "w1", "w2", "w3", "w4", "w5"}
		watched, stop := context.WithCancel(t.Context())
		var watching sync.WaitGroup
		for _, key := range keys {
			watching.Go(func() {
				last := uint64(0)
				for ev, err := range cl.Watch(watched, client.Key(key)) {
					if err != nil {
						if watched.Err() == nil {
							t.Error(err)
						}
						return
					}
					for _, e := range ev.Events {
						var token uint64
						_, _ = fmt.Sscan(string(e.KV.Value), &token)
						if token < last {
							t.Errorf("%s: a write with token %d came after one with %d", key, token, last)
						}
						last = token
					}
				}
			})
		}

		var writing sync.WaitGroup
		for round := range 6 {
			lease := grantLease(t, cl, 2*time.Second, client.ForLock(name))
			g := requestLock(t, cl, name, client.LockRequest{Lease: lease, Owner: fmt.Sprint(round)})
			granted := make(chan struct{})
			writing.Go(func() { // renew the lease while the ticket waits
				for {
					select {
					case <-granted:
						return
					case <-time.After(500 * time.Millisecond):
						_, _ = cl.KeepAlive(t.Context(), lease)
					}
				}
			})
			if err := cl.AwaitLock(timeoutContext(t, 30*time.Second), name, g.Token); err != nil {
				t.Fatal(err)
			}
			close(granted)

			var begun sync.WaitGroup // done when each key was written once
			for _, key := range keys {
				begun.Add(1)
				writing.Go(func() {
					first := sync.OnceFunc(begun.Done)
					defer first()
					ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
					defer cancel()
					for i := 0; ; i++ {
						_, err := cl.Put(ctx, key, fmt.Append(nil, g.Token), client.WithFence(name, g.Token))
						if errors.Is(err, client.ErrFenced) {
							if i == 0 {
								t.Errorf("round %d: never wrote", round)
							}
							return
						}
						if err != nil && !errors.Is(err, client.ErrOutcomeUnknown) {
							t.Errorf("round %d: %v", round, err)
							return
						}
						first()
					}
				})
			}

			begun.Wait()
			time.Sleep(200 * time.Millisecond)
			switch round % 3 {
			case 0:
				releaseLock(t, cl, name, g.Token)
			case 1: // the lease expires by itself
			case 2:
				victim := leaderOf(t, cl, name)
				c.Crash(victim)
				time.Sleep(time.Second)
				c.StartNode(victim)
			}
		}

		writing.Wait()
		stop()
		watching.Wait()
	})
}

// TestIdleWaiters: 500 goroutines wait for a lock. The client receives hardly any data meanwhile.
func TestIdleWaiters(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 4}, func(t *testing.T, c *sim.Cluster) {
		cl, received, done := connectCounted(t, c)
		defer done()
		s, err := concurrency.NewSession(cl, concurrency.TTL(time.Minute))
		if err != nil {
			t.Fatal(err)
		}
		if _, err := s.Mutex("m").Lock(t.Context()); err != nil {
			t.Fatal(err)
		}

		var waiting sync.WaitGroup
		for i := range 500 {
			waiting.Go(func() {
				time.Sleep(time.Duration(i) * 10 * time.Millisecond)
				if _, err := s.Mutex("m").Lock(t.Context()); err == nil {
					t.Error("two goroutines hold the mutex")
				}
			})
		}

		time.Sleep(20 * time.Second)
		before := received.Load()
		time.Sleep(time.Minute)
		if n := received.Load() - before; n > 200<<10 {
			t.Errorf("received %d bytes in a minute", n)
		}

		if err := s.Close(t.Context()); err != nil {
			t.Error(err)
		}
		waiting.Wait()
	})
}
