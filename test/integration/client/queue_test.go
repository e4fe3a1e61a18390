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

// TestQueueRedelivery: two consumers share a queue. If one gives a message back, or does not acknowledge it in time,
// the other one gets it immediately, even if it has taken later messages before.
func TestQueueRedelivery(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 4}, func(t *testing.T, c *sim.Cluster) {
		const messages = 40
		var queues [2]*concurrency.Queue
		for i := range queues {
			s, done := newSession(t, c, fmt.Sprint("host", i))
			defer done()
			queues[i] = s.Queue("q", concurrency.Visibility(4*time.Second))
		}

		pop := func(q *concurrency.Queue, want int) concurrency.Message {
			t.Helper()
			m, err := q.TryPop(t.Context())
			if err != nil || string(m.Value) != fmt.Sprint(want) {
				t.Fatalf("popped %q, %v; want %d", m.Value, err, want)
			}
			return m
		}

		for i := range messages {
			if err := queues[0].Push(t.Context(), fmt.Append(nil, i)); err != nil {
				t.Fatal(err)
			}
		}

		first := pop(queues[0], 0)
		for i := 1; i < messages; i++ {
			pop(queues[1], i)
		}
		if err := queues[0].Nack(t.Context(), first.ID); err != nil {
			t.Fatal(err)
		}
		pop(queues[1], 0)

		time.Sleep(15 * time.Second) // the visibility timeout passes for all messages, even if leaders have changed
		began := time.Now()
		for i := range messages {
			pop(queues[0], i)
		}
		if elapsed := time.Since(began); elapsed > time.Second {
			t.Errorf("taking %d returned messages took %v", messages, elapsed)
		}
	})
}

// TestEmptyPopLeavesNoLease: popping from an empty queue leaves no lease behind.
func TestEmptyPopLeavesNoLease(t *testing.T) {
	runInCluster(t, sim.Config{}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a")
		defer done()
		for range 5 {
			if _, err := s.Queue("q").TryPop(t.Context()); !errors.Is(err, concurrency.ErrQueueEmpty) {
				t.Fatalf("popped from an empty queue: %v", err)
			}
		}
		if leases, err := s.Client().Leases(t.Context()); len(leases) > 0 || err != nil {
			t.Errorf("leases %v, %v", leases, err)
		}
	})
}

// TestPopPastTakenMessages: hundreds of messages are taken, each with a lease of its own, as kvctl does it. The next
// message is still found quickly, and taken messages come back when their visibility timeout ends.
func TestPopPastTakenMessages(t *testing.T) {
	const takers = 300 // more than one read of the queue returns
	runInCluster(t, sim.Config{Shards: 2, Latency: time.Millisecond}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a")
		defer done()
		q := s.Queue("q")

		push := func(value int) {
			t.Helper()
			if err := q.Push(t.Context(), fmt.Append(nil, value)); err != nil {
				t.Fatal(err)
			}
		}
		pop := func(visibility time.Duration) (concurrency.Message, time.Duration) {
			t.Helper()
			began := time.Now()
			m, err := s.Queue("q", concurrency.Visibility(visibility)).TryPop(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			return m, time.Since(began)
		}

		for i := range takers {
			push(i)
			visibility := time.Hour
			if i == takers/2 || i == takers-1 {
				visibility = time.Minute
			}
			pop(visibility)
		}

		push(takers)
		m, elapsed := pop(time.Hour)
		t.Logf("popped in %v", elapsed)
		if string(m.Value) != fmt.Sprint(takers) || elapsed > 100*time.Millisecond {
			t.Errorf("popped %q in %v", m.Value, elapsed)
		}

		time.Sleep(2 * time.Minute)
		for _, want := range []int{takers / 2, takers - 1} {
			if m, elapsed := pop(time.Hour); string(m.Value) != fmt.Sprint(want) || m.Attempts != 2 {
				t.Errorf("popped %q at attempt %d in %v, want %d at the second", m.Value, m.Attempts, elapsed, want)
			}
		}
	})
}

// TestPopTimeout: a pop times out at varying times. The message is then still in the queue.
func TestPopTimeout(t *testing.T) {
	runInCluster(t, sim.Config{Latency: 5 * time.Millisecond}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a")
		defer done()
		q := s.Queue("q")

		timeouts := 0
		for timeout := time.Duration(0); timeout < 100*time.Millisecond; timeout += 3 * time.Millisecond {
			if err := q.Push(t.Context(), nil); err != nil {
				t.Fatal(err)
			}
			m, err := q.Pop(timeoutContext(t, timeout))
			if err != nil {
				timeouts++
				m, err = q.TryPop(t.Context())
				if err != nil {
					t.Fatalf("after a timeout of %v, the message is gone: %v", timeout, err)
				}
			}
			if err := q.Ack(t.Context(), m.ID); err != nil {
				t.Fatal(err)
			}
		}
		if timeouts == 0 {
			t.Error("no pop timed out")
		}

		_, err := q.Pop(timeoutContext(t, 3*time.Second))
		if !errors.Is(err, context.DeadlineExceeded) || !errors.Is(err, concurrency.ErrQueueEmpty) {
			t.Errorf("pop from an empty queue: %v", err)
		}

		c.Net.Partition([]string{"a"}, c.Names())
		began := time.Now()
		_, err = q.Pop(timeoutContext(t, 3*time.Second))
		if !errors.Is(err, context.DeadlineExceeded) || errors.Is(err, concurrency.ErrQueueEmpty) || time.Since(began) > 5*time.Second {
			t.Errorf("pop while partitioned, after %v: %v", time.Since(began), err)
		}
		c.Net.Heal()
	})
}

// TestConcurrentConsumers: many sessions push to a queue and pop from it at the same time, and give back some messages. Each
// message is acknowledged once. A session needs no lease.
func TestConcurrentConsumers(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 4, Latency: time.Millisecond}, func(t *testing.T, c *sim.Cluster) {
		const sessions, messages = 5, 60
		var (
			working  sync.WaitGroup
			observer *client.Client
			mu       sync.Mutex // guards acked
			acked    = make(map[string]int)
		)

		for p := range sessions {
			s, done := newSession(t, c, fmt.Sprintf("host%d", p))
			defer done()
			observer = s.Client()
			q := s.PriorityQueue("q", concurrency.Visibility(time.Minute))
			for i := range messages {
				working.Go(func() {
					if err := q.Push(t.Context(), fmt.Appendf(nil, "%d/%d", p, i), i%3); err != nil {
						t.Error(err)
					}

					m, err := q.Pop(t.Context())
					if err == nil && i%4 == 0 { // the returned message is now in front of others
						err = q.Nack(t.Context(), m.ID)
						if err == nil {
							m, err = q.Pop(t.Context())
						}
					}
					if err == nil {
						err = q.Ack(t.Context(), m.ID)
					}
					if err != nil {
						t.Error(err)
					}

					mu.Lock()
					defer mu.Unlock()
					acked[string(m.Value)]++
				})
			}
		}

		working.Wait()
		if len(acked) != sessions*messages {
			t.Errorf("of %d messages %d were acknowledged", sessions*messages, len(acked))
		}
		for message, n := range acked {
			if n != 1 {
				t.Errorf("%s was acknowledged %d times", message, n)
			}
		}
		expectLeases(t, observer, 0)
	})
}

// TestPushBufferReuse: the caller may reuse its buffer as soon as Push returns, even if the push is still in progress.
func TestPushBufferReuse(t *testing.T) {
	runInCluster(t, sim.Config{Nodes: 1, Shards: 1, Latency: 10 * time.Millisecond}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a")
		defer done()
		q := s.Queue("jobs")

		buffer := []byte("pushed")
		requireErrorIs(t, q.Push(timeoutContext(t, time.Millisecond), buffer), client.ErrOutcomeUnknown)
		copy(buffer, "reused")

		m, err := q.Pop(timeoutContext(t, time.Minute))
		requireErrorIs(t, err, nil)
		if string(m.Value) != "pushed" {
			t.Errorf("got the message %q, want %q", m.Value, "pushed")
		}
	})
}
