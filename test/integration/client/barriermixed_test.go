package client_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/integration/sim"
)

type barrierCall = func(concurrency.DoubleBarrier, context.Context) error

// passTogether makes one call after the other, and checks that all of them return after the last one has begun.
func passTogether(t *testing.T, what string, participants []concurrency.DoubleBarrier, call barrierCall) {
	t.Helper()
	results := make(chan error, len(participants))
	for i, p := range participants {
		if len(results) > 0 {
			t.Fatalf("%s: got %v after %d participants, want to wait for %d", what, <-results, i, len(participants))
		}
		go func() { results <- call(p, timeoutContext(t, 5*time.Second)) }()
		time.Sleep(100 * time.Millisecond)
	}

	// An Enter that times out also succeeds if the barrier was full, so its result alone proves nothing.
	time.Sleep(time.Second)
	if len(results) < len(participants) {
		t.Errorf("%s: %d of %d participants have passed after a second, want all", what, len(results), len(participants))
	}
	for range participants {
		if err := <-results; err != nil {
			t.Fatalf("%s: %v", what, err)
		}
	}
}

// TestBarrierIsReusable: a barrier can be used again, and leaves no key behind. The empty name has no tag, so its keys are on
// several shards.
func TestBarrierIsReusable(t *testing.T) {
	const size = 3
	runInCluster(t, sim.Config{Nodes: 1, Shards: 2, Latency: time.Millisecond}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a")
		defer done()

		for _, name := range []string{"b", ""} {
			prefix := "barrier/{" + name + "}/"
			for range 3 {
				var participants []concurrency.DoubleBarrier
				for range size {
					participants = append(participants, s.DoubleBarrier(name, size))
				}
				passTogether(t, fmt.Sprintf("enter %q", name), participants, concurrency.DoubleBarrier.Enter)
				passTogether(t, fmt.Sprintf("leave %q", name), participants, concurrency.DoubleBarrier.Leave)

				left, err := s.Client().Count(t.Context(), client.Prefix(prefix))
				requireErrorIs(t, err, nil)
				if left.Count != 0 {
					t.Errorf("got %d keys after all have left, want none", left.Count)
				}
			}
		}
	})
}

// TestBarrierWithDifferentSizes: a participant counts those that were given another size.
func TestBarrierWithDifferentSizes(t *testing.T) {
	runInCluster(t, sim.Config{Nodes: 1, Latency: time.Millisecond}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a")
		defer done()
		for _, size := range []int{1, 2} {
			name := fmt.Sprint("b", size)
			participants := []concurrency.DoubleBarrier{s.DoubleBarrier(name, 3), s.DoubleBarrier(name, 3), s.DoubleBarrier(name, size)}
			passTogether(t, "enter", participants, concurrency.DoubleBarrier.Enter)
			passTogether(t, "leave", participants, concurrency.DoubleBarrier.Leave)
		}
	})
}

// TestLeaveAfterDeath: Leave returns when the last participant's session ends.
func TestLeaveAfterDeath(t *testing.T) {
	runInCluster(t, sim.Config{Nodes: 1, Latency: time.Millisecond}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a")
		defer done()
		dying, dyingDone := newSession(t, c, "b", concurrency.TTL(2*time.Second))
		defer dyingDone()
		a := s.DoubleBarrier("b", 2)
		passTogether(t, "enter", []concurrency.DoubleBarrier{a, dying.DoubleBarrier("b", 2)}, concurrency.DoubleBarrier.Enter)

		c.Net.Partition([]string{"b"}, c.Names())
		defer c.Net.Heal()
		requireErrorIs(t, a.Leave(timeoutContext(t, 500*time.Millisecond)), context.DeadlineExceeded)
		requireErrorIs(t, a.Leave(timeoutContext(t, 10*time.Second)), nil)
	})
}

// TestLeaveBeforeNextUse: Leave returns if the barrier was empty, even if it is in use again before any event arrives.
func TestLeaveBeforeNextUse(t *testing.T) {
	runInCluster(t, sim.Config{Nodes: 1, Latency: time.Millisecond}, func(t *testing.T, c *sim.Cluster) {
		slow, slowDone := newSession(t, c, "slow")
		defer slowDone()
		fast, fastDone := newSession(t, c, "fast")
		defer fastDone()
		a, b := slow.DoubleBarrier("b", 2), fast.DoubleBarrier("b", 2)
		passTogether(t, "enter", []concurrency.DoubleBarrier{a, b}, concurrency.DoubleBarrier.Enter)

		left, entered := make(chan error, 1), make(chan error, 1)
		go func() { left <- a.Leave(timeoutContext(t, 5*time.Second)) }()
		time.Sleep(100 * time.Millisecond)
		c.Net.Block("n1", "slow")
		requireErrorIs(t, b.Leave(t.Context()), nil)
		go func() { entered <- b.Enter(timeoutContext(t, 10*time.Second)) }()
		time.Sleep(100 * time.Millisecond)
		c.Net.Heal()

		requireErrorIs(t, <-left, nil)
		requireErrorIs(t, a.Enter(timeoutContext(t, time.Second)), nil)
		requireErrorIs(t, <-entered, nil)
	})
}
