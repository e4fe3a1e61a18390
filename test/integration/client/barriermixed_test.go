package client_test

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// barrierParticipant is a participant of a double barrier.
type barrierParticipant interface {
	Enter(ctx context.Context) error
	Leave(ctx context.Context) error
}

// releasedParticipant follows the protocol of releases up to 1.1: it counts all keys of the barrier, except nested ones.
type releasedParticipant struct {
	client      *client.Client
	prefix, key string
	size        int
}

func (p releasedParticipant) Enter(ctx context.Context) error {
	return p.executeAndWait(ctx, client.OpPut(p.key, nil), func(entered int) bool { return entered >= p.size })
}

func (p releasedParticipant) Leave(ctx context.Context) error {
	return p.executeAndWait(ctx, client.OpDelete(p.key), func(entered int) bool { return entered == 0 })
}

func (p releasedParticipant) executeAndWait(ctx context.Context, op client.Op, enough func(entered int) bool) error {
	res, err := p.client.Txn(ctx, client.Txn{Then: []client.Op{op, client.OpRange(client.Prefix(p.prefix))}})
	if err != nil {
		return err
	}

	entered := 0
	add := func(key string, n int) {
		if !strings.Contains(key[len(p.prefix):], "}/") {
			entered += n
		}
	}
	for _, kv := range res.Results[1].KVs {
		add(kv.Key, 1)
	}
	if enough(entered) {
		return nil
	}

	for update, err := range p.client.Watch(ctx, client.Prefix(p.prefix), client.FromRevision(res.Revision+1)) {
		if err != nil {
			return err
		}
		for _, ev := range update.Events {
			if ev.Deleted {
				add(ev.KV.Key, -1)
			} else if ev.KV.Version == 1 {
				add(ev.KV.Key, 1)
			}
			if enough(entered) {
				return nil
			}
		}
	}
	return ctx.Err()
}

// passTogether makes one call after the other, and checks that all of them return after the last one has begun.
func passTogether(t *testing.T, what string, participants []barrierParticipant, call func(barrierParticipant, context.Context) error) {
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

// TestBarrierWithReleasedClients: current and released clients share a barrier, in any order of arrival. It can be used again,
// and leaves no key behind. The empty name has no tag, so its keys are on several shards.
func TestBarrierWithReleasedClients(t *testing.T) {
	const size = 3
	runInCluster(t, sim.Config{Nodes: 1, Shards: 2, Latency: time.Millisecond}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a")
		defer done()

		for _, name := range []string{"b", ""} {
			prefix := "barrier/{" + name + "}/"
			for released := range 1 << size {
				var participants []barrierParticipant
				for i := range size {
					if released&(1<<i) != 0 {
						participants = append(participants, releasedParticipant{s.Client(), prefix, fmt.Sprint(prefix, "host-", i), size})
					} else {
						participants = append(participants, s.DoubleBarrier(name, size))
					}
				}
				passTogether(t, fmt.Sprintf("enter %q with released clients %03b", name, released), participants, barrierParticipant.Enter)
				passTogether(t, fmt.Sprintf("leave %q with released clients %03b", name, released), participants, barrierParticipant.Leave)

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
			participants := []barrierParticipant{s.DoubleBarrier(name, 3), s.DoubleBarrier(name, 3), s.DoubleBarrier(name, size)}
			passTogether(t, "enter", participants, barrierParticipant.Enter)
			passTogether(t, "leave", participants, barrierParticipant.Leave)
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
		passTogether(t, "enter", []barrierParticipant{a, dying.DoubleBarrier("b", 2)}, barrierParticipant.Enter)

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
		passTogether(t, "enter", []barrierParticipant{a, b}, barrierParticipant.Enter)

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
