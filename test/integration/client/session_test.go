package client_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// newSession opens a session with a client of its own on the given host.
func newSession(t *testing.T, c *sim.Cluster, host string, opts ...concurrency.SessionOption) (*concurrency.Session, func()) {
	t.Helper()
	return newSessionWithConfig(t, c, host, client.Config{}, opts...)
}

// newSessionWithConfig is like newSession, with a client configuration that lacks the endpoints and the network.
func newSessionWithConfig(t *testing.T, c *sim.Cluster, host string, cfg client.Config, opts ...concurrency.SessionOption) (*concurrency.Session, func()) {
	t.Helper()
	cfg.Dial = c.Net.Host(host).Dial
	cl, done := connect(t, c, cfg, c.Names()...)
	s, err := concurrency.NewSession(cl, opts...)
	if err != nil {
		t.Fatal(err)
	}
	return s, func() {
		ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
		defer cancel()
		if err := s.Close(ctx); err != nil && s.Err() == nil {
			t.Error(err)
		}
		done()
	}
}

// TestMutex: eight sessions lock three mutexes again and again while leaders crash. Each mutex has at most one holder
// at a time, tokens rise, and no session is starved.
func TestMutex(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 4, Latency: time.Millisecond}, func(t *testing.T, c *sim.Cluster) {
		var locked atomic.Int64
		holders := make([]atomic.Int64, 3)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()

		var wg sync.WaitGroup
		for i := range 8 {
			s, done := newSession(t, c, fmt.Sprintf("host%d", i))
			wg.Go(func() {
				defer done()
				last := make(map[int]uint64)
				for n := 0; ctx.Err() == nil; n++ {
					index := (i + n) % len(holders)
					err := s.Mutex(fmt.Sprintf("mutex%d", index)).Do(ctx, func(ctx context.Context, token uint64) error {
						if token <= last[index] {
							t.Errorf("token %d after %d", token, last[index])
						}
						last[index] = token
						if n := holders[index].Add(1); n != 1 {
							t.Errorf("%d hold mutex %d", n, index)
						}
						time.Sleep(time.Duration(n%7) * 10 * time.Millisecond)
						holders[index].Add(-1)
						locked.Add(1)
						return nil
					})
					if err != nil && ctx.Err() == nil {
						t.Errorf("client %d: %v", i, err)
						return
					}
				}
			})
		}

		for i := range 4 {
			time.Sleep(10 * time.Second)
			name := c.Names()[i%len(c.Names())]
			c.Crash(name)
			time.Sleep(2 * time.Second)
			c.StartNode(name)
		}

		wg.Wait()
		t.Logf("%d locks", locked.Load())
		if locked.Load() < 500 {
			t.Errorf("only %d locks in a minute", locked.Load())
		}
	})
}

// TestSessionLost: a session is partitioned from the cluster. It reports its locks as lost before another session can get
// them.
func TestSessionLost(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 4}, func(t *testing.T, c *sim.Cluster) {
		a, doneA := newSession(t, c, "a", concurrency.TTL(5*time.Second))
		defer doneA()
		b, doneB := newSession(t, c, "b", concurrency.TTL(5*time.Second))
		defer doneB()

		held, err := a.Mutex("m").Lock(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		if _, err := b.Mutex("m").TryLock(t.Context()); !errors.Is(err, client.ErrLockHeld) {
			t.Fatalf("tried: %v", err)
		}

		time.Sleep(30 * time.Second) // the session renews its lease
		select {
		case <-held.Lost():
			t.Fatal("a session was lost although it could renew its lease")
		default:
		}

		began := time.Now()
		var lost atomic.Pointer[time.Time]
		var watching sync.WaitGroup
		watching.Go(func() {
			<-held.Lost()
			now := time.Now()
			lost.Store(&now)
		})

		c.Net.Partition([]string{"a"}, c.Names())
		next, err := b.Mutex("m").Lock(timeoutContext(t, time.Minute))
		if err != nil {
			t.Fatal(err)
		}
		if lostAt := lost.Load(); lostAt == nil {
			t.Error("another session has the lock before the first one has reported its loss")
		} else {
			t.Logf("lost after %v, acquired by the other session after %v", lostAt.Sub(began), time.Since(began))
		}
		if !errors.Is(a.Err(), concurrency.ErrSessionLost) || next.Token() <= held.Token() {
			t.Errorf("session: %v; tokens %d and %d", a.Err(), held.Token(), next.Token())
		}
		if _, err := a.Mutex("other").Lock(t.Context()); !errors.Is(err, concurrency.ErrSessionLost) {
			t.Errorf("lock in a lost session: %v", err)
		}

		c.Net.Heal()
		watching.Wait()
		if err := held.Unlock(t.Context()); !errors.Is(err, concurrency.ErrLockLost) {
			t.Errorf("unlock of a lost lock: %v", err)
		}
	})
}

// TestCloseSessionWhilePartitioned: a session can be closed while it is partitioned, even if it holds a lock. Close does not
// wait for the cluster, because the lease expires by itself.
func TestCloseSessionWhilePartitioned(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 4}, func(t *testing.T, c *sim.Cluster) {
		const ttl = 5 * time.Second
		s, done := newSession(t, c, "a", concurrency.TTL(ttl))
		defer done()
		held, err := s.Mutex("m").Lock(t.Context())
		if err != nil {
			t.Fatal(err)
		}

		c.Net.Partition([]string{"a"}, c.Names())
		defer time.AfterFunc(10*time.Minute, c.Net.Heal).Stop()
		if err := held.Unlock(timeoutContext(t, time.Second)); err == nil {
			t.Fatal("unlocked without a cluster")
		}

		began := time.Now()
		_ = s.Close(context.Background()) // an error is expected, because the lock could not be released
		if elapsed := time.Since(began); elapsed > time.Minute {
			t.Errorf("closing the session took %v", elapsed)
		}
		c.Net.Heal()
	})
}

// TestForcedRelease: if a lock is taken away by force, the context of its holder ends.
func TestForcedRelease(t *testing.T) {
	runInCluster(t, sim.Config{}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a")
		defer done()
		err := s.Mutex("m").Do(t.Context(), func(ctx context.Context, token uint64) error {
			if n, err := s.Client().ForceReleaseLock(t.Context(), "m", token); n != 1 || err != nil {
				t.Errorf("released by force: %d, %v", n, err)
			}
			select {
			case <-ctx.Done():
				return context.Cause(ctx)
			case <-time.After(10 * time.Second):
				return errors.New("the context did not end")
			}
		})
		if !errors.Is(err, concurrency.ErrLockLost) {
			t.Errorf("do: %v", err)
		}

		// A lock request that times out leaves no ticket behind.
		held, err := s.Mutex("m").Lock(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		if _, err := s.Mutex("m").Lock(timeoutContext(t, 3*time.Second)); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("lock with a timeout: %v", err)
		}
		time.Sleep(time.Second)
		expectQueue(t, s.Client(), "m", []string{lockHolder(t, s.Client(), "m")}, nil)
		if err := held.Unlock(t.Context()); err != nil {
			t.Error(err)
		}
	})
}

// TestLockTimeoutWhilePartitioned: a session stops waiting for a lock while it is partitioned, so it cannot remove its ticket
// immediately. When the network is back, the ticket is removed and blocks no other session.
func TestLockTimeoutWhilePartitioned(t *testing.T) {
	runInCluster(t, sim.Config{}, func(t *testing.T, c *sim.Cluster) {
		a, doneA := newSession(t, c, "a", concurrency.TTL(time.Minute))
		defer doneA()
		b, doneB := newSession(t, c, "b")
		defer doneB()
		held, err := b.Mutex("m").Lock(t.Context())
		if err != nil {
			t.Fatal(err)
		}

		time.AfterFunc(time.Second, func() { c.Net.Partition([]string{"a"}, c.Names()) })
		if _, err := a.Mutex("m").Lock(timeoutContext(t, 2*time.Second)); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("lock with a timeout: %v", err)
		}

		time.Sleep(30 * time.Second)
		c.Net.Heal()
		if err := held.Unlock(t.Context()); err != nil {
			t.Fatal(err)
		}
		if _, err := b.Mutex("m").Lock(timeoutContext(t, 10*time.Second)); err != nil {
			t.Errorf("lock after all others have left: %v", err)
		}
		if a.Err() != nil {
			t.Errorf("the session that was partitioned: %v", a.Err())
		}
	})
}

// lockHolder returns the owner that holds a lock alone.
func lockHolder(t *testing.T, cl *client.Client, name string) string {
	h, _ := lockQueue(t, cl, name)
	if len(h) != 1 {
		t.Fatalf("%q is held by %q", name, h)
	}
	return h[0]
}

func TestSharedRecipes(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 4}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a")
		defer done()
		rw := s.RWMutex("rw")
		r1, err1 := rw.RLock(t.Context())
		r2, err2 := rw.TryRLock(t.Context())
		if err1 != nil || err2 != nil {
			t.Fatal(err1, err2)
		}
		if _, err := rw.TryLock(t.Context()); !errors.Is(err, client.ErrLockHeld) {
			t.Errorf("write lock alongside readers: %v", err)
		}
		if err := errors.Join(r1.Unlock(t.Context()), r2.Unlock(t.Context())); err != nil {
			t.Fatal(err)
		}

		w, err := rw.Lock(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		if _, err := rw.TryRLock(t.Context()); !errors.Is(err, client.ErrLockHeld) {
			t.Errorf("read lock alongside a writer: %v", err)
		}
		if err := w.Unlock(t.Context()); err != nil {
			t.Fatal(err)
		}

		sem := s.Semaphore("sem", 3)
		var peak, holders atomic.Int64
		var wg sync.WaitGroup
		for range 10 {
			wg.Go(func() {
				h, err := sem.Acquire(t.Context())
				if err != nil {
					t.Error(err)
					return
				}
				n := holders.Add(1)
				for m := peak.Load(); n > m && !peak.CompareAndSwap(m, n); m = peak.Load() {
				}
				time.Sleep(time.Second)
				holders.Add(-1)
				if err := h.Unlock(t.Context()); err != nil {
					t.Error(err)
				}
			})
		}

		wg.Wait()
		if peak.Load() != 3 {
			t.Errorf("a semaphore of 3 had %d holders", peak.Load())
		}
		if _, err := s.Semaphore("none", 0).Acquire(t.Context()); !errors.Is(err, client.ErrInvalid) {
			t.Errorf("semaphore of 0: %v", err)
		}
	})
}

// TestElection: an election has at most one leader at a time. Observers see each leader and each value, and also when
// there is no leader.
func TestElection(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 4}, func(t *testing.T, c *sim.Cluster) {
		a, doneA := newSession(t, c, "a")
		b, doneB := newSession(t, c, "b")
		defer doneB()

		ctx, cancel := context.WithCancel(t.Context())
		var observing sync.WaitGroup
		var seen []string
		observing.Go(func() {
			for leader, err := range b.Election("e").Observe(ctx) {
				if err != nil {
					break
				}
				seen = append(seen, string(leader.Value))
			}
		})
		time.Sleep(time.Second)

		first, err := a.Election("e").Campaign(t.Context(), []byte("a"))
		if err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)
		if err := first.Proclaim(t.Context(), []byte("a2")); err != nil {
			t.Fatal(err)
		}
		if current, err := b.Election("e").Leader(t.Context()); err != nil || string(current.Value) != "a2" || current.Token != first.Token() {
			t.Errorf("leader is %+v, %v", current, err)
		}

		time.Sleep(time.Second)
		doneA() // closing the session resigns
		time.Sleep(time.Second)
		if err := first.Proclaim(t.Context(), nil); err == nil {
			t.Error("proclaimed after the end")
		}

		second, err := b.Election("e").Campaign(t.Context(), []byte("b"))
		if err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)
		if err := second.Resign(t.Context()); err != nil {
			t.Fatal(err)
		}
		if err := second.Proclaim(t.Context(), nil); !errors.Is(err, concurrency.ErrNotLeader) {
			t.Errorf("proclaimed after resigning: %v", err)
		}

		time.Sleep(time.Second)
		cancel()
		observing.Wait()
		if want := []string{"", "a", "a2", "", "b", ""}; !slices.Equal(seen, want) {
			t.Errorf("observed %q, want %q", seen, want)
		}
	})
}

func TestBarriers(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 4}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a")
		defer done()
		bar := s.Barrier("gate")
		if err := bar.Hold(t.Context()); err != nil {
			t.Fatal(err)
		}
		if err := bar.Hold(t.Context()); !errors.Is(err, client.ErrConditionFailed) {
			t.Errorf("held twice: %v", err)
		}

		began := time.Now()
		time.AfterFunc(5*time.Second, func() {
			if err := bar.Release(t.Context()); err != nil {
				t.Error(err)
			}
		})
		if err := bar.Wait(t.Context()); err != nil || time.Since(began) < 5*time.Second {
			t.Errorf("waited %v: %v", time.Since(began), err)
		}

		for range 3 { // a double barrier can be used several times
			var wg sync.WaitGroup
			var arrived, leaving atomic.Int64
			for i := range 5 {
				wg.Go(func() {
					b := s.DoubleBarrier("double", 5)
					time.Sleep(time.Duration(i) * time.Second)
					arrived.Add(1)
					if err := b.Enter(t.Context()); err != nil {
						t.Error(err)
					}
					if arrived.Load() != 5 {
						t.Error("entered before the last session arrived")
					}

					time.Sleep(time.Duration(i) * time.Second)
					leaving.Add(1)
					if err := b.Leave(t.Context()); err != nil {
						t.Error(err)
					}
					if leaving.Load() != 5 {
						t.Error("left before the last session was ready to leave")
					}
				})
			}
			wg.Wait()
		}
	})
}

func TestOnce(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 4}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a")
		defer done()

		var ran atomic.Int64
		var wg sync.WaitGroup
		for i := range 6 {
			wg.Go(func() {
				err := s.Once(t.Context(), "job", func(context.Context, uint64) error {
					if ran.Add(1) == 1 {
						return errors.New("the first one fails")
					}
					time.Sleep(time.Second)
					return nil
				})
				if err != nil && err.Error() != "the first one fails" {
					t.Errorf("client %d: %v", i, err)
				}
			})
		}

		wg.Wait()
		if ran.Load() != 2 {
			t.Errorf("ran %d times, want twice", ran.Load())
		}
	})
}

func TestQueue(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 4}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a")
		defer done()
		q := s.Queue("q", concurrency.Visibility(4*time.Second), concurrency.MaxAttempts(2))
		if _, err := q.TryPop(t.Context()); !errors.Is(err, concurrency.ErrQueueEmpty) {
			t.Fatalf("popped from an empty queue: %v", err)
		}
		for i := range 5 {
			if err := q.Push(t.Context(), fmt.Append(nil, i)); err != nil {
				t.Fatal(err)
			}
		}

		pop := func(value string, attempts int) concurrency.Message {
			t.Helper()
			m, err := q.Pop(timeoutContext(t, 30*time.Second))
			if err != nil || string(m.Value) != value || m.Attempts != attempts {
				t.Fatalf("popped %+v, %v; want %q at attempt %d", m, err, value, attempts)
			}
			return m
		}

		m0, m1 := pop("0", 1), pop("1", 1)
		if err := q.Ack(t.Context(), m0.ID); err != nil {
			t.Fatal(err)
		}
		if err := q.Ack(t.Context(), m0.ID); !errors.Is(err, concurrency.ErrNotTaken) {
			t.Fatalf("acknowledged twice: %v", err)
		}
		if d, err := q.Depth(t.Context()); err != nil || d != (concurrency.Depth{Waiting: 3, Taken: 1}) {
			t.Fatalf("depth is %+v, %v", d, err)
		}

		if err := q.Nack(t.Context(), m1.ID); err != nil {
			t.Fatal(err)
		}
		m1 = pop("1", 2)
		m2 := pop("2", 1)
		if err := q.Nack(t.Context(), m1.ID); err != nil { // the second failure makes it a dead letter
			t.Fatal(err)
		}
		if dead, err := q.Dead(t.Context(), 10); err != nil || len(dead) != 1 || string(dead[0].Value) != "1" {
			t.Fatalf("dead letters are %+v, %v", dead, err)
		}

		pop("3", 1)
		pop("4", 1)
		time.Sleep(2 * time.Second)
		if _, err := q.TryPop(t.Context()); !errors.Is(err, concurrency.ErrQueueEmpty) {
			t.Fatalf("popped a taken message: %v", err)
		}
		time.Sleep(5 * time.Second)
		pop("2", 2)
		if err := q.Ack(t.Context(), m2.ID); !errors.Is(err, concurrency.ErrNotTaken) {
			t.Fatalf("ack of a message that was redelivered to another worker: %v", err)
		}

		p := s.PriorityQueue("p")
		for i, priority := range []int{0, 5, 9, 5, 0} {
			if err := p.Push(t.Context(), fmt.Append(nil, i), priority); err != nil {
				t.Fatal(err)
			}
		}
		for _, want := range []string{"2", "1", "3", "0", "4"} {
			m, err := p.TryPop(t.Context())
			if err != nil || string(m.Value) != want {
				t.Fatalf("popped %+v, %v; want %s", m, err, want)
			}
		}
		if err := p.Push(t.Context(), nil, 10); !errors.Is(err, client.ErrInvalid) {
			t.Errorf("priority 10: %v", err)
		}
	})
}
