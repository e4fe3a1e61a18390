package client_test

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestMoreWaitersThanStreams: a client that starts more waits concurrently than a connection has streams can still read,
// renew and unlock, and all waits end. At full length, each waiter has a lock request and a lease of its own.
func TestMoreWaitersThanStreams(t *testing.T) {
	const waiters = 16_500
	runInCluster(t, sim.Config{Nodes: 1}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a", concurrency.TTL(3*time.Second))
		defer done()
		cl := s.Client()
		held, err := s.Mutex("hot").Lock(t.Context())
		if err != nil {
			t.Fatal(err)
		}

		ctx := timeoutContext(t, time.Minute)
		wait := func() error { return cl.AwaitLockEnd(ctx, "hot", held.Token()) }
		if !testing.Short() {
			wait = func() error {
				_, err := s.RWMutex("hot").RLock(ctx)
				return err
			}
		}

		errs := make([]error, waiters)
		var wg sync.WaitGroup
		for i := range errs {
			wg.Go(func() { errs[i] = wait() })
		}
		time.Sleep(4 * time.Second)

		if _, err := cl.Count(timeoutContext(t, time.Second)); err != nil {
			t.Errorf("Count: %v", err)
		}
		if err := s.Err(); err != nil {
			t.Errorf("session: %v", err)
		}
		if err := held.Unlock(timeoutContext(t, time.Second)); err != nil {
			t.Errorf("Unlock: %v", err)
		}

		wg.Wait()
		if err := cmp.Or(errs...); err != nil {
			t.Errorf("waiter: %v", err)
		}
	})
}

// openConn decrements open when it is closed.
type openConn struct {
	net.Conn
	once sync.Once
	open *atomic.Int64
}

func (c *openConn) Close() error {
	c.once.Do(func() { c.open.Add(-1) })
	return c.Conn.Close()
}

// TestOverflowWaitsFollowLeader: waits on an additional connection move to the next leader if theirs stops responding,
// and the connection is closed when they have ended.
func TestOverflowWaitsFollowLeader(t *testing.T) {
	runInCluster(t, sim.Config{}, func(t *testing.T, c *sim.Cluster) {
		var open atomic.Int64
		cl, done := connect(t, c, client.Config{Dial: func(ctx context.Context, addr string) (net.Conn, error) {
			conn, err := c.Net.Host(clientHost).Dial(ctx, addr)
			if err != nil {
				return nil, err
			}
			open.Add(1)
			return &openConn{Conn: conn, open: &open}, nil
		}})
		defer done()

		f, leader := acquireFence(t, cl, "hot"), leaderOf(t, cl, "hot")
		errs := make([]error, 1100)
		var wg sync.WaitGroup
		startWaits := func(ctx context.Context) {
			for i := range errs {
				wg.Go(func() { errs[i] = cl.AwaitLockEnd(ctx, f.Lock, f.Token) })
			}
			time.Sleep(time.Second)
		}

		before := open.Load()
		startWaits(timeoutContext(t, 2*time.Second))
		if got := open.Load(); got != before+1 {
			t.Errorf("%d connections with %d waits, want %d", got, len(errs), before+1)
		}
		wg.Wait()
		time.Sleep(2 * time.Second)
		if got := open.Load(); got != before {
			t.Errorf("%d connections after the waits, want %d", got, before)
		}

		startWaits(timeoutContext(t, 20*time.Second))
		c.Net.SetPaused(leader, true)
		defer c.Net.SetPaused(leader, false)
		if err := cl.ReleaseLock(t.Context(), f.Lock, f.Token); err != nil {
			t.Error(err)
		}
		wg.Wait()
		if err := cmp.Or(errs...); err != nil {
			t.Errorf("wait at a paused leader: %v", err)
		}
	})
}

// TestSessionWithSlowRenewals: a session survives if each renewal takes more than a third of its TTL.
func TestSessionWithSlowRenewals(t *testing.T) {
	runInCluster(t, sim.Config{Nodes: 1}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a", concurrency.TTL(time.Second))
		defer done()
		if _, err := s.Mutex("m").Lock(t.Context()); err != nil {
			t.Fatal(err)
		}
		c.Net.SetLatency(c.Names()[0], "a", 400*time.Millisecond)
		time.Sleep(10 * time.Second)
		if err := s.Err(); err != nil {
			t.Error(err)
		}
	})
}

// TestSessionsSurvivePausedNode: sessions with a TTL of 5 s survive the pause of a node, at whichever point between two
// renewals it begins, even if all responses are slow. A renewal has 2.8 s from when it is due. That has to cover the election
// and several round trips to find the new leader, which does not always work with a latency of 700 ms.
func TestSessionsSurvivePausedNode(t *testing.T) {
	for _, latency := range []time.Duration{time.Millisecond, 400 * time.Millisecond} {
		t.Run(latency.String(), func(t *testing.T) {
			runInCluster(t, sim.Config{Shards: 3}, func(t *testing.T, c *sim.Cluster) {
				cl, done := connect(t, c, client.Config{})
				defer done()
				leader := leaderOf(t, cl, "m")

				sessions := make([]*concurrency.Session, 12)
				for i := range sessions {
					s, done := newSession(t, c, "a", concurrency.TTL(5*time.Second))
					defer done()
					if _, err := s.Mutex(fmt.Sprint("{m}", i)).Lock(t.Context()); err != nil {
						t.Fatal(err)
					}
					sessions[i] = s
					time.Sleep(200 * time.Millisecond)
				}

				for _, node := range c.Names() {
					c.Net.SetLatency(node, "a", latency)
				}
				time.Sleep(3 * time.Second)
				c.Net.SetPaused(leader, true)
				time.Sleep(6 * time.Second)
				c.Net.SetPaused(leader, false)

				for i, s := range sessions {
					if err := s.Err(); err != nil {
						t.Errorf("session %d: %v", i, err)
					}
				}
			})
		})
	}
}

// TestSessionOfBusyClient: renewals do not wait behind the client's other operations, even beyond Config.MaxPending.
func TestSessionOfBusyClient(t *testing.T) {
	runInCluster(t, sim.Config{Nodes: 1}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSessionWithConfig(t, c, "a", client.Config{MaxPending: 2}, concurrency.TTL(time.Second))
		defer done()
		c.Net.SetLatency(c.Names()[0], "a", 100*time.Millisecond)

		ctx := timeoutContext(t, time.Minute)
		errs := make([]error, 60) // these take several TTLs
		var wg sync.WaitGroup
		for i := range errs {
			wg.Go(func() { _, errs[i] = s.Mutex(fmt.Sprint("m", i)).Lock(ctx) })
		}
		wg.Wait()
		if err := cmp.Or(cmp.Or(errs...), s.Err()); err != nil {
			t.Error(err)
		}
	})
}
