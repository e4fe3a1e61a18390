package sim

import (
	"context"
	"errors"
	"net/http"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/twophase"
	"github.com/kvd-io/kvd/test/harness/check"
)

func withQueueCluster(t *testing.T, nodes int, test func(*testing.T, *Cluster, *concurrency.Session)) {
	withQueueConfig(t, Config{Nodes: nodes, Shards: 1, SameDate: true}, test)
}

func withQueueConfig(t *testing.T, cfg Config, test func(*testing.T, *Cluster, *concurrency.Session)) {
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		s := openSession(t, cl)
		defer s.Close(t.Context())
		test(t, c, s)
	})
}

func popFirstAttempt(t *testing.T, q *concurrency.Queue) concurrency.Message {
	t.Helper()
	m := popJob(t, q, "job")
	if m.Attempts != 1 {
		t.Fatalf("got attempt %d, want 1", m.Attempts)
	}
	return m
}

// TestQueueDelayedBacklog: 1,500 delayed messages become due while the consumer is away. It then pops as fast as further ones arrive.
func TestQueueDelayedBacklog(t *testing.T) {
	const backlog, pops = 1500, 2000
	withQueueCluster(t, 1, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		ctx, q := t.Context(), s.Queue("jobs")
		_, _ = q.TryPop(ctx)
		for range backlog {
			noError(t, q.PushWith(ctx, []byte("old"), concurrency.PushDelay(time.Second)))
		}
		time.Sleep(5 * time.Second)

		began, got := time.Now(), map[string]int{}
		for i := 0; i < pops && got["old"] < backlog; i++ {
			noError(t, q.PushWith(ctx, []byte("new"), concurrency.PushDelay(time.Second)))
			if i < 10 { // the consumer returns once the new messages become due too
				time.Sleep(150 * time.Millisecond)
				continue
			}
			m, err := q.Pop(timeoutContext(t, time.Minute))
			noError(t, err)
			noError(t, q.Ack(ctx, m.ID))
			got[string(m.Value)]++
			time.Sleep(250 * time.Millisecond)
		}
		if got["new"] > 0 {
			t.Errorf("%d later messages came first, and %d of %d old ones are undelivered after %v",
				got["new"], backlog-got["old"], backlog, time.Since(began).Round(time.Second))
		}
	})
}

// TestQueueLostWaiters: a host with 32 waiting workers drops off the network. A live consumer must get the next message.
func TestQueueLostWaiters(t *testing.T) {
	withQueueCluster(t, 3, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		lost := openSession(t, c.Connect("lost", client.Config{}))
		defer lost.Close(t.Context())
		ctx, stop := context.WithCancel(t.Context())
		var work sync.WaitGroup
		defer work.Wait()
		defer stop()
		defer c.Net.Heal()
		workers, q := lost.Queue("jobs"), s.Queue("jobs")
		for range 32 {
			work.Go(func() { _, _ = workers.Pop(ctx) })
		}
		time.Sleep(5 * time.Second)

		pushAt := time.Now().Add(3 * time.Second)
		work.Go(func() {
			time.Sleep(time.Until(pushAt))
			c.Net.Partition([]string{"lost"}, c.Names())
			_ = q.Push(ctx, nil)
		})
		_, err := q.Pop(timeoutContext(t, 5*time.Minute))
		noError(t, err)
		if took := time.Since(pushAt); took > 2*time.Second {
			t.Errorf("a live consumer waited %v for a message that was in the queue", took)
		}
	})
}

// TestQueueSlowPop: a commit takes just over a quarter of the visibility timeout.
func TestQueueSlowPop(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		q := s.Queue("jobs", concurrency.Visibility(time.Second))
		noError(t, q.Push(t.Context(), nil))
		c.Disk("n1").SetSyncDelay(260 * time.Millisecond)
		if _, err := q.Pop(timeoutContext(t, 30*time.Second)); err != nil {
			_, other := s.Queue("jobs").Pop(timeoutContext(t, 2*time.Minute))
			t.Errorf("Pop failed after 30 s (%v), and another consumer got this in the next two minutes: %v", err, other)
		}
	})
}

// TestQueueSlowHTTPPop: a slow pop also delivers over HTTP, where each failed one could use up an attempt.
func TestQueueSlowHTTPPop(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		q := s.Queue("jobs")
		noError(t, q.Push(t.Context(), nil))
		c.Disk("n1").SetSyncDelay(260 * time.Millisecond)
		var statuses []int
		for range 4 {
			resp, err := c.HTTPClient("worker").Post("http://n1:"+HTTPPort+"/v1/queues/jobs/pop?visibility=1s&max_attempts=3", "", http.NoBody)
			noError(t, err)
			noError(t, resp.Body.Close())
			if resp.StatusCode == http.StatusOK {
				return
			}
			statuses = append(statuses, resp.StatusCode)
			time.Sleep(5 * time.Second)
		}
		depth, err := q.Depth(t.Context())
		noError(t, err)
		t.Errorf("the message was never delivered: the pops returned %v, and the queue has %+v", statuses, depth)
	})
}

// TestQueueAckInDoubt: a cross-shard Txn that acknowledges one message is in doubt for longer than the visibility timeout. Other messages are delivered.
func TestQueueAckInDoubt(t *testing.T) {
	stall := func(_ string, step shard.TxnStep) {
		if string(step) == twophase.StepPrepared {
			time.Sleep(40 * time.Second)
		}
	}
	cfg := Config{Nodes: 1, Shards: 2, OnTxnStep: stall}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, cl *client.Client, shards *client.Map) {
		ctx, s, keys := timeoutContext(t, time.Minute), openSession(t, cl), check.KeyPerShard(shards, "k")
		defer s.Close(t.Context())
		q := s.Queue(keys[1], concurrency.Visibility(2*time.Second))
		noError(t, q.Push(ctx, []byte("first")))
		noError(t, q.Push(ctx, []byte("second")))
		taken, ack, err := concurrency.AckOps(ctx, cl, []concurrency.JobOp{q.AckJobOp(popJob(t, q, "first").ID)})
		noError(t, err)

		var work sync.WaitGroup
		defer work.Wait()
		other := c.Connect("other", client.Config{})
		work.Go(func() {
			_, _ = other.Txn(ctx, client.Txn{If: taken, Then: []client.Op{client.OpPut(keys[2], nil), ack[0]}})
		})
		time.Sleep(5 * time.Second)
		if _, err := q.TryPop(ctx); err != nil {
			t.Errorf("the second message is not delivered: %v", err)
		}
	})
}

// TestQueueAbandonedPop: a message whose caller has given up, or whose session has closed, returns without using up an attempt.
func TestQueueAbandonedPop(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		worker := openSession(t, c.Connect("worker", client.Config{}))
		defer worker.Close(t.Context())
		q := worker.Queue("jobs", concurrency.Visibility(time.Hour))
		noError(t, q.Push(t.Context(), []byte("job")))
		c.Net.SetLatency("n1", "worker", 1200*time.Millisecond)
		if _, err := q.TryPop(timeoutContext(t, 50*time.Millisecond)); !errors.Is(err, client.ErrOutcomeUnknown) {
			t.Fatalf("got %v, want an unknown outcome", err)
		}
		c.Net.SetLatency("n1", "worker", 100*time.Millisecond)
		noError(t, q.Release(t.Context(), popFirstAttempt(t, s.Queue("jobs")).ID))

		time.AfterFunc(50*time.Millisecond, func() { _ = worker.Close(t.Context()) })
		if _, err := q.TryPop(t.Context()); !errors.Is(err, concurrency.ErrSessionClosed) {
			t.Fatalf("got %v, want a closed session", err)
		}
		popFirstAttempt(t, s.Queue("jobs"))
	})
}

// TestQueueSlowNodeClock: no node's clock postpones a message, even if its timer has run out before the first pop.
func TestQueueSlowNodeClock(t *testing.T) {
	withQueueCluster(t, 3, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		for _, node := range c.Names() {
			c.JumpClock(node, -time.Hour)
			time.Sleep(10 * time.Second)
			noError(t, s.Queue(node).PushWith(t.Context(), []byte("job"), concurrency.PushDelay(2*time.Second)))
			time.Sleep(3 * time.Second)
			_, err := s.Queue(node).TryPop(t.Context())
			noError(t, err)
			c.JumpClock(node, time.Hour)
			time.Sleep(10 * time.Second)
		}
	})
}

// TestQueueRevisionsAhead: a message whose timer was lost is on time while revisions are ahead of the clock, as after a restore.
func TestQueueRevisionsAhead(t *testing.T) {
	const delay = 30 * time.Second
	cfg := Config{Nodes: 1, Shards: 1, SameDate: true}
	withQueueConfig(t, cfg, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		ctx, q, pushed := timeoutContext(t, 2*delay), s.Queue("jobs"), time.Now()
		noError(t, q.PushWith(ctx, nil, concurrency.PushDelay(delay)))
		_, timers := concurrency.DelayKeys("jobs")
		page, err := s.Client().RangePage(ctx, client.Prefix(timers))
		noError(t, err)

		c.JumpClock("n1", revision.SuccessorMargin)
		res, err := s.Client().Txn(ctx, client.Txn{Then: []client.Op{client.OpDelete(page.KVs[0].Key)}})
		noError(t, err)
		c.JumpClock("n1", -revision.SuccessorMargin)
		if ahead := time.Until(revision.Time(res.Revision)); ahead < delay {
			t.Fatalf("revisions are %v ahead, want at least %v", ahead, delay)
		}

		_, err = q.Pop(ctx)
		noError(t, err)
		if waited := time.Since(pushed); waited < delay || waited > delay+maxDeliveryDelay {
			t.Errorf("the message came after %v, want %v", waited, delay)
		}
	})
}

// TestQueueRenewalKeepsTimeout: only a renewal with a duration shortens the visibility timeout.
func TestQueueRenewalKeepsTimeout(t *testing.T) {
	withQueueConfig(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		noError(t, s.Queue("jobs").Push(t.Context(), []byte("job")))
		id := popJob(t, s.Queue("jobs", concurrency.Visibility(time.Minute)), "job").ID
		for range 2 {
			keyedRequest{line: "POST queues/jobs/" + id + "/renew"}.want(t, c, "n1", http.StatusOK)
			keyedRequest{line: "POST queues/jobs/pop?wait=59s"}.want(t, c, "n1", http.StatusNoContent)
		}
		keyedRequest{line: "POST queues/jobs/" + id + "/renew?visibility=2s"}.want(t, c, "n1", http.StatusOK)
		popJob(t, s.Queue("jobs"), "job")
	})
}

// TestQueueShutdownKeepsAttempts: no way to stop a worker uses up an attempt, and its late ack does not end the next delivery.
func TestQueueShutdownKeepsAttempts(t *testing.T) {
	withQueueConfig(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		q := s.Queue("jobs", concurrency.MaxAttempts(1))
		noError(t, q.Push(t.Context(), []byte("job")))
		m := popFirstAttempt(t, q)
		for _, how := range []string{"cancel", "close", "closed", "http"} {
			worker := openSession(t, s.Client())
			ctx, cancel := context.WithCancel(t.Context())
			switch how {
			case "cancel":
				time.AfterFunc(time.Second, cancel)
			case "close":
				time.AfterFunc(time.Second, func() { _ = worker.Close(t.Context()) })
			case "closed":
				noError(t, worker.Close(ctx))
			}
			if how == "http" {
				release := keyedRequest{key: "release", line: "POST queues/jobs/" + m.ID + "/release"}
				release.want(t, c, "n1", http.StatusOK)
				release.want(t, c, "n1", http.StatusOK)
			} else {
				_ = worker.Queue("jobs", concurrency.MaxAttempts(1)).Do(ctx, m, func(ctx context.Context) error {
					<-ctx.Done()
					return ctx.Err()
				})
			}
			cancel()
			noError(t, worker.Close(t.Context()))

			stale := m.ID
			m = popFirstAttempt(t, q)
			if err := q.Ack(t.Context(), stale); !errors.Is(err, concurrency.ErrNotTaken) {
				t.Fatalf("%s: got %v for a late ack, want ErrNotTaken", how, err)
			}
		}
	})
}

// TestQueuePushID: a message keeps the ID of its push in all states, and a resent push returns the same one.
func TestQueuePushID(t *testing.T) {
	withQueueConfig(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		ctx, q := t.Context(), s.Queue("jobs", concurrency.MaxAttempts(2))
		for _, query := range []string{"priority=3", "delay=1s"} {
			push := keyedRequest{key: query, line: "POST queues/jobs?" + query + " job"}
			want := push.want(t, c, "n1", http.StatusOK).field("push_id")
			if got := push.want(t, c, "n1", http.StatusOK).field("push_id"); got != want {
				t.Fatalf("the retry returned the ID %q, want %q", got, want)
			}
			idOf := func(m concurrency.Message) string {
				t.Helper()
				if m.PushID() != want {
					t.Fatalf("got the push ID %q, want %q", m.PushID(), want)
				}
				return m.ID
			}

			noError(t, q.Release(ctx, idOf(popJob(t, q, "job"))))
			noError(t, q.NackAfter(ctx, idOf(popJob(t, q, "job")), time.Second))
			noError(t, q.Nack(ctx, idOf(popJob(t, q, "job"))))
			dead, err := q.Dead(ctx, 1)
			noError(t, err)
			_, err = q.RetryDead(ctx, idOf(dead[0]))
			noError(t, err)
			noError(t, q.Ack(ctx, idOf(popJob(t, q, "job"))))
			wantQueueDepth(t, q, concurrency.Depth{})
		}
	})
}

// TestQueueWakeupAfterNewPermissions: an unrelated user is added while consumers wait. A push must still wake one immediately.
func TestQueueWakeupAfterNewPermissions(t *testing.T) {
	cfg := Config{Nodes: 1, Shards: 1, ClusterKeyFile: gatewayClusterKey(t)}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		admin := c.EnableAccessControl(t.Context())
		s := openSession(t, admin)
		defer s.Close(t.Context())
		ctx, stop := context.WithCancel(t.Context())
		var consumers sync.WaitGroup
		defer consumers.Wait()
		defer stop()

		popped := make(chan error, 8)
		for range cap(popped) {
			consumers.Go(func() {
				_, err := s.Queue("jobs").Pop(ctx)
				popped <- err
			})
		}
		time.Sleep(time.Second)
		tokenWithGrants(t, admin, "other", client.Permission{Kind: "read", Prefix: "other/"})

		noError(t, s.Queue("jobs").Push(ctx, nil))
		pushedAt := time.Now()
		noError(t, <-popped)
		if took := time.Since(pushedAt); took > 100*time.Millisecond {
			t.Errorf("the message waited %v for one of the idle consumers", took)
		}
	})
}
