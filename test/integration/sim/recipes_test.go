package sim

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// openSession returns a session that survives the delays in these tests. The caller closes it.
func openSession(t *testing.T, cl *client.Client) *concurrency.Session {
	t.Helper()
	s, err := concurrency.NewSession(cl, concurrency.TTL(time.Minute))
	noError(t, err)
	return s
}

// TestPriorityQueueBacklog: messages are delivered in order of priority even if they do not fit into one response.
func TestPriorityQueueBacklog(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		s := openSession(t, cl)
		defer s.Close(t.Context())
		q := s.PriorityQueue("jobs")
		for priority := range concurrency.MaxPriority + 1 {
			noError(t, q.Push(t.Context(), make([]byte, 900<<10), priority))
		}

		for want := concurrency.MaxPriority; want >= 0; want-- {
			m, err := q.TryPop(t.Context())
			noError(t, err)
			if m.Priority != want {
				t.Errorf("got priority %d, want %d", m.Priority, want)
			}
		}
	})
}

// TestCanceledEnterAfterOpening: Enter succeeds if the barrier has opened, even if the other participant has called Leave
// before any event arrives. That Leave waits for both.
func TestCanceledEnterAfterOpening(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		slow, fast := openSession(t, c.Connect("slow", client.Config{})), openSession(t, cl)
		defer slow.Close(t.Context())
		defer fast.Close(t.Context())
		a, b := slow.DoubleBarrier("round", 2), fast.DoubleBarrier("round", 2)
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		entered, left := make(chan error, 1), make(chan error, 1)
		go func() { entered <- a.Enter(ctx) }()
		time.Sleep(time.Second)

		c.Net.Block("n1", "slow")
		noError(t, b.Enter(t.Context()))
		go func() { left <- b.Leave(t.Context()) }()
		time.Sleep(100 * time.Millisecond)
		cancel()
		time.Sleep(10 * time.Millisecond)
		c.Net.Heal()
		noError(t, <-entered)

		time.Sleep(time.Second)
		if len(left) > 0 {
			t.Error("got a result from Leave, want it to wait for the other participant")
		}
		noError(t, a.Leave(t.Context()))
		noError(t, <-left)
	})
}

// TestBarrierOpensDuringUndo: both participants enter or neither does, at whichever step of a canceled Enter the second
// one arrives.
func TestBarrierOpensDuringUndo(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		c.Net.SetLatency("slow", "n1", 30*time.Millisecond)
		slow, fast := openSession(t, c.Connect("slow", client.Config{})), openSession(t, cl)
		defer slow.Close(t.Context())
		defer fast.Close(t.Context())

		for delay := time.Duration(0); delay < 300*time.Millisecond; delay += 10 * time.Millisecond {
			a, b := slow.DoubleBarrier(delay.String(), 2), fast.DoubleBarrier(delay.String(), 2)
			entered := make(chan error, 1)
			go func() { entered <- a.Enter(timeoutContext(t, time.Second)) }()
			time.Sleep(time.Second + delay)

			second := b.Enter(timeoutContext(t, time.Second))
			_ = b.Leave(timeoutContext(t, time.Second)) // fails, unless the first participant has removed its key
			if first := <-entered; (first == nil) != (second == nil) {
				t.Errorf("after %v: got %v and %v, want both to enter or neither", delay, first, second)
			}
		}
	})
}

// TestCanceledEnterAfterLongWait: Enter fails with a definite error even if it has waited for longer than history is kept.
func TestCanceledEnterAfterLongWait(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1, Retention: shortRetention}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		s := openSession(t, cl)
		defer s.Close(t.Context())
		entered := make(chan error, 1)
		go func() { entered <- s.DoubleBarrier("round", 2).Enter(timeoutContext(t, 3*shortRetention.History)) }()
		for len(entered) == 0 {
			put(t, cl, "other", "x")
			time.Sleep(7 * time.Second)
		}

		if err := <-entered; !errors.Is(err, context.DeadlineExceeded) || errors.Is(err, client.ErrOutcomeUnknown) {
			t.Errorf("got %v, want only the deadline", err)
		}
	})
}
