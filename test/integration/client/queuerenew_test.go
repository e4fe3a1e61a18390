package client_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestRenewMessage: a message that a slow worker renews is not delivered to others, and the worker can acknowledge it
// at last. Messages that were taken at the same time and are not renewed come back.
func TestRenewMessage(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 2}, func(t *testing.T, c *sim.Cluster) {
		const visibility = 4 * time.Second
		s, done := newSession(t, c, "a")
		defer done()
		other, done := newSession(t, c, "b")
		defer done()

		ctx, q := t.Context(), s.Queue("q", concurrency.Visibility(visibility))
		var taken [3]concurrency.Message
		for i := range taken {
			if err := q.Push(ctx, fmt.Append(nil, i)); err != nil {
				t.Fatal(err)
			}
		}
		for i := range taken {
			m, err := q.TryPop(ctx)
			if err != nil {
				t.Fatal(err)
			}
			taken[i] = m
		}

		var redelivered []string
		for range 8 { // 24 s
			time.Sleep(3 * time.Second)
			for _, m := range taken[:2] {
				if err := q.Renew(ctx, m.ID); err != nil {
					t.Fatalf("renew %s: %v", m.Value, err)
				}
			}
			m, err := other.Queue("q", concurrency.Visibility(time.Hour)).TryPop(ctx)
			if err == nil {
				redelivered = append(redelivered, fmt.Sprintf("%s at attempt %d", m.Value, m.Attempts))
			} else if !errors.Is(err, concurrency.ErrQueueEmpty) {
				t.Fatal(err)
			}
		}
		if len(redelivered) != 1 || redelivered[0] != "2 at attempt 2" {
			t.Errorf("while messages 0 and 1 were renewed, others got %q, want only message 2", redelivered)
		}

		for i, want := range []error{nil, concurrency.ErrNotTaken} {
			if err := q.Ack(ctx, taken[0].ID); !errors.Is(err, want) {
				t.Errorf("ack %d of a renewed message: %v", i, err)
			}
		}
		if err := q.Renew(ctx, taken[0].ID); !errors.Is(err, concurrency.ErrNotTaken) {
			t.Errorf("renew after ack: %v", err)
		}

		time.Sleep(2 * visibility) // longer than the last renewal of message 1
		m, err := other.Queue("q").TryPop(ctx)
		if err != nil || string(m.Value) != "1" || m.Attempts != 2 {
			t.Errorf("after the last renewal others got %+v, %v", m, err)
		}
		for op, do := range map[string]func(context.Context, string) error{"renew": q.Renew, "ack": q.Ack, "nack": q.Nack} {
			if err := do(ctx, taken[1].ID); !errors.Is(err, concurrency.ErrNotTaken) {
				t.Errorf("%s by a late worker: %v", op, err)
			}
		}
	})
}

// TestRenewKeepsTimer: a message is available if the key t/L does not exist, where L is a 64-bit hexadecimal
// number in the key p/L/... of the message. So a renewal has to keep such a key.
func TestRenewKeepsTimer(t *testing.T) {
	runInCluster(t, sim.Config{}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a")
		defer done()
		ctx, q := t.Context(), s.Queue("q", concurrency.Visibility(2*time.Second))
		if err := q.Push(ctx, []byte("m")); err != nil {
			t.Fatal(err)
		}
		m, err := q.TryPop(ctx)
		if err != nil {
			t.Fatal(err)
		}

		hidden := func() bool {
			t.Helper()
			for kv, err := range s.Client().Range(ctx, client.Prefix("queue/{q}/p/")) {
				if err != nil {
					t.Fatal(err)
				}
				var lease uint64
				name, _, _ := strings.Cut(strings.TrimPrefix(kv.Key, "queue/{q}/p/"), "/")
				if _, err := fmt.Sscanf(name, "%x", &lease); err != nil || fmt.Sprintf("%x", lease) != name {
					t.Errorf("the message is at %s: %v", kv.Key, err)
				}
				_, err := s.Client().Get(ctx, "queue/{q}/t/"+name)
				return err == nil
			}
			t.Fatal("there is no message")
			return false
		}

		for range 5 {
			time.Sleep(time.Second)
			if err := q.Renew(ctx, m.ID); err != nil || !hidden() {
				t.Errorf("after a renewal: hidden %v, %v", hidden(), err)
			}
		}

		time.Sleep(5 * time.Second)
		if hidden() {
			t.Error("the message is still hidden after its visibility timeout")
		}
	})
}

// TestQueueDo: a message is acknowledged if the function succeeds, however long it takes, and given back if the
// function fails.
func TestQueueDo(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 2}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a")
		defer done()
		ctx, q := t.Context(), s.Queue("q", concurrency.Visibility(2*time.Second))
		if err := q.Push(ctx, []byte("m")); err != nil {
			t.Fatal(err)
		}

		failed := errors.New("failed")
		for attempt, want := range []error{failed, nil} {
			m, err := q.Pop(ctx)
			if err != nil || m.Attempts != attempt+1 {
				t.Fatalf("popped %+v at attempt %d, %v", m, attempt+1, err)
			}
			err = q.Do(ctx, m, func(ctx context.Context) error {
				time.Sleep(time.Minute)
				if m, err := s.Queue("q").TryPop(ctx); !errors.Is(err, concurrency.ErrQueueEmpty) {
					t.Errorf("others got %+v, %v", m, err)
				}
				return want
			})
			if !errors.Is(err, want) {
				t.Errorf("Do: %v, want %v", err, want)
			}
		}

		if d, err := q.Depth(ctx); err != nil || d != (concurrency.Depth{}) {
			t.Errorf("depth %+v, %v", d, err)
		}
	})
}

// TestQueueDoPartitioned: a worker is partitioned. Its context is canceled before others get the message.
func TestQueueDoPartitioned(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 2}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a")
		defer done()
		other, done := newSession(t, c, "b")
		defer done()

		ctx, q := t.Context(), s.Queue("q", concurrency.Visibility(5*time.Second))
		if err := q.Push(ctx, []byte("m")); err != nil {
			t.Fatal(err)
		}
		m, err := q.TryPop(ctx)
		if err != nil {
			t.Fatal(err)
		}

		redelivered := make(chan time.Time, 1)
		err = q.Do(ctx, m, func(ctx context.Context) error {
			c.Net.Partition([]string{"a"}, append(c.Names(), "b"))
			go func() {
				if _, err := other.Queue("q").Pop(t.Context()); err != nil {
					t.Error(err)
				}
				redelivered <- time.Now()
			}()

			<-ctx.Done()
			ended := time.Now()
			if redeliveredAt := <-redelivered; !redeliveredAt.After(ended) { // until Do returns, the worker does not give the message back
				t.Errorf("others got the message %v before the worker's context ended", ended.Sub(redeliveredAt))
			}
			c.Net.Heal()
			return ctx.Err()
		})
		if err == nil {
			t.Error("Do succeeded")
		}
	})
}

// TestDeadLetters: a message that has failed too often becomes a dead letter, which can be put back into the queue or
// deleted.
func TestDeadLetters(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 2}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a")
		defer done()
		ctx, q := t.Context(), s.Queue("q", concurrency.MaxAttempts(2))

		const letters = 3
		nackAll := func() (last concurrency.Message) {
			t.Helper()
			for {
				m, err := q.TryPop(ctx)
				if errors.Is(err, concurrency.ErrQueueEmpty) {
					return last
				}
				if err == nil {
					err = q.Nack(ctx, m.ID)
				}
				if err != nil {
					t.Fatal(err)
				}
				last = m
			}
		}

		deadLetters := func() (ids []string) {
			t.Helper()
			for m, err := range q.DeadLetters(ctx) {
				if err != nil || m.Attempts != 2 || string(m.Value) != fmt.Sprint(len(ids)) {
					t.Fatalf("dead letter %d is %+v, %v", len(ids), m, err)
				}
				ids = append(ids, m.ID)
			}
			return ids
		}

		for i := range letters {
			if err := q.Push(ctx, fmt.Append(nil, i)); err != nil {
				t.Fatal(err)
			}
		}
		late := nackAll()
		first := deadLetters()
		if len(first) != letters {
			t.Fatalf("%d dead letters, want %d", len(first), letters)
		}

		for _, want := range []int{letters, 0} { // the second time, they are no longer dead letters
			if n, err := q.RetryDead(ctx, first...); n != want || err != nil {
				t.Errorf("put back %d, %v, want %d", n, err, want)
			}
		}
		if m, err := q.TryPop(ctx); err != nil || string(m.Value) != "0" || m.Attempts != 1 {
			t.Errorf("after the dead letters were put back, the first message is %+v, %v", m, err)
		} else if err := q.Nack(ctx, m.ID); err != nil {
			t.Error(err)
		}
		if err := q.Ack(ctx, late.ID); !errors.Is(err, concurrency.ErrNotTaken) {
			t.Errorf("a late worker acknowledges another's delivery: %v", err)
		}

		nackAll()
		if n, err := q.DropDead(ctx, append(deadLetters(), first...)...); n != letters || err != nil {
			t.Errorf("dropped %d, %v", n, err)
		}
		if d, err := q.Depth(ctx); err != nil || d != (concurrency.Depth{}) {
			t.Errorf("depth %+v, %v", d, err)
		}

		for _, id := range []string{late.ID, "", "../x"} {
			_, retryErr := q.RetryDead(ctx, id)
			if _, err := q.DropDead(ctx, id); !errors.Is(err, client.ErrInvalid) || !errors.Is(retryErr, client.ErrInvalid) {
				t.Errorf("dead letter %q: %v, %v", id, retryErr, err)
			}
		}
	})
}
