package client_test

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/harness/seeded"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// lockedFunc is a function that runs under a lock.
type lockedFunc = func(ctx context.Context, token uint64) error

// primitiveUse is one use of a primitive, which is raced against Close.
type primitiveUse struct {
	session *concurrency.Session
	name    string
	// work runs for a while, also after its context has ended, and checks that its token holds the lock throughout.
	work func(lock string) lockedFunc
	// pause sleeps for a while, or until ctx ends.
	pause func(ctx context.Context)
}

// hold keeps a lock for a while, and unlocks it with a context that may have ended.
func (u primitiveUse) hold(ctx context.Context, lock func(context.Context) (*concurrency.Held, error)) error {
	held, err := lock(ctx)
	if err != nil {
		return err
	}
	u.pause(ctx)
	return held.Unlock(ctx)
}

// primitiveUses has a use of each primitive of package concurrency.
var primitiveUses = map[string]func(ctx context.Context, u primitiveUse) error{
	"lock": func(ctx context.Context, u primitiveUse) error { return u.hold(ctx, u.session.Mutex(u.name).Lock) },
	"try":  func(ctx context.Context, u primitiveUse) error { return u.hold(ctx, u.session.Mutex(u.name).TryLock) },
	"read": func(ctx context.Context, u primitiveUse) error { return u.hold(ctx, u.session.RWMutex(u.name).RLock) },
	"semaphore": func(ctx context.Context, u primitiveUse) error {
		return u.hold(ctx, u.session.Semaphore(u.name, 2).Acquire)
	},
	"do": func(ctx context.Context, u primitiveUse) error {
		return u.session.Mutex(u.name).Do(ctx, u.work(u.name))
	},
	"late-do": func(ctx context.Context, u primitiveUse) error {
		held, err := u.session.Mutex(u.name).Lock(ctx)
		if err != nil {
			return err
		}
		u.pause(ctx)
		return held.Do(ctx, u.work(u.name))
	},
	"reentrant": func(ctx context.Context, u primitiveUse) error {
		m := u.session.Mutex(u.name, concurrency.Reentrant(""))
		return m.Do(ctx, func(ctx context.Context, token uint64) error {
			return errors.Join(u.hold(ctx, m.Lock), u.work(u.name)(ctx, token))
		})
	},
	"lead": func(ctx context.Context, u primitiveUse) error {
		return u.session.Election(u.name).Lead(ctx, nil, u.work(u.name))
	},
	"campaign": func(ctx context.Context, u primitiveUse) error {
		leadership, err := u.session.Election(u.name).Campaign(ctx, nil)
		if err != nil {
			return err
		}
		u.pause(ctx)
		return errors.Join(leadership.Proclaim(ctx, []byte("v")), leadership.Resign(ctx))
	},
	"once": func(ctx context.Context, u primitiveUse) error {
		return u.session.Once(ctx, u.name, u.work("once/{"+u.name+"}/lock"))
	},
	"key": func(ctx context.Context, u primitiveUse) error {
		lease, err := u.session.Lease(ctx)
		if err != nil {
			return err
		}
		_, err = u.session.Client().Put(ctx, "barrier/"+u.name, nil, client.WithLease(lease))
		return err
	},
	"barrier": func(ctx context.Context, u primitiveUse) error {
		b := u.session.Barrier("barrier/" + u.name)
		return errors.Join(b.Hold(ctx), b.Wait(ctx))
	},
	"double-barrier": func(ctx context.Context, u primitiveUse) error {
		b := u.session.DoubleBarrier(u.name, 2)
		if err := b.Enter(ctx); err != nil {
			return err
		}
		u.pause(ctx)
		return b.Leave(ctx)
	},
	"queue": func(ctx context.Context, u primitiveUse) error {
		q := u.session.PriorityQueue(u.name)
		if err := q.Push(ctx, nil, 1); err != nil {
			return err
		}
		m, err := q.Pop(ctx)
		if err != nil {
			return err
		}
		return q.Do(ctx, m, func(ctx context.Context) error {
			u.pause(ctx)
			return q.Renew(ctx, m.ID)
		})
	},
	"empty-queue": func(ctx context.Context, u primitiveUse) error {
		_, err := u.session.Queue(u.name).Pop(ctx)
		return err
	},
}

// TestCloseRacesAllPrimitives: Close runs at a random time, twice concurrently, while all primitives are in use and their
// contexts may be canceled. Nothing panics or hangs, no function loses its lock while it runs, and nothing is left.
func TestCloseRacesAllPrimitives(t *testing.T) {
	rnd, rounds := seeded.Rand(t), 300
	if testing.Short() {
		rounds = 30
	}
	runInCluster(t, sim.Config{Nodes: 1, Shards: 2, Latency: time.Millisecond}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()
		for round := 0; round < rounds && !t.Failed(); round++ {
			raceClose(t, cl, rnd, round)
		}
	})
}

// raceClose is one round of TestCloseRacesAllPrimitives.
func raceClose(t *testing.T, cl *client.Client, rnd *rand.Rand, round int) {
	s, err := concurrency.NewSession(cl, concurrency.TTL(time.Hour))
	if err != nil {
		t.Fatal(err)
	}

	// Whole milliseconds, so that many events coincide.
	upTo := func(ms int) time.Duration { return time.Duration(rnd.IntN(ms)) * time.Millisecond }
	ctx, sigterm := context.WithCancel(t.Context())
	defer sigterm()

	var users, closers sync.WaitGroup
	for _, kind := range slices.Sorted(maps.Keys(primitiveUses)) {
		for range 3 {
			start := upTo(30)
			busy := upTo(30)
			finishing := upTo(10)
			u := primitiveUse{session: s, name: fmt.Sprint(kind, round)}
			u.pause = func(ctx context.Context) {
				select {
				case <-time.After(busy):
				case <-ctx.Done():
				}
			}
			u.work = func(lock string) lockedFunc {
				return func(ctx context.Context, token uint64) error {
					u.pause(ctx)
					time.Sleep(finishing)
					if _, err := cl.Put(t.Context(), "work", nil, client.WithFence(lock, token)); err != nil {
						t.Errorf("round %d: the function of %s ran without its lock: %v", round, kind, err)
					}
					return nil
				}
			}

			users.Go(func() {
				time.Sleep(start)
				_ = primitiveUses[kind](ctx, u) // any call may fail because of Close
			})
		}
	}

	closeAt := upTo(50)
	if rnd.IntN(2) == 0 {
		defer time.AfterFunc(closeAt-upTo(3), sigterm).Stop()
	}
	for _, delay := range []time.Duration{closeAt, closeAt + upTo(3)} {
		closers.Go(func() {
			time.Sleep(delay)
			if err := s.Close(ctx); err != nil {
				t.Errorf("round %d: Close: %v", round, err)
			}
			if locks, err := cl.Locks(t.Context()); err != nil || len(locks) > 0 {
				t.Errorf("round %d: locks after Close: %+v, %v; want none", round, locks, err)
			}
			if n, err := cl.Count(t.Context(), client.Prefix("barrier/"), client.IncludeReserved()); err != nil || n.Count > 0 {
				t.Errorf("round %d: %d keys of the session after Close, %v; want none", round, n.Count, err)
			}
		})
	}

	closers.Wait()
	began := time.Now()
	users.Wait()
	if took := time.Since(began); took > time.Second {
		t.Errorf("round %d: calls returned %v after Close, want at most 1s", round, took)
	}
}

// leadUntil leads an election in the background until the session is closed, and then calls finish. It returns once
// the session leads. The channel receives the result of Lead.
func leadUntil(t *testing.T, s *concurrency.Session, finish func(ctx context.Context)) <-chan error {
	leading, result := make(chan struct{}), make(chan error, 1)
	go func() {
		result <- s.Election("e").Lead(t.Context(), nil, func(ctx context.Context, _ uint64) error {
			close(leading)
			<-ctx.Done()
			finish(ctx)
			return nil
		})
	}()
	<-leading
	return result
}

// timeUntilElected returns how long a new candidate waits for the leadership.
func timeUntilElected(t *testing.T, c *sim.Cluster) time.Duration {
	t.Helper()
	next, done := newSession(t, c, "next")
	defer done()
	began := time.Now()
	if _, err := next.Election("e").Campaign(timeoutContext(t, 5*time.Minute), nil); err != nil {
		t.Fatal(err)
	}
	return time.Since(began)
}

// TestCloseWhileLeading: the successor of a closed session starts when the function of Lead has returned. If the
// function outlasts the last Close, the lock expires instead.
func TestCloseWhileLeading(t *testing.T) {
	const ttl = 3 * time.Second
	for name, tc := range map[string]struct {
		finishing        time.Duration   // how long the function runs after Close was called
		timeouts         []time.Duration // one for each concurrent call of Close
		earliest, latest time.Duration   // when the successor is elected
	}{
		"longer than the TTL": {20 * time.Second, []time.Duration{time.Minute}, 20 * time.Second, 21 * time.Second},
		"one Close gives up":  {20 * time.Second, []time.Duration{time.Second, time.Minute}, 20 * time.Second, 21 * time.Second},
		"function is stuck":   {20 * time.Second, []time.Duration{5 * time.Second}, 5*time.Second + ttl/2, 6*time.Second + ttl},
	} {
		t.Run(name, func(t *testing.T) {
			runInCluster(t, sim.Config{Nodes: 1}, func(t *testing.T, c *sim.Cluster) {
				s, done := newSession(t, c, "a", concurrency.TTL(ttl))
				defer done()
				result := leadUntil(t, s, func(context.Context) { time.Sleep(tc.finishing) })

				var closers sync.WaitGroup
				defer closers.Wait()
				for _, timeout := range tc.timeouts {
					closers.Go(func() {
						var want error
						if timeout < tc.finishing {
							want = context.DeadlineExceeded
						}
						if err := s.Close(timeoutContext(t, timeout)); !errors.Is(err, want) {
							t.Errorf("Close within %v: got %v, want %v", timeout, err, want)
						}
					})
				}

				if took := timeUntilElected(t, c); took < tc.earliest || took > tc.latest {
					t.Errorf("the successor was elected after %v, want %v to %v", took, tc.earliest, tc.latest)
				}
				if err := <-result; !errors.Is(err, concurrency.ErrSessionClosed) {
					t.Errorf("Lead: got %v, want ErrSessionClosed", err)
				}
			})
		})
	}
}

// TestCloseInsideFunction: a function that closes its own session does not deadlock, and keeps its lock until it returns.
func TestCloseInsideFunction(t *testing.T) {
	for name, ownContext := range map[string]bool{"own context": true, "other context": false} {
		t.Run(name, func(t *testing.T) {
			runInCluster(t, sim.Config{Nodes: 1}, func(t *testing.T, c *sim.Cluster) {
				s, done := newSession(t, c, "a", concurrency.TTL(time.Minute))
				defer done()

				err := s.Election("e").Lead(t.Context(), nil, func(ctx context.Context, token uint64) error {
					var want error
					if !ownContext {
						ctx, want = t.Context(), context.DeadlineExceeded
					}
					if err := s.Close(ctx); !errors.Is(err, want) {
						t.Errorf("Close: got %v, want %v", err, want)
					}
					time.Sleep(time.Second)
					if _, err := s.Client().Put(t.Context(), "k", nil, client.WithFence("e", token)); err != nil {
						t.Errorf("fenced put after Close: %v", err)
					}
					return nil
				})

				if !errors.Is(err, concurrency.ErrSessionClosed) {
					t.Errorf("Lead: got %v, want ErrSessionClosed", err)
				}
				if took := timeUntilElected(t, c); took > time.Second {
					t.Errorf("the successor waited %v, want at most 1s", took)
				}
			})
		})
	}
}

// TestCloseWithEndedContext: Close releases the locks even if its context is canceled or has expired.
func TestCloseWithEndedContext(t *testing.T) {
	runInCluster(t, sim.Config{Nodes: 1, Latency: time.Millisecond}, func(t *testing.T, c *sim.Cluster) {
		for _, timeout := range []time.Duration{-time.Second, time.Hour} {
			s, done := newSession(t, c, "a", concurrency.TTL(time.Minute))
			if _, err := s.Election("e").Campaign(t.Context(), nil); err != nil {
				t.Fatal(err)
			}
			ctx, cancel := context.WithTimeout(t.Context(), timeout)
			cancel()
			if err := s.Close(ctx); err != nil {
				t.Errorf("Close after %v: %v", ctx.Err(), err)
			}
			done()
			if took := timeUntilElected(t, c); took > time.Second {
				t.Errorf("after %v, the successor waited %v, want at most 1s", ctx.Err(), took)
			}
		}
	})
}

// TestCloseClientBeforeSession: once the client is closed, the session's functions are stopped before their locks
// expire, and Close reports without delay that it cannot release anything.
func TestCloseClientBeforeSession(t *testing.T) {
	runInCluster(t, sim.Config{Nodes: 1}, func(t *testing.T, c *sim.Cluster) {
		leader, leaderDone := newSession(t, c, "a", concurrency.TTL(3*time.Second))
		defer leaderDone()
		result := leadUntil(t, leader, func(context.Context) {})
		s, done := newSession(t, c, "b")
		defer done()
		if _, err := s.Mutex("m").Lock(t.Context()); err != nil {
			t.Fatal(err)
		}

		time.AfterFunc(time.Second, func() { _ = s.Client().Close() })
		if _, err := s.Mutex("m").Lock(t.Context()); !errors.Is(err, client.ErrClosed) {
			t.Errorf("waiting Lock: got %v, want ErrClosed", err)
		}

		began := time.Now()
		if err := s.Close(t.Context()); !errors.Is(err, client.ErrClosed) {
			t.Errorf("Close: got %v, want ErrClosed", err)
		}
		if took := time.Since(began); took > time.Second {
			t.Errorf("Close took %v, want at most 1s", took)
		}

		_ = leader.Client().Close()
		timeUntilElected(t, c)
		if len(result) == 0 {
			t.Error("the successor was elected while the function of Lead was running")
		}
		if err := <-result; !errors.Is(err, client.ErrClosed) {
			t.Errorf("Lead: got %v, want ErrClosed", err)
		}
	})
}

// TestCloseDuringQueueDo: a message stays hidden while its function finishes after Close, and is then acknowledged.
func TestCloseDuringQueueDo(t *testing.T) {
	runInCluster(t, sim.Config{Nodes: 1}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a")
		other, otherDone := newSession(t, c, "b")
		defer otherDone()
		q := s.Queue("q", concurrency.Visibility(2*time.Second))
		if err := q.Push(t.Context(), nil); err != nil {
			t.Fatal(err)
		}
		m, err := q.Pop(t.Context())
		if err != nil {
			t.Fatal(err)
		}

		var closing sync.WaitGroup
		defer closing.Wait()
		err = q.Do(timeoutContext(t, time.Minute), m, func(ctx context.Context) error {
			closing.Go(done)
			<-ctx.Done()
			if cause := context.Cause(ctx); !errors.Is(cause, concurrency.ErrSessionClosed) {
				t.Errorf("the context ended with %v, want ErrSessionClosed", cause)
			}
			if _, err := other.Queue("q").Pop(timeoutContext(t, 10*time.Second)); !errors.Is(err, concurrency.ErrQueueEmpty) {
				t.Errorf("Pop by another consumer: got %v, want ErrQueueEmpty", err)
			}
			return nil
		})
		if err != nil {
			t.Errorf("Do: %v", err)
		}

		if d, err := other.Queue("q").Depth(t.Context()); err != nil || d != (concurrency.Depth{}) {
			t.Errorf("depth is %+v, %v; want an empty queue", d, err)
		}
	})
}
