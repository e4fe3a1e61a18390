package sim

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// These tests check how queues and workers relate to sessions.

// loseSession does what an outage of one TTL does.
func loseSession(t *testing.T, s *concurrency.Session) (lease uint64) {
	t.Helper()
	lease, err := s.Lease(t.Context())
	noError(t, err)
	noError(t, s.Client().Revoke(t.Context(), lease))
	<-s.Done()
	return lease
}

// TestQueueOutlastsSession: after the end of a session, its queue still accepts pushes, and a queue of the client consumes them.
func TestQueueOutlastsSession(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, _ *Cluster, admin *concurrency.Session) {
		ctx := t.Context()
		for want, end := range map[error]func(*concurrency.Session){
			concurrency.ErrSessionLost:   func(s *concurrency.Session) { loseSession(t, s) },
			concurrency.ErrSessionClosed: func(s *concurrency.Session) { noError(t, s.Close(ctx)) },
		} {
			s := openSession(t, admin.Client())
			q := s.Queue(want.Error())
			end(s)

			noError(t, q.Push(ctx, nil))
			noError(t, q.PushWith(ctx, nil, concurrency.PushDelay(time.Second)))
			noError(t, errorOf(q.PushJob(ctx, "pushed", nil)))
			noError(t, errorOf(q.PutJob(ctx, "put", nil)))
			noError(t, errorOf(q.GetJob(ctx, "put")))
			if _, err := q.TryPop(ctx); !errors.Is(err, want) {
				t.Errorf("pop: got %v, want %v", err, want)
			}

			own := concurrency.NewQueue(s.Client(), q.Name())
			for range 4 {
				m, err := own.Pop(timeoutContext(t, time.Minute))
				noError(t, err)
				noError(t, own.Do(ctx, m, func(context.Context) error { return nil }))
			}
			wantQueueDepth(t, q, concurrency.Depth{})
			noError(t, s.Close(ctx))
		}
	})
}

// TestQueuesOfClientKeepOrder: the pushes of a transaction keep their order if each opens the queue anew.
func TestQueuesOfClientKeepOrder(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		const jobs = 10
		cl := s.Client()
		noError(t, errorOf(cl.Transact(t.Context(), func(tx *client.Tx) (err error) {
			for i := range jobs {
				err = errors.Join(err, concurrency.NewQueue(cl, "jobs").PushTx(tx, fmt.Append(nil, i)))
			}
			return err
		})))
		for i := range jobs {
			popJob(t, concurrency.NewQueue(cl, "jobs"), fmt.Sprint(i))
		}
	})
}

// TestWorkLosesSession: an outage outlasts the session of a handler's lock. Work returns the loss, and the job keeps its only attempt.
func TestWorkLosesSession(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, c *Cluster, admin *concurrency.Session) {
		s, err := concurrency.NewSession(c.Connect("worker", client.Config{}))
		noError(t, err)
		defer s.Close(t.Context())
		q := concurrency.NewQueue(s.Client(), "jobs", concurrency.MaxAttempts(1))
		for range 3 {
			noError(t, q.Push(t.Context(), []byte("job")))
		}
		w := startWorker(t, q, func(ctx context.Context, _ concurrency.Message) error {
			return s.Mutex("account").Do(ctx, func(ctx context.Context, _ uint64) error {
				<-ctx.Done()
				return ctx.Err()
			})
		})
		time.Sleep(time.Second)
		c.Net.Partition([]string{"worker"}, c.Names())
		time.Sleep(2 * concurrency.DefaultTTL)
		c.Net.Heal()

		time.Sleep(time.Minute)
		wantQueueDepth(t, q, concurrency.Depth{Waiting: 3})
		w.cancel()
		if err := <-w.result; !errors.Is(err, concurrency.ErrSessionLost) {
			t.Errorf("got %v, want ErrSessionLost", err)
		}
		popFirstAttempt(t, admin.Queue("jobs"))
	})
}

// TestWorkOnLostSession: once the session of a queue is lost, jobs still succeed and give up. Any other failure may be due to the loss.
func TestWorkOnLostSession(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, _ *Cluster, admin *concurrency.Session) {
		s := openSession(t, admin.Client())
		defer s.Close(t.Context())
		q := s.Queue("jobs", concurrency.MaxAttempts(1))
		pushNumbered(t, s, q, 4)
		lease := loseSession(t, s)

		err := q.Work(timeoutContext(t, time.Minute), func(ctx context.Context, m concurrency.Message) error {
			switch string(m.Value) {
			case "0":
				return nil
			case "1":
				return concurrency.GiveUp(nil)
			}
			return errorOf(s.Client().Put(ctx, "key", nil, client.WithLease(lease)))
		}, concurrency.OnError(func(concurrency.Message, error) {}))
		if !errors.Is(err, concurrency.ErrSessionLost) {
			t.Errorf("got %v, want ErrSessionLost", err)
		}
		wantQueueDepth(t, q, concurrency.Depth{Waiting: 2, Dead: 1})
	})
}

// TestDoLosesSession: a function that fails because of a lost session uses up no attempt.
func TestDoLosesSession(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, _ *Cluster, admin *concurrency.Session) {
		s := openSession(t, admin.Client())
		defer s.Close(t.Context())
		q := concurrency.NewQueue(s.Client(), "jobs", concurrency.MaxAttempts(1))
		noError(t, q.Push(t.Context(), []byte("job")))
		loseSession(t, s)

		err := q.Do(t.Context(), popFirstAttempt(t, q), func(ctx context.Context) error { return errorOf(s.Mutex("account").Lock(ctx)) })
		if !errors.Is(err, concurrency.ErrSessionLost) {
			t.Errorf("got %v, want ErrSessionLost", err)
		}
		popFirstAttempt(t, q)
	})
}

// TestDoAfterRollback: a function is canceled when the cluster is replaced, and does not settle the next delivery, whose ID is the same.
func TestDoAfterRollback(t *testing.T) {
	withRollbackTest(t, func(t *rollbackTest) {
		q := concurrency.NewQueue(t.app, "jobs", concurrency.Visibility(time.Hour))
		noError(t.T, q.Push(t.Context(), []byte("job")))
		t.takeSnapshot()
		cache := t.newCache()
		t.put("config/limit", "lost")
		t.wantCached(cache, "config/limit", "lost")

		err := q.Do(t.Context(), popFirstAttempt(t.T, q), func(ctx context.Context) error {
			t.rollBack()
			<-ctx.Done()
			time.Sleep(time.Second) // until the client has switched
			popFirstAttempt(t.T, q)
			return nil
		})
		if !errors.Is(err, client.ErrClusterReplaced) {
			t.Errorf("got %v, want ErrClusterReplaced", err)
		}
		wantQueueDepth(t.T, q, concurrency.Depth{Taken: 1})
	})
}
