package releases

import (
	"context"
	"errors"

	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/queue"
)

func (c *cluster) newSession() *concurrency.Session {
	c.t.Helper()
	session, err := concurrency.NewSession(c.admin)
	check(c.t, err)
	return session
}

// checkHidden verifies that the timers of queues still run.
func (c *cluster) checkHidden(names ...string) {
	c.t.Helper()
	session := c.newSession()
	defer session.Close(c.t.Context())
	for _, prefix := range c.QueuePrefixes {
		for _, name := range names {
			if m, err := session.Queue(prefix + name).TryPop(c.t.Context()); !errors.Is(err, concurrency.ErrQueueEmpty) {
				c.t.Errorf("got %+v and %v from queue %.10s%s, want no message yet", m, err, prefix, name)
			}
		}
	}
}

// consumeQueues verifies that each stored message is delivered, and that no record of it remains.
func (c *cluster) consumeQueues() {
	c.t.Helper()
	ctx := c.t.Context()
	session := c.newSession()
	defer session.Close(c.t.Context())

	for i, prefix := range c.QueuePrefixes {
		check(c.t, session.Queue(prefix+"taken").Ack(ctx, c.TakenIDs[i]))
		for _, value := range []string{"urgent", "first", "second"} {
			c.consume(session.Queue(prefix+"ready"), value, 1)
		}
		c.consumeDeadLetter(session.Queue(prefix + "dead"))
	}
	if c.Level >= withJobs {
		c.consumeNamedJobs(session.Queue("named"))
	}

	for _, prefix := range c.QueuePrefixes {
		c.consume(session.Queue(prefix+"abandoned"), "job", 2)
		if c.Level >= withTTLs {
			c.consume(session.Queue(prefix+"delayed"), "job", 1)
		}
	}

	// The timers of buckets outlast their messages.
	for _, k := range readKeys(c.t, c.admin) {
		if _, part, _, ok := queue.Split(k.Key); ok && part != queue.Timers {
			c.t.Errorf("got the key %v, want empty queues", k)
		}
	}
}

func (c *cluster) consume(q *concurrency.Queue, value string, attempts int) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), 2*shortTTL)
	defer cancel()
	m, err := q.Pop(ctx)
	if err != nil || string(m.Value) != value || m.Attempts != attempts {
		c.t.Fatalf("got %+v and %.200v from queue %.20s, want attempt %d of %q", m, err, q.Name(), attempts, value)
	}
	check(c.t, q.Ack(ctx, m.ID))
}

func (c *cluster) consumeDeadLetter(q *concurrency.Queue) {
	c.t.Helper()
	reason := ""
	if c.Level >= withJobs {
		reason = deadReason
	}
	page, err := q.List(c.t.Context(), concurrency.StateDead, 10, "" /* token */)
	if err != nil || len(page.Messages) != 1 || page.Messages[0].Reason != reason {
		c.t.Fatalf("got %+v and %v from queue %.20s, want a dead letter with the reason %q", page, err, q.Name(), reason)
	}

	_, err = q.RetryDead(c.t.Context(), page.Messages[0].ID)
	check(c.t, err)
	c.consume(q, "job", 1)
}

func (c *cluster) consumeNamedJobs(q *concurrency.Queue) {
	c.t.Helper()
	for _, name := range []string{"waiting", "due"} {
		if pushed, err := q.PushJob(c.t.Context(), name, []byte("duplicate")); pushed || err != nil {
			c.t.Errorf("got %t and %v for another job named %s, want no push", pushed, err, name)
		}
	}
	c.consume(q, "job", 1)
	_, err := q.CancelJob(c.t.Context(), "due")
	check(c.t, err)
}
