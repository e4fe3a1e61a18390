package sim

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// These tests check workers in outages, after crashes and rollbacks, and when the cluster rejects their requests.

// TestWorkOutlastsOutage: a partition loses the session. The worker aborts a job before its visibility timeout, keeps the ack of
// another, and continues afterwards. It still ends when the session is closed.
func TestWorkOutlastsOutage(t *testing.T) {
	withQueueCluster(t, 3, func(t *testing.T, c *Cluster, admin *concurrency.Session) {
		s := openSession(t, c.Connect("worker", client.Config{}))
		_, err := s.Lease(t.Context())
		noError(t, err)
		q := s.Queue("jobs", concurrency.Backoff(0, 0))
		pushNumbered(t, s, q, 2)
		ended := make(chan string, 10)
		w := startWorker(t, q, func(ctx context.Context, m concurrency.Message) error {
			if string(m.Value) == "0" && m.Attempts == 1 {
				<-ctx.Done()
			}
			time.Sleep(2 * time.Second)
			ended <- fmt.Sprintf("%s.%d", m.Value, m.Attempts)
			return nil
		}, concurrency.Concurrency(2))
		wantEnded := func(want string) {
			t.Helper()
			if got := <-ended; got != want {
				t.Errorf("got the job and attempt %s, want %s", got, want)
			}
		}

		time.Sleep(time.Second)
		c.Net.Partition([]string{"worker"}, c.Names())
		began := time.Now()
		wantEnded("1.1")
		wantEnded("0.1")
		if took := time.Since(began); took > concurrency.DefaultVisibility {
			t.Errorf("the handler was aborted after %v, when another worker could have had its job", took)
		}
		time.Sleep(5 * time.Minute)
		if !errors.Is(s.Err(), concurrency.ErrSessionLost) {
			t.Errorf("the session has the error %v, want ErrSessionLost", s.Err())
		}

		c.Net.Heal()
		wantEnded("0.2")
		time.Sleep(time.Minute)
		wantQueueDepth(t, admin.Queue("jobs"), concurrency.Depth{})
		if len(ended) > 0 {
			t.Errorf("job %s has run although it had succeeded", <-ended)
		}
		noError(t, s.Close(t.Context()))
		if err := <-w.result; !errors.Is(err, concurrency.ErrSessionClosed) {
			t.Errorf("got %v, want ErrSessionClosed", err)
		}
	})
}

// TestWorkClosedSession: Close aborts the handlers, and waits until their jobs are released.
func TestWorkClosedSession(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		q, closed := s.Queue("jobs"), openSession(t, s.Client())
		noError(t, q.Push(t.Context(), []byte("job")))
		w := startWorker(t, closed.Queue("jobs"), func(ctx context.Context, _ concurrency.Message) error {
			<-ctx.Done()
			return nil
		})
		time.Sleep(time.Second)
		noError(t, closed.Close(t.Context()))
		wantQueueDepth(t, q, concurrency.Depth{Waiting: 1})
		popFirstAttempt(t, q)
		for _, err := range []error{<-w.result, closed.Queue("jobs").Work(t.Context(), nil)} {
			if !errors.Is(err, concurrency.ErrSessionClosed) {
				t.Errorf("got %v, want ErrSessionClosed", err)
			}
		}
	})
}

// TestWorkPermanentErrors: a worker ends if a retry cannot help.
func TestWorkPermanentErrors(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		for _, invalid := range []concurrency.WorkOption{concurrency.Concurrency(0), concurrency.Timeout(-1), concurrency.Grace(-1)} {
			if err := s.Queue("jobs").Work(t.Context(), nil, invalid); !errors.Is(err, client.ErrInvalid) {
				t.Errorf("got %v, want ErrInvalid", err)
			}
		}

		c.EnableAccessControl(t.Context())
		if err := s.Queue("jobs").Work(timeoutContext(t, time.Minute), nil); !errors.Is(err, client.ErrUnauthenticated) {
			t.Errorf("got %v, want ErrUnauthenticated", err)
		}
	})
}

// TestWorkAlone: the last attempt of a job that has expired waits for the worker's short jobs, and no job begins next to it.
func TestWorkAlone(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		q := s.Queue("jobs", concurrency.MaxAttempts(2))
		noError(t, q.Push(t.Context(), []byte("job")))
		popFirstAttempt(t, s.Queue("jobs", concurrency.Visibility(2*time.Second)))
		pushNumbered(t, s, q, 2)

		var running, suspects atomic.Int64
		w := startWorker(t, q, func(_ context.Context, m concurrency.Message) error {
			if others := running.Add(1) - 1; suspects.Load() > 0 || (m.Alone && others > 0) {
				t.Errorf("job %s has begun while %d others were running", m.Value, others)
			}
			defer running.Add(-1)
			if m.Alone {
				suspects.Add(1)
				defer suspects.Add(-1)
			}
			time.Sleep(10 * time.Second)
			return nil
		}, concurrency.Concurrency(10))
		time.Sleep(8 * time.Second)
		pushNumbered(t, s, q, 2)
		time.Sleep(8 * time.Second)
		wantQueueDepth(t, q, concurrency.Depth{Waiting: 2, Taken: 1})
		time.Sleep(time.Minute)
		w.stopWithoutErrors()
		wantQueueDepth(t, q, concurrency.Depth{})
	})
}

// TestWorkAloneInOutage: a job that must run alone keeps its last attempt if the busy worker that got it loses its connection.
func TestWorkAloneInOutage(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, c *Cluster, admin *concurrency.Session) {
		q := admin.Queue("jobs", concurrency.Visibility(2*time.Second), concurrency.MaxAttempts(2))
		noError(t, q.Push(t.Context(), []byte("job")))
		popFirstAttempt(t, q)
		noError(t, q.Push(t.Context(), []byte("neighbor")))

		s := openSession(t, c.Connect("worker", client.Config{}))
		defer s.Close(t.Context())
		var suspectRuns atomic.Int64
		w := startWorker(t, s.Queue("jobs", concurrency.MaxAttempts(2)), func(ctx context.Context, m concurrency.Message) error {
			if string(m.Value) == "job" {
				suspectRuns.Add(1)
			} else if m.Attempts == 1 {
				<-ctx.Done()
			}
			return nil
		}, concurrency.Concurrency(2))
		time.Sleep(5 * time.Second)
		wantQueueDepth(t, q, concurrency.Depth{Taken: 2})

		c.Net.Partition([]string{"worker"}, c.Names())
		time.Sleep(time.Minute)
		c.Net.Heal()
		time.Sleep(time.Minute)
		w.stop()
		wantQueueDepth(t, q, concurrency.Depth{})
		if suspectRuns.Load() != 1 {
			t.Errorf("the job has run %d times, want once", suspectRuns.Load())
		}
	})
}

// TestWorkAloneAfterCrash: a job that must run alone survives the crash of a busy worker that got it, and still runs alone.
func TestWorkAloneAfterCrash(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, c *Cluster, admin *concurrency.Session) {
		q := admin.Queue("jobs", concurrency.Visibility(2*time.Second), concurrency.MaxAttempts(2))
		noError(t, q.Push(t.Context(), []byte("job")))
		popFirstAttempt(t, q)
		noError(t, q.Push(t.Context(), []byte("poison")))

		s := openSession(t, c.Connect("worker", client.Config{}))
		defer s.Close(t.Context())
		crashed := startWorker(t, s.Queue("jobs", concurrency.MaxAttempts(2)), func(ctx context.Context, _ concurrency.Message) error {
			<-ctx.Done()
			return nil
		}, concurrency.Concurrency(2))
		time.Sleep(5 * time.Second)
		c.Net.Partition([]string{"worker"}, c.Names())

		var runsAlone atomic.Int64
		next := startWorker(t, q, func(_ context.Context, m concurrency.Message) error {
			if m.Alone && m.Attempts == 2 {
				runsAlone.Add(1)
			}
			return nil
		})
		time.Sleep(time.Minute)
		crashed.stop()
		next.stopWithoutErrors()
		c.Net.Heal()
		if runsAlone.Load() != 2 {
			t.Errorf("%d jobs have run their last attempt alone, want both", runsAlone.Load())
		}
		wantQueueDepth(t, q, concurrency.Depth{})
	})
}

// TestWorkAfterRollback: after a rollback, a worker aborts its handler, and leaves alone the next delivery, whose ID is the same. Only a
// watch tells its client that the cluster was replaced.
func TestWorkAfterRollback(t *testing.T) {
	for _, wantCause := range []error{client.ErrClusterReplaced, concurrency.ErrNotTaken} {
		withRollbackTest(t, func(t *rollbackTest) {
			s := openSession(t.T, t.app)
			defer s.Close(t.Context())
			q := s.Queue("jobs", concurrency.Visibility(5*time.Minute))
			pushNumbered(t.T, s, q, 1)
			t.takeSnapshot()
			if errors.Is(wantCause, client.ErrClusterReplaced) {
				cache := t.newCache()
				t.put("config/limit", "lost")
				t.wantCached(cache, "config/limit", "lost")
			}

			var runs atomic.Int64
			ended := make(chan error, 2)
			w := startWorker(t.T, q, func(ctx context.Context, _ concurrency.Message) error {
				if runs.Add(1) == 1 {
					<-ctx.Done()
				}
				ended <- context.Cause(ctx)
				return nil
			})
			time.Sleep(time.Second)
			t.rollBack()
			if err := <-ended; !errors.Is(err, wantCause) {
				t.Errorf("the first run has ended with %v, want %v", err, wantCause)
			}
			noError(t.T, <-ended)
			w.stop()
			wantQueueDepth(t.T, q, concurrency.Depth{})
		})
	}
}

// TestWorkInFullQuota: jobs that fail do not keep a worker from draining a queue that has no space for their backoff.
func TestWorkInFullQuota(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		q := s.Queue("jobs")
		pushNumbered(t, s, q, 20)
		_, err := s.Client().Admin().SetQuota(t.Context(), client.QuotaChange{Prefix: concurrency.QueuePrefix("jobs"), Bytes: new(uint64(1))})
		noError(t, err)
		time.Sleep(time.Minute)
		if err := q.Push(t.Context(), nil); !errors.Is(err, client.ErrQuota) {
			t.Fatalf("got %v, want ErrQuota", err)
		}

		w := startWorker(t, q, func(_ context.Context, m concurrency.Message) error {
			if len(m.Value) == 1 && m.Attempts == 1 {
				return errors.ErrUnsupported
			}
			return nil
		}, concurrency.Concurrency(3))
		time.Sleep(2 * time.Minute)
		w.stop()
		wantQueueDepth(t, q, concurrency.Depth{})
	})
}
