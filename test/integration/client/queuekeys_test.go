package client_test

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestVisibilityAfterSlowPop: the visibility timeout of a message starts when the consumer has the message, even if the
// response to its pop was slow.
func TestVisibilityAfterSlowPop(t *testing.T) {
	const visibility, slow = 4 * time.Second, 4300 * time.Millisecond
	runInCluster(t, sim.Config{Latency: 5 * time.Millisecond}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSessionWithConfig(t, c, "a", client.Config{AttemptTimeout: time.Minute, Timeout: time.Minute})
		defer done()
		other, done := newSession(t, c, "b")
		defer done()

		slowPops := 0
		for offset := time.Duration(0); offset < 60*time.Millisecond; offset += 5 * time.Millisecond {
			name := fmt.Sprint("q", offset)
			q := s.Queue(name, concurrency.Visibility(visibility))
			for range 2 {
				if err := q.Push(t.Context(), nil); err != nil {
					t.Fatal(err)
				}
			}
			first, err := q.TryPop(t.Context())
			if err == nil {
				err = q.Ack(t.Context(), first.ID)
			}
			if err != nil {
				t.Fatal(err)
			}

			time.AfterFunc(offset, func() {
				for _, node := range c.Names() {
					c.Net.Block("a", node)
				}
				time.AfterFunc(slow, c.Net.Heal)
			})

			began := time.Now()
			if _, err := q.TryPop(t.Context()); err != nil {
				t.Fatalf("popped slowly: %v", err)
			}
			popped := time.Now()
			if popped.Sub(began) > slow {
				slowPops++
			}

			if _, err := other.Queue(name).Pop(timeoutContext(t, time.Minute)); err != nil {
				t.Fatal(err)
			}
			if kept := time.Since(popped); kept < visibility {
				t.Errorf("delayed from %v on: another consumer got the message after %v", offset, kept)
			}
		}

		if slowPops == 0 {
			t.Error("no pop was slow")
		}
	})
}

// TestQueueIgnoresUnrelatedKeys: unrelated keys under a queue's prefix, and queues whose names extend its own, neither
// disturb the queue nor are changed by it.
func TestQueueIgnoresUnrelatedKeys(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 4}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a")
		defer done()
		cl, ctx := s.Client(), t.Context()
		q := s.PriorityQueue("q")
		for i := range 4 {
			if err := q.Push(ctx, fmt.Append(nil, i), 0); err != nil {
				t.Fatal(err)
			}
		}
		waiting, err := q.Waiting(ctx, 4)
		if err != nil || len(waiting) != 4 {
			t.Fatal(waiting, err)
		}

		unrelated := []string{
			"queue/{q}/r/hello", "queue/{q}/r/0", "queue/{q}/r/90", "queue/{q}/r/" + waiting[1].ID + "x",
			"queue/{q}/p/hello", "queue/{q}/p/12/hello", "queue/{q}/d/1",
		}
		for _, key := range unrelated {
			if _, err := cl.Put(ctx, key, []byte("unrelated"), client.AllowReserved()); err != nil {
				t.Fatal(err)
			}
		}

		inner := s.Queue("q}/r/9x")
		storeMessage(t, cl, "q}/r/9x", 0, []byte("inner"))
		if m, err := inner.TryPop(ctx); err != nil || string(m.Value) != "inner" {
			t.Fatalf("the inner queue: %q, %v", m.Value, err)
		}

		if firstThree, err := q.Waiting(ctx, 3); err != nil || len(firstThree) != 3 || string(firstThree[2].Value) != "2" {
			t.Errorf("the first three: %v, %v", firstThree, err)
		}
		var taken []concurrency.Message
		for i := range 4 {
			m, err := q.TryPop(ctx)
			if err != nil || string(m.Value) != fmt.Sprint(i) {
				t.Fatalf("popped %q, %v; want %d", m.Value, err, i)
			}
			taken = append(taken, m)
		}

		if _, err := q.Pop(timeoutContext(t, 3*time.Second)); !errors.Is(err, concurrency.ErrQueueEmpty) {
			t.Errorf("popped from an empty queue: %v", err)
		}
		if err := q.Ack(ctx, taken[0].ID); err != nil {
			t.Error(err)
		}
		time.Sleep(time.Minute) // the visibility timeout of the others ends
		if m, err := q.TryPop(ctx); err != nil || string(m.Value) != "1" || m.Attempts != 2 {
			t.Errorf("popped %+v, %v", m, err)
		}

		for _, key := range unrelated {
			if kv, err := cl.Get(ctx, key); err != nil || string(kv.Value) != "unrelated" {
				t.Errorf("%s is %q, %v", key, kv.Value, err)
			}
		}
	})
}

// storeMessage writes a waiting message directly, as a push of release 1.5 did for any name.
func storeMessage(t *testing.T, cl *client.Client, name string, sequence int, value []byte) {
	t.Helper()
	key := queue.PrefixOf(name).Key(queue.Waiting, queue.Position(0 /* priority */, 1 /* revision */, uint64(sequence)))
	must(cl.Put(t.Context(), key, queue.Encode(0 /* attempts */, value), client.AllowReserved()))
}

// TestPushedQueueIsListed: a name either rejects pushes, or is listed behind any backlog of the queue around it.
func TestPushedQueueIsListed(t *testing.T) {
	runInCluster(t, sim.Config{Nodes: 1}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a")
		defer done()
		ctx := t.Context()
		outer := s.Queue("shop", concurrency.Visibility(time.Hour))
		for i := range 400 {
			must(outer.PushJob(ctx, fmt.Sprint(i), nil))
		}
		must(outer.TryPopMany(ctx, 200))

		want := []string{"shop"}
		for _, part := range []string{"d", "e", "p", "r", "t", "u", "v", "pp"} {
			for _, rest := range []string{"", "/-", "/9x", "/EU", "/eu", "/us"} {
				name := "{shop}/" + part + rest
				err := s.Queue(name).Push(ctx, nil)
				if err == nil {
					want = append(want, name)
				}
				mustAccept := part == "e" || part == "pp" || rest == "/us"
				if err != nil && (mustAccept || !errors.Is(err, client.ErrInvalid)) {
					t.Errorf("push to %s: got %v, want no error", name, err)
				}
			}
		}

		got, _, err := concurrency.Queues(ctx, s.Client(), 100)
		if err != nil || !slices.Equal(slices.Sorted(slices.Values(got)), slices.Sorted(slices.Values(want))) {
			t.Errorf("got the queues %q and %v, want %q", got, err, want)
		}
	})
}

// TestQueueNamesLikeKeys: every stored name is a queue of its own, even if it looks like a key of another queue.
func TestQueueNamesLikeKeys(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 2}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a")
		defer done()
		ctx := timeoutContext(t, time.Hour)

		outer := s.Queue("a", concurrency.MaxAttempts(1), concurrency.Visibility(time.Second))
		names := []string{"a}/p/9x", "a}/p/9/x", "a}/r/90x", "a}/d/90x", "{a}/r", "{a}/t", "{a}/p", "{a}/d", "{a}/r/90", "{a}/d/20", "{a}/p/9"}
		const each = 3 // one waits, one is taken, one is a dead letter
		for _, name := range names {
			q := s.Queue(name, concurrency.MaxAttempts(1), concurrency.Visibility(time.Second))
			for i := range each {
				storeMessage(t, s.Client(), name, i, fmt.Append(nil, name, i))
			}

			m, err := q.TryPop(ctx)
			if err == nil {
				err = q.Nack(ctx, m.ID)
			}
			if err == nil {
				_, err = s.Queue(name, concurrency.Visibility(time.Hour)).TryPop(ctx)
			}
			if err != nil {
				t.Fatal(name, err)
			}
		}

		time.Sleep(5 * time.Second) // longer than the visibility timeout of the outer queue
		if m, err := outer.TryPop(ctx); !errors.Is(err, concurrency.ErrQueueEmpty) {
			t.Errorf("the outer queue delivers %q, %v", m.Value, err)
		}
		if d, err := outer.Depth(ctx); err != nil || d != (concurrency.Depth{}) {
			t.Errorf("the outer queue has %+v, %v", d, err)
		}
		for _, name := range names {
			if d, err := s.Queue(name).Depth(ctx); err != nil || d != (concurrency.Depth{Waiting: 1, Taken: 1, Dead: 1}) {
				t.Errorf("%s has %+v, %v", name, d, err)
			}
		}
	})
}

// TestDepthIgnoresUnrelatedKeys: unrelated keys under a queue's prefix do not count as messages.
func TestDepthIgnoresUnrelatedKeys(t *testing.T) {
	runInCluster(t, sim.Config{}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a")
		defer done()
		q := s.PriorityQueue("q")

		for _, key := range []string{"queue/{q}/r/hello", "queue/{q}/r/9x", "queue/{q}/p/hello", "queue/{q}/d/hello"} {
			if _, err := s.Client().Put(t.Context(), key, nil, client.AllowReserved()); err != nil {
				t.Fatal(err)
			}
		}
		for _, priority := range []int{0, 5, concurrency.MaxPriority} {
			if err := q.Push(t.Context(), nil, priority); err != nil {
				t.Fatal(err)
			}
		}
		if _, err := q.TryPop(t.Context()); err != nil {
			t.Fatal(err)
		}

		if d, err := q.Depth(t.Context()); err != nil || d != (concurrency.Depth{Waiting: 2, Taken: 1}) {
			t.Errorf("depth %+v, %v", d, err)
		}
	})
}
