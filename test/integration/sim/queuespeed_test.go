package sim

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

var queueAcrossZones = Config{Nodes: 3, Shards: 1, Latency: time.Millisecond, SyncDelay: 2 * time.Millisecond}

// TestQueuePushRoundTrips: a push takes two round trips, and keeps its order among those whose producers choose their positions.
func TestQueuePushRoundTrips(t *testing.T) {
	const roundTrip, rounds = 30 * time.Millisecond, 5
	withQueueConfig(t, Config{Nodes: 3, Shards: 1, Latency: roundTrip / 2}, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		ctx, q := t.Context(), s.Queue("jobs")
		fastest := time.Hour
		for range rounds {
			began := time.Now()
			noError(t, q.Push(ctx, []byte("plain")))
			fastest = min(fastest, time.Since(began))
			_, err := s.Client().Transact(ctx, func(tx *client.Tx) error { return q.PushTx(tx, []byte("txn")) })
			noError(t, err)
		}
		if fastest > roundTrip*5/2 {
			t.Errorf("a push took %v, want two round trips of %v", fastest, roundTrip)
		}
		for range rounds {
			popJob(t, q, "plain")
			popJob(t, q, "txn")
		}
	})
}

// TestQueueHTTPBurst: waiting HTTP workers take their messages concurrently. Their waits log nothing but their idempotency keys, and
// a resent pop gets the same message.
func TestQueueHTTPBurst(t *testing.T) {
	const workers = 100
	withQueueConfig(t, queueAcrossZones, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		pop := func(i int) string {
			return keyedRequest{key: fmt.Sprint(i), line: "POST queues/jobs/pop?wait=1m"}.want(t, c, "n1", http.StatusOK).field("id")
		}
		before := c.Metric("n1", "kvd_fsm_commands_total", "1")
		var ids [workers]string
		var running sync.WaitGroup
		for i := range workers {
			running.Go(func() { ids[i] = pop(i) })
		}
		time.Sleep(5 * time.Second)
		if got := c.Metric("n1", "kvd_fsm_commands_total", "1") - before; got > 1.5*workers {
			t.Errorf("got %v log commands for %d waiting pops, want one each", got, workers)
		}

		began, q := time.Now(), s.Queue("jobs")
		for range workers {
			running.Go(func() { noError(t, q.Push(t.Context(), nil)) })
		}
		running.Wait()
		t.Log("the last worker waited", time.Since(began))
		if took := time.Since(began); took > 60*time.Millisecond {
			t.Errorf("the last worker waited %v, want at most 60ms", took)
		}
		if got := pop(0); got != ids[0] {
			t.Errorf("the resent pop got the message %s, want %s", got, ids[0])
		}
	})
}

// TestQueueSpareConsumers: consumers that outnumber the messages after a backlog wait instead of racing for them.
func TestQueueSpareConsumers(t *testing.T) {
	const perSecond = 600
	for _, consumers := range []int{50, 500} {
		cfg := queueAcrossZones
		cfg.Nodes = 1
		withQueueConfig(t, cfg, func(t *testing.T, c *Cluster, s *concurrency.Session) {
			var pushing, consuming sync.WaitGroup
			defer consuming.Wait()
			ctx, stop := context.WithCancel(t.Context())
			defer stop()
			push := func() { noError(t, s.Queue("jobs").Push(ctx, nil)) }
			for range consumers {
				pushing.Go(push)
			}
			pushing.Wait()
			for range consumers {
				consuming.Go(func() {
					q := s.Queue("jobs")
					for m, err := q.Pop(ctx); err == nil; m, err = q.Pop(ctx) {
						time.Sleep(10*time.Millisecond + rand.N(20*time.Millisecond))
						_ = q.Ack(ctx, m.ID) // the depth shows a failure
					}
				})
			}

			for range perSecond {
				time.Sleep(time.Duration(rand.ExpFloat64() * float64(time.Second) / perSecond))
				pushing.Go(push)
			}
			pushing.Wait()
			time.Sleep(200 * time.Millisecond)
			wantQueueDepth(t, s.Queue("jobs"), concurrency.Depth{})

			counted := float64(requestCount(c, "Queue.Take"))
			if counted == 0 {
				t.Fatal("got no takes in the request metrics, want some")
			}

			// Each consumer also takes a message of the backlog, and may then find the queue empty.
			takes := (counted - float64(2*consumers)) / perSecond
			t.Logf("%d consumers: %.2f takes per message", consumers, takes)
			if takes > 1.5 {
				t.Errorf("got %.2f takes per message with %d consumers, want about 1", takes, consumers)
			}
		})
	}
}
