package client_test

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// expectLeases fails the test unless the cluster has the given number of leases.
func expectLeases(t *testing.T, cl *client.Client, want int) {
	t.Helper()
	leases, err := cl.Leases(timeoutContext(t, 20*time.Second))
	if err != nil || len(leases) != want {
		t.Fatalf("there are %d leases, want %d: %v", len(leases), want, err)
	}
}

// TestLeaseOfLock: a lock that is acquired with a TTL gets its own lease, which exists as long as the lock is held or
// waited for.
func TestLeaseOfLock(t *testing.T) {
	for _, unary := range []bool{false, true} {
		t.Run(fmt.Sprintf("unary=%t", unary), func(t *testing.T) {
			runInCluster(t, sim.Config{Shards: 4}, func(t *testing.T, c *sim.Cluster) {
				cl, done := connect(t, c, client.Config{Unary: unary})
				defer done()

				const name = "own"
				req := client.LockRequest{Owner: "a", TTL: 3 * time.Second}
				held := requestLock(t, cl, name, req)
				next := requestLock(t, cl, name, req)
				if !held.Granted || next.Granted || held.Lease == next.Lease || next.Token <= held.Token {
					t.Fatalf("granted %+v, then %+v", held, next)
				}
				if _, err := cl.AcquireLock(t.Context(), name, client.LockRequest{TTL: time.Minute, Try: true}); !errors.Is(err, client.ErrLockHeld) {
					t.Fatalf("tried: %v", err)
				}
				expectLeases(t, cl, 2)

				releaseLock(t, cl, name, held.Token)
				expectLeases(t, cl, 1)
				if err := cl.AwaitLock(t.Context(), name, next.Token); err != nil {
					t.Fatal(err)
				}

				// ForceReleaseLock takes the lock from its holder, and revokes the lease.
				if n, err := cl.ForceReleaseLock(t.Context(), name, next.Token); n != 1 || err != nil {
					t.Fatalf("released by force: %d, %v", n, err)
				}
				if _, err := cl.KeepAlive(t.Context(), next.Lease); !errors.Is(err, client.ErrLeaseNotFound) {
					t.Fatalf("renewal after a forced release: got %v, want ErrLeaseNotFound", err)
				}

				requestLock(t, cl, name, req) // never released
				time.Sleep(10 * time.Second)  // the TTL may start again with a new leader
				expectQueue(t, cl, name, nil, nil)
				expectLeases(t, cl, 0)

				for problem, req := range map[string]client.LockRequest{
					"a short TTL": {TTL: time.Millisecond}, "a lease and a TTL": {TTL: time.Minute, Lease: held.Lease},
					"reentrant and a TTL": {TTL: time.Minute, Reentrant: true},
				} {
					if _, err := cl.AcquireLock(t.Context(), name, req); !errors.Is(err, client.ErrInvalid) {
						t.Errorf("acquired with %s: %v", problem, err)
					}
				}
			})
		})
	}
}

// TestSessionRevokesLeases: a session has one lease for each lock that it holds now, however many locks it held before,
// and renews all of them.
func TestSessionRevokesLeases(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 4}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a", concurrency.TTL(3*time.Second))
		var held []*concurrency.Held
		for round := range 2 {
			for i := range 300 {
				h, err := s.Mutex(fmt.Sprintf("name%d/%d", round, i)).Lock(t.Context())
				if err != nil {
					t.Fatal(err)
				}
				held = append(held, h)
			}

			time.Sleep(10 * time.Second)
			expectLeases(t, s.Client(), 300)
			for _, h := range held {
				if err := h.Unlock(t.Context()); err != nil {
					t.Fatal(err)
				}
			}
			held = nil
			expectLeases(t, s.Client(), 0)
		}

		if _, err := s.Mutex("last").Lock(t.Context()); err != nil {
			t.Fatal(err)
		}
		other, doneOther := newSession(t, c, "b")
		defer doneOther()
		done()
		expectLeases(t, other.Client(), 0)
	})
}

// TestReentrantMutex: an owner can lock a reentrant mutex twice, and has to unlock it twice. Other owners in the same
// session cannot lock it meanwhile.
func TestReentrantMutex(t *testing.T) {
	runInCluster(t, sim.Config{}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a")
		defer done()

		m := s.Mutex("m", concurrency.Reentrant("me"))
		first, err1 := m.Lock(t.Context())
		second, err2 := m.TryLock(t.Context())
		if err1 != nil || err2 != nil || first.Token() != second.Token() {
			t.Fatalf("locked twice: %v, %v", err1, err2)
		}

		if err := first.Unlock(t.Context()); err != nil {
			t.Fatal(err)
		}
		if _, err := s.Mutex("m").TryLock(t.Context()); !errors.Is(err, client.ErrLockHeld) {
			t.Errorf("locked a mutex that is still held: %v", err)
		}
		if err := second.Unlock(t.Context()); err != nil {
			t.Fatal(err)
		}
	})
}

// TestCloseWhileLocking: a session is closed while its calls are in all stages of locking. None of them leaves a lock
// or a ticket behind.
func TestCloseWhileLocking(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 4, Latency: 5 * time.Millisecond}, func(t *testing.T, c *sim.Cluster) {
		watcher, doneWatcher := connect(t, c, client.Config{})
		defer doneWatcher()

		for round := range 20 {
			s, done := newSession(t, c, fmt.Sprintf("host%d", round), concurrency.TTL(time.Hour))
			var locking sync.WaitGroup
			for i := range 20 {
				locking.Go(func() {
					for s.Err() == nil {
						err := s.Mutex(fmt.Sprint("m", i%7)).Do(context.Background(), func(context.Context, uint64) error { return nil })
						if err != nil && !errors.Is(err, concurrency.ErrSessionClosed) && !errors.Is(err, concurrency.ErrLockLost) {
							t.Errorf("lock: %v", err)
						}
					}
				})
			}

			time.Sleep(time.Duration(100+round) * time.Millisecond)
			done()
			locking.Wait()
			expectLeases(t, watcher, 0)
			if locks, err := watcher.Locks(t.Context()); err != nil || len(locks) != 0 {
				t.Fatalf("locks are left: %+v, %v", locks, err)
			}
		}
	})
}
