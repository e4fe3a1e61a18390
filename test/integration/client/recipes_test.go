package client_test

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/limits"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestDelayAfterLostSession: a session is lost, and its process can immediately reach the cluster again. No other session
// may get its lock before the lease and the requested delay have expired, because the process may still be working under
// the lock.
func TestDelayAfterLostSession(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 4}, func(t *testing.T, c *sim.Cluster) {
		const ttl, delay = 10 * time.Second, 5 * time.Second
		a, doneA := newSession(t, c, "a", concurrency.TTL(ttl))
		b, doneB := newSession(t, c, "b")
		defer doneB()
		held, err := a.Mutex("m", concurrency.Delay(delay)).Lock(t.Context())
		if err != nil {
			t.Fatal(err)
		}

		c.Net.Partition([]string{"a"}, c.Names())
		<-held.Lost()
		lost := time.Now()
		c.Net.Heal()
		doneA()

		if _, err := b.Mutex("m").Lock(timeoutContext(t, time.Minute)); err != nil {
			t.Fatal(err)
		}
		if elapsed := time.Since(lost); elapsed < ttl/20+delay {
			t.Errorf("another session got the lock %v after it was lost", elapsed)
		}
	})
}

// TestReentrantResponseLost: an owner holds a lock twice, and unlocks it once. The response is lost, so the client retries
// the request. The lock must still be held once.
func TestReentrantResponseLost(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 4}, func(t *testing.T, c *sim.Cluster) {
		a, doneA := newSession(t, c, "a", concurrency.TTL(time.Minute))
		defer doneA()
		b, doneB := newSession(t, c, "b")
		defer doneB()
		m := a.Mutex("m", concurrency.Reentrant("me"))
		outer, err1 := m.Lock(t.Context())
		inner, err2 := m.Lock(t.Context())
		if err1 != nil || err2 != nil || outer.Token() != inner.Token() {
			t.Fatal(err1, err2)
		}

		for _, node := range c.Names() {
			c.Net.Block(node, "a")
		}
		if err := inner.Unlock(timeoutContext(t, time.Second)); !errors.Is(err, client.ErrOutcomeUnknown) {
			t.Errorf("unlocked without a response: %v", err)
		}
		c.Net.Heal()
		time.Sleep(20 * time.Second)

		if _, err := b.Mutex("m").TryLock(t.Context()); !errors.Is(err, client.ErrLockHeld) {
			t.Errorf("try of a lock that is still held: %v", err)
		}
		if err := outer.Unlock(t.Context()); err != nil {
			t.Error(err)
		}
		if _, err := b.Mutex("m").TryLock(t.Context()); err != nil {
			t.Errorf("try of a released lock: %v", err)
		}
	})
}

// TestTryLockWhileWaiting: TryLock never waits, even if another goroutine is waiting for the lock with the same owner.
func TestTryLockWhileWaiting(t *testing.T) {
	runInCluster(t, sim.Config{}, func(t *testing.T, c *sim.Cluster) {
		a, doneA := newSession(t, c, "a")
		defer doneA()
		b, doneB := newSession(t, c, "b")
		defer doneB()
		held, err := b.Mutex("m").Lock(t.Context())
		if err != nil {
			t.Fatal(err)
		}

		m := a.Mutex("m", concurrency.Reentrant("me"))
		var waiting sync.WaitGroup
		waiting.Go(func() {
			if _, err := m.Lock(t.Context()); err != nil {
				t.Error(err)
			}
		})
		time.Sleep(time.Second)

		if _, err := m.TryLock(timeoutContext(t, 5*time.Second)); !errors.Is(err, client.ErrLockHeld) {
			t.Errorf("tried: %v", err)
		}
		if err := held.Unlock(t.Context()); err != nil {
			t.Error(err)
		}
		waiting.Wait()
	})
}

// TestPanicUnlocks: if the function of Do panics, the lock is released.
func TestPanicUnlocks(t *testing.T) {
	runInCluster(t, sim.Config{}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a")
		defer done()
		func() {
			defer func() {
				if recover() == nil {
					t.Error("Do did not pass on the panic")
				}
			}()
			_ = s.Mutex("m").Do(t.Context(), func(context.Context, uint64) error { panic("no") })
		}()
		if _, err := s.Mutex("m").TryLock(t.Context()); err != nil {
			t.Error(err)
		}
	})
}

// TestManyCandidates: the leader of an election can be read, however many candidates there are and however large their
// values.
func TestManyCandidates(t *testing.T) {
	runInCluster(t, sim.Config{}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()
		lease := grantLease(t, cl, time.Hour, client.ForLock("e"))
		const candidates = 300
		for i := range candidates {
			requestLock(t, cl, "e", client.LockRequest{Lease: lease, Owner: fmt.Sprint(i), Value: make([]byte, limits.MaxLockValueBytes)})
		}
		state, err := cl.LockState(t.Context(), "e")
		if err != nil || len(state.Queue) < 10 || state.Queue[0].Owner != "0" || state.Waiting != candidates-1 {
			t.Errorf("%d tickets, %d wait, %v", len(state.Queue), state.Waiting, err)
		}
	})
}

// TestDoubleBarrierRounds: sessions enter and leave a double barrier many times without a pause, and always all
// together. Sessions that were closed inside the barrier do not count in the next round.
func TestDoubleBarrierRounds(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 4, Latency: time.Millisecond}, func(t *testing.T, c *sim.Cluster) {
		const participants, rounds = 4, 30
		var inside, entered atomic.Int64
		var wg sync.WaitGroup
		for i := range participants {
			s, done := newSession(t, c, fmt.Sprint("host", i))
			wg.Go(func() {
				defer done()
				b := s.DoubleBarrier("b", participants)
				for round := range int64(rounds) {
					if err := b.Enter(timeoutContext(t, time.Minute)); err != nil {
						t.Errorf("participant %d enters round %d: %v", i, round, err)
						return
					}

					inside.Add(1)
					if n := entered.Add(1); n <= round*participants || n > (round+1)*participants {
						t.Errorf("%d have entered in round %d", n, round)
					}
					time.Sleep(time.Duration(i) * time.Millisecond)
					inside.Add(-1)
					if err := b.Leave(timeoutContext(t, time.Minute)); err != nil {
						t.Errorf("participant %d leaves round %d: %v", i, round, err)
						return
					}
					if n := inside.Load(); n != 0 {
						t.Errorf("participant %d has left round %d, but %d are still inside", i, round, n)
					}
				}

				// In the last round, the session is closed without leaving.
				if err := b.Enter(timeoutContext(t, time.Minute)); err != nil {
					t.Error(err)
				}
			})
		}
		wg.Wait()

		s, done := newSession(t, c, "late")
		defer done()
		if err := s.DoubleBarrier("b", 2).Enter(timeoutContext(t, 10*time.Second)); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("the first of two sessions entered alone: %v", err)
		}
		time.Sleep(time.Second)
		retrying := s.DoubleBarrier("b", 2)
		for range 5 {
			if err := retrying.Enter(timeoutContext(t, time.Second)); !errors.Is(err, context.DeadlineExceeded) {
				t.Errorf("entered together with a session that had timed out: %v", err)
			}
		}

		// A session that has timed out can reenter immediately, and counts then.
		var entering sync.WaitGroup
		entering.Go(func() {
			if err := retrying.Enter(timeoutContext(t, 10*time.Second)); err != nil {
				t.Errorf("enter again after a timeout: %v", err)
			}
		})
		time.Sleep(time.Second)
		if err := s.DoubleBarrier("b", 2).Enter(timeoutContext(t, 10*time.Second)); err != nil {
			t.Errorf("the second of two sessions: %v", err)
		}
		entering.Wait()
	})
}

// TestDeliveryIDs: each delivery of a message has its own ID, so a late worker cannot acknowledge or return the next
// delivery.
func TestDeliveryIDs(t *testing.T) {
	runInCluster(t, sim.Config{}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a")
		defer done()
		q := s.Queue("q")
		if err := q.Push(t.Context(), []byte("m")); err != nil {
			t.Fatal(err)
		}

		first, err := q.TryPop(t.Context())
		if err == nil {
			err = q.Nack(t.Context(), first.ID)
		}
		if err != nil {
			t.Fatal(err)
		}
		second, err := q.TryPop(t.Context())
		if err != nil || second.Attempts != 2 {
			t.Fatalf("popped %+v, %v", second, err)
		}

		if err := q.Nack(t.Context(), first.ID); !errors.Is(err, concurrency.ErrNotTaken) {
			t.Errorf("nack with the ID of an earlier delivery: %v", err)
		}
		if err := q.Ack(t.Context(), first.ID); !errors.Is(err, concurrency.ErrNotTaken) {
			t.Errorf("ack with the ID of an earlier delivery: %v", err)
		}
		if err := q.Ack(t.Context(), second.ID); err != nil {
			t.Error(err)
		}

		// A queue without priorities shares its name with a priority queue, and receives its messages too.
		if err := s.PriorityQueue("q").Push(t.Context(), []byte("urgent"), 5); err != nil {
			t.Fatal(err)
		}
		if m, err := q.Pop(timeoutContext(t, 3*time.Second)); err != nil || string(m.Value) != "urgent" || m.Priority != 5 {
			t.Errorf("popped %+v, %v", m, err)
		}
	})
}

// TestPushTimeout: a push times out. If it was never sent, the error says that it will not be executed. If it was sent,
// the outcome is unknown.
func TestPushTimeout(t *testing.T) {
	runInCluster(t, sim.Config{}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a", concurrency.TTL(time.Minute))
		defer done()
		q := s.Queue("q")

		c.Net.Partition([]string{"a"}, c.Names())
		var pushing sync.WaitGroup
		for i := range 2 {
			pushing.Go(func() {
				time.Sleep(time.Duration(i) * time.Second)
				err := q.Push(timeoutContext(t, 2*time.Second), fmt.Append(nil, i))
				if !errors.Is(err, context.DeadlineExceeded) || errors.Is(err, client.ErrOutcomeUnknown) != (i == 0) {
					t.Errorf("push %d: %v", i, err)
				}
			})
		}
		pushing.Wait()

		c.Net.Heal()
		time.Sleep(20 * time.Second)
		for m, err := q.TryPop(t.Context()); !errors.Is(err, concurrency.ErrQueueEmpty); m, err = q.TryPop(t.Context()) {
			if err != nil || string(m.Value) != "0" {
				t.Fatalf("popped %+v, %v", m, err)
			}
		}
	})
}

// TestLead: Lead runs a job on the elected leader. If the leader is deposed, the job continues on the next one.
func TestLead(t *testing.T) {
	runInCluster(t, sim.Config{}, func(t *testing.T, c *sim.Cluster) {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		runs := make(chan string, 10)
		var leading sync.WaitGroup
		defer leading.Wait()
		defer cancel()

		closeSession := make(map[string]func())
		for _, host := range []string{"a", "b"} {
			s, done := newSession(t, c, host)
			closeSession[host] = done
			leading.Go(func() {
				_ = s.Election("job").Lead(ctx, nil, func(ctx context.Context, _ uint64) error {
					runs <- host
					<-ctx.Done()
					return nil
				})
			})
			time.Sleep(time.Second) // a becomes the leader, and b the next one
		}

		admin, done := connect(t, c, client.Config{})
		defer done()
		expect := func(want string) {
			t.Helper()
			select {
			case got := <-runs:
				if got != want {
					t.Fatalf("the job runs at %s, want %s", got, want)
				}
			case <-time.After(30 * time.Second):
				t.Fatalf("the job does not run, want it at %s", want)
			}
		}

		expect("a")
		for _, next := range []string{"b", "a"} {
			if _, err := admin.ForceReleaseLock(t.Context(), "job", 0); err != nil {
				t.Fatal(err)
			}
			expect(next)
			time.Sleep(2 * time.Second) // until the deposed leader is a candidate again
		}

		closeSession["a"]()
		expect("b")
		cancel()
		leading.Wait()
		closeSession["b"]()
	})
}
