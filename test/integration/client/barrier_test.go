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
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestBarrierAfterTimeout: a session whose Enter timed out is no longer counted, so the next one does not enter alone.
func TestBarrierAfterTimeout(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 4, Latency: time.Millisecond}, func(t *testing.T, c *sim.Cluster) {
		a, doneA := newSession(t, c, "a")
		defer doneA()
		b, doneB := newSession(t, c, "b")
		defer doneB()
		for round := range 20 {
			name := fmt.Sprint("b", round)
			if err := a.DoubleBarrier(name, 2).Enter(timeoutContext(t, 100*time.Millisecond)); !errors.Is(err, context.DeadlineExceeded) {
				t.Fatalf("the first of two sessions: %v", err)
			}
			if err := b.DoubleBarrier(name, 2).Enter(timeoutContext(t, 300*time.Millisecond)); err == nil {
				t.Fatalf("round %d: the second session entered, although the first one had timed out", round)
			}
		}
	})
}

// TestBarrierAllOrNone: two sessions enter a barrier, and one of them times out at varying times. Either both enter
// or neither.
func TestBarrierAllOrNone(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 2, Latency: 2 * time.Millisecond}, func(t *testing.T, c *sim.Cluster) {
		a, doneA := newSession(t, c, "a")
		defer doneA()
		b, doneB := newSession(t, c, "b")
		defer doneB()

		entered, timedOut := 0, 0
		for timeout := range 60 {
			name := fmt.Sprint("b", timeout)
			var errs [2]error
			var wg sync.WaitGroup
			wg.Go(func() {
				errs[0] = a.DoubleBarrier(name, 2).Enter(timeoutContext(t, time.Duration(timeout)*time.Millisecond))
			})
			wg.Go(func() {
				time.Sleep(20 * time.Millisecond)
				errs[1] = b.DoubleBarrier(name, 2).Enter(timeoutContext(t, 3*time.Second))
			})
			wg.Wait()

			switch {
			case errs[0] == nil && errs[1] == nil:
				entered++
			case errs[0] != nil && errs[1] != nil:
				timedOut++
			default:
				t.Errorf("with a timeout of %d ms: %v, %v", timeout, errs[0], errs[1])
			}
		}

		if entered == 0 || timedOut == 0 {
			t.Errorf("both entered %d times, and neither %d times; want some of each", entered, timedOut)
		}
	})
}

// TestBarrierNamePrefix: a session in the barrier "x}/y" does not count for the barrier "x", although the keys of both
// begin alike.
func TestBarrierNamePrefix(t *testing.T) {
	runInCluster(t, sim.Config{}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a")
		defer done()
		if err := s.DoubleBarrier("x}/y", 1).Enter(timeoutContext(t, time.Minute)); err != nil {
			t.Fatal(err)
		}
		if err := s.DoubleBarrier("x", 2).Enter(timeoutContext(t, time.Second)); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("the first of two sessions entered: %v", err)
		}
	})
}

// TestLeaveByNewBarrier: a session can leave a barrier through another DoubleBarrier value than it entered by. Leaving
// a second time fails immediately.
func TestLeaveByNewBarrier(t *testing.T) {
	runInCluster(t, sim.Config{}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a")
		defer done()
		if err := s.DoubleBarrier("b", 1).Enter(timeoutContext(t, time.Minute)); err != nil {
			t.Fatal(err)
		}
		if err := s.DoubleBarrier("b", 1).Leave(timeoutContext(t, time.Minute)); err != nil {
			t.Errorf("leave: %v", err)
		}
		if err := s.DoubleBarrier("b", 1).Leave(timeoutContext(t, time.Minute)); !errors.Is(err, concurrency.ErrNotEntered) {
			t.Errorf("leave again: %v", err)
		}
	})
}

// TestBarrierTimeoutWhilePartitioned: a session times out while it is partitioned, so it cannot remove itself from the barrier.
// The error says that it may still be counted. Once the network is back, it is removed.
func TestBarrierTimeoutWhilePartitioned(t *testing.T) {
	runInCluster(t, sim.Config{}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a", concurrency.TTL(time.Minute))
		defer done()
		entering := make(chan error, 1)
		go func() { entering <- s.DoubleBarrier("b", 2).Enter(timeoutContext(t, 3*time.Second)) }()
		time.Sleep(time.Second)
		c.Net.Partition([]string{"a"}, c.Names())
		if err := <-entering; !errors.Is(err, client.ErrOutcomeUnknown) || !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("timed out while partitioned: %v", err)
		}
		c.Net.Heal()
		time.Sleep(20 * time.Second)
		other, done := newSession(t, c, "b")
		defer done()
		if err := other.DoubleBarrier("b", 2).Enter(timeoutContext(t, time.Second)); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("entered together with a session that had timed out: %v", err)
		}
	})
}

// TestBarrierRequestExpired: a participant whose Enter has failed is removed even if the cluster has forgotten the outcome
// of its write.
func TestBarrierRequestExpired(t *testing.T) {
	retention := shard.DefaultRetention
	retention.Dedupe = 10 * time.Second

	for name, timeout := range map[string]time.Duration{"settle": time.Second, "retry": 4 * time.Minute} {
		t.Run(name, func(t *testing.T) {
			runInCluster(t, sim.Config{Nodes: 1, Shards: 1, Retention: retention}, func(t *testing.T, c *sim.Cluster) {
				s, done := newSession(t, c, "a", concurrency.TTL(time.Hour))
				defer done()
				other, otherDone := newSession(t, c, "b")
				defer otherDone()
				_, err := s.Lease(t.Context())
				requireErrorIs(t, err, nil)

				// Lose the response, and stay partitioned until the outcome is forgotten.
				c.Net.Block("n1", "a")
				entering := make(chan error, 1)
				go func() { entering <- s.DoubleBarrier("b", 2).Enter(timeoutContext(t, timeout)) }()
				time.Sleep(500 * time.Millisecond)
				c.Net.ResetConns("a", "n1")
				for range 30 {
					time.Sleep(5 * time.Second)
					putAll(t, other.Client(), "value", "key")
				}
				c.Net.Heal()
				if err := <-entering; !errors.Is(err, client.ErrOutcomeUnknown) {
					t.Errorf("got %v, want an unknown outcome", err)
				}

				time.Sleep(time.Minute)
				requireErrorIs(t, other.DoubleBarrier("b", 2).Enter(timeoutContext(t, time.Second)), context.DeadlineExceeded)
			})
		})
	}
}
