package sim

import (
	"fmt"
	"io"
	"net/http"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// TestManyDelayedMessagesWithoutTimers: every delayed message is delivered, even if a restore has lost more timers than one
// scan reads.
func TestManyDelayedMessagesWithoutTimers(t *testing.T) {
	const messages = 600
	withSettledCluster(t, Config{Nodes: 1, Shards: 1, SameDate: true}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		ctx, s := t.Context(), openSession(t, cl)
		defer s.Close(ctx)
		q := s.Queue("jobs", concurrency.Visibility(time.Hour))
		for range messages {
			noError(t, q.PushWith(ctx, nil, concurrency.PushDelay(20*time.Second)))
		}
		_, timers := concurrency.DelayKeys("jobs")
		_, err := cl.Txn(ctx, client.Txn{Then: []client.Op{client.OpDeleteRange(client.Prefix(timers))}})
		noError(t, err)

		for i := range messages {
			if _, err := q.Pop(timeoutContext(t, 2*time.Minute)); err != nil {
				t.Fatalf("got %d of %d messages, and then %v", i, messages, err)
			}
		}
	})
}

// TestRedeliveryOrderAfterRestart: the messages of a failed consumer are redelivered in push order, also by a new leader.
func TestRedeliveryOrderAfterRestart(t *testing.T) {
	const messages = 300
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		ctx, s := t.Context(), openSession(t, cl)
		defer s.Close(ctx)
		q := s.Queue("jobs", concurrency.Visibility(20*time.Second))
		for i := range messages {
			noError(t, q.Push(ctx, fmt.Append(nil, i)))
		}
		for i := range messages {
			popJob(t, q, fmt.Sprint(i))
		}

		time.Sleep(30 * time.Second)
		c.StopNode("n1")
		c.StartNode("n1")
		c.WaitReady(time.Minute, "n1")
		for i := range messages {
			popJob(t, q, fmt.Sprint(i))
		}
	})
}

// TestEmptyIdempotentPopAfterCompaction: a pop that has taken nothing has no answer that a compaction could lose.
func TestEmptyIdempotentPopAfterCompaction(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		pop := func(run string) {
			req, err := http.NewRequestWithContext(t.Context(), http.MethodPost, "http://n1:"+HTTPPort+"/v1/queues/jobs/pop", nil)
			noError(t, err)
			req.Header.Set("Idempotency-Key", "first")
			resp, err := c.HTTPClient("worker").Do(req)
			noError(t, err)
			defer resp.Body.Close()
			if resp.StatusCode != http.StatusNoContent {
				body, _ := io.ReadAll(resp.Body)
				t.Errorf("%s: got %s %s, want status 204", run, resp.Status, body)
			}
		}

		pop("first request")
		time.Sleep(30 * time.Second)
		_, err := cl.Put(t.Context(), "other", nil)
		noError(t, err)
		_, err = cl.Admin().Compact(t.Context(), client.Compaction{})
		noError(t, err)
		pop("retry")
	})
}
