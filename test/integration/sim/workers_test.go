package sim

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// These tests check docs/using/workers.md.

type jobHandler = func(context.Context, concurrency.Message) error

// testWorker is a call of Queue.Work in the background.
type testWorker struct {
	t      *testing.T
	cancel context.CancelFunc
	result chan error

	mu     sync.Mutex // guards errors
	errors []error
}

// workSource is a queue or a set of queues.
type workSource interface {
	Work(context.Context, jobHandler, ...concurrency.WorkOption) error
}

func startWorker(t *testing.T, q workSource, handle jobHandler, opts ...concurrency.WorkOption) *testWorker {
	ctx, cancel := context.WithCancel(t.Context())
	w := &testWorker{t: t, cancel: cancel, result: make(chan error, 1)}
	opts = append(opts, concurrency.OnError(func(_ concurrency.Message, err error) {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.errors = append(w.errors, err)
	}))
	go func() { w.result <- q.Work(ctx, handle, opts...) }()
	return w
}

// stop returns the errors that the worker has reported.
func (w *testWorker) stop() []error {
	w.t.Helper()
	w.cancel()
	noError(w.t, <-w.result)
	w.mu.Lock()
	defer w.mu.Unlock()
	return slices.Clone(w.errors)
}

func (w *testWorker) stopWithoutErrors() {
	w.t.Helper()
	noError(w.t, errors.Join(w.stop()...))
}

func pushNumbered(t *testing.T, s *concurrency.Session, q *concurrency.Queue, count int) {
	t.Helper()
	_, err := s.Client().Transact(t.Context(), func(tx *client.Tx) (err error) {
		for i := range count {
			err = errors.Join(err, q.PushTx(tx, fmt.Append(nil, i)))
		}
		return err
	})
	noError(t, err)
}

// TestWorkConcurrency: a worker holds exactly as many jobs as it has handlers, and keeps them beyond their visibility timeout.
func TestWorkConcurrency(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		q := s.Queue("jobs", concurrency.Visibility(time.Second))
		pushNumbered(t, s, q, 25)
		var runs atomic.Int64
		handle := func(ctx context.Context, _ concurrency.Message) error {
			runs.Add(1)
			sleepFor(ctx, 10*time.Second)
			return ctx.Err()
		}
		w := startWorker(t, q, handle, concurrency.Concurrency(20))
		time.Sleep(5 * time.Second)
		wantQueueDepth(t, q, concurrency.Depth{Waiting: 5, Taken: 20})

		rival := startWorker(t, q, handle, concurrency.Concurrency(20))
		time.Sleep(20 * time.Second)
		w.stopWithoutErrors()
		rival.stopWithoutErrors()
		wantQueueDepth(t, q, concurrency.Depth{})
		if runs.Load() != 25 {
			t.Errorf("got %d runs, want 25", runs.Load())
		}
	})
}

// TestWorkInOrder: by default, jobs run one at a time and in order.
func TestWorkInOrder(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		q := s.Queue("jobs")
		pushNumbered(t, s, q, 5)
		steps := make(chan string, 10)
		w := startWorker(t, q, func(_ context.Context, m concurrency.Message) error {
			steps <- string(m.Value)
			time.Sleep(time.Second)
			steps <- "."
			return nil
		})
		got := ""
		for range cap(steps) {
			got += <-steps
		}
		w.stopWithoutErrors()
		if want := "0.1.2.3.4."; got != want {
			t.Errorf("got the steps %s, want %s", got, want)
		}
	})
}

// TestWorkBatches: 100 handlers end about 100 jobs per commit, whatever their outcomes are.
func TestWorkBatches(t *testing.T) {
	const jobs, commit = 1000, 50 * time.Millisecond
	withQueueCluster(t, 1, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		q := s.Queue("jobs", concurrency.Backoff(time.Hour, time.Hour))
		pushNumbered(t, s, q, jobs)
		c.Disk("n1").SetSyncDelay(commit)
		results := []error{nil, errors.ErrUnsupported, concurrency.Snooze(time.Hour), concurrency.GiveUp(nil)}
		var runs atomic.Int64
		w := startWorker(t, q, func(context.Context, concurrency.Message) error { return results[runs.Add(1)%4] }, concurrency.Concurrency(100))
		time.Sleep(4 * commit * jobs / 100)
		w.stop()
		wantQueueDepth(t, q, concurrency.Depth{Delayed: jobs / 2, Dead: jobs / 4})
	})
}

// TestWorkSnooze: a snooze delays a job, and is neither an attempt nor an error.
func TestWorkSnooze(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		q := s.Queue("jobs", concurrency.MaxAttempts(1))
		pushNumbered(t, s, q, 1)
		var attempts []int
		w := startWorker(t, q, func(_ context.Context, m concurrency.Message) error {
			attempts = append(attempts, m.Attempts)
			return fmt.Errorf("throttled: %w", concurrency.Snooze(time.Minute))
		})
		time.Sleep(150 * time.Second)
		w.stopWithoutErrors()
		if want := []int{1, 1, 1}; !slices.Equal(attempts, want) {
			t.Errorf("got the attempts %v, want %v", attempts, want)
		}
	})
}

// TestWorkReasons: a job that gives up, panics or exits its goroutine leaves a reason, and the worker continues.
func TestWorkReasons(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		for reason, test := range map[string]struct {
			maxAttempts int
			handle      func() error
		}{
			"gone":                 {0, func() error { return concurrency.GiveUp(errors.New("gone")) }},
			"panicked: bug":        {1, func() error { panic("bug") }},
			"exited its goroutine": {1, func() error { runtime.Goexit(); return nil }},
		} {
			q := s.Queue(reason, concurrency.MaxAttempts(test.maxAttempts))
			pushNumbered(t, s, q, 2)
			w := startWorker(t, q, func(_ context.Context, m concurrency.Message) error {
				if string(m.Value) == "0" {
					return test.handle()
				}
				return nil
			})
			time.Sleep(time.Second)
			if errs := w.stop(); len(errs) != 1 {
				t.Errorf("%s: got the errors %v, want one", reason, errs)
			}
			wantQueueDepth(t, q, concurrency.Depth{Dead: 1})
			if got := onlyMessage(t, q, concurrency.StateDead).Reason; !strings.Contains(got, reason) {
				t.Errorf("got the reason %q, want %q", got, reason)
			}
		}
	})
}

// TestWorkTimeLimit: a handler that ignores its time limit keeps its slot, but neither acknowledges its job nor blocks a shutdown.
func TestWorkTimeLimit(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		q := s.Queue("jobs", concurrency.MaxAttempts(1))
		pushNumbered(t, s, q, 2)
		results := make(chan error)
		w := startWorker(t, q, func(ctx context.Context, m concurrency.Message) error {
			<-ctx.Done()
			_, err := s.Client().Transact(t.Context(), func(tx *client.Tx) error { return q.AckTx(tx, m.ID) })
			results <- errors.Join(context.Cause(ctx), err)
			return nil
		}, concurrency.Timeout(time.Minute))
		time.Sleep(time.Minute - time.Second)
		wantQueueDepth(t, q, concurrency.Depth{Waiting: 1, Taken: 1})
		time.Sleep(time.Minute)

		began := time.Now()
		w.stop()
		if took := time.Since(began); took > time.Second {
			t.Errorf("the shutdown took %v", took)
		}
		if err := <-results; !errors.Is(err, concurrency.ErrTimeLimit) || !errors.Is(err, concurrency.ErrNotTaken) {
			t.Errorf("the handler got %v, want ErrTimeLimit and then ErrNotTaken", err)
		}
		wantQueueDepth(t, q, concurrency.Depth{Waiting: 1, Dead: 1})
		if got, want := onlyMessage(t, q, concurrency.StateDead).Reason, "the job exceeded its time limit of 1m0s"; got != want {
			t.Errorf("got the reason %q, want %q", got, want)
		}
	})
}

// TestWorkShutdown: within the grace, a job can still succeed. One that fails or hangs is released.
func TestWorkShutdown(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		q := s.Queue("jobs", concurrency.Visibility(2*time.Second))
		pushNumbered(t, s, q, 4)
		aborted := make(chan error)
		w := startWorker(t, q, func(ctx context.Context, m concurrency.Message) error {
			time.Sleep(10 * time.Second)
			switch string(m.Value) {
			case "1":
				return errors.ErrUnsupported
			case "2":
				<-ctx.Done()
				aborted <- ctx.Err()
			}
			return ctx.Err()
		}, concurrency.Concurrency(3))
		time.Sleep(time.Second)

		began := time.Now()
		w.stopWithoutErrors()
		if took := time.Since(began).Truncate(time.Second); took != concurrency.DefaultGrace {
			t.Errorf("the shutdown took %v, want the grace", took)
		}
		<-aborted
		wantQueueDepth(t, q, concurrency.Depth{Waiting: 3})
		for range 3 {
			if m, err := q.TryPop(t.Context()); m.Attempts != 1 || err != nil {
				t.Errorf("got attempt %d (%v), want 1", m.Attempts, err)
			}
		}
	})
}

// TestWorkWithoutGrace: with a grace period of 0, a shutdown immediately aborts the handlers and releases their jobs.
func TestWorkWithoutGrace(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		const jobs = 2
		q := s.Queue("jobs", concurrency.MaxAttempts(1))
		pushNumbered(t, s, q, jobs)
		aborted := make(chan time.Time, jobs)
		w := startWorker(t, q, func(ctx context.Context, _ concurrency.Message) error {
			<-ctx.Done()
			aborted <- time.Now()
			return nil // too late to acknowledge the job
		}, concurrency.Concurrency(jobs), concurrency.Grace(0))
		time.Sleep(time.Second)
		wantQueueDepth(t, q, concurrency.Depth{Taken: jobs})

		began := time.Now()
		w.stopWithoutErrors()
		if took := time.Since(began); took >= time.Second {
			t.Errorf("the shutdown took %v, want less than a second", took)
		}
		wantQueueDepth(t, q, concurrency.Depth{Waiting: jobs})
		for range jobs {
			if delay := (<-aborted).Sub(began); delay != 0 {
				t.Errorf("a handler was aborted after %v, want 0s", delay)
			}
			if m, err := q.TryPop(t.Context()); m.Attempts != 1 || err != nil {
				t.Errorf("got attempt %d (%v), want 1", m.Attempts, err)
			}
		}
	})
}

// TestWorkStopDuringSlowPop: the jobs of a take that ends seconds after the stop are released without running.
func TestWorkStopDuringSlowPop(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		q := s.Queue("jobs")
		noError(t, q.Push(t.Context(), []byte("job")))
		c.Disk("n1").SetSyncDelay(1500 * time.Millisecond)
		w := startWorker(t, q, func(context.Context, concurrency.Message) error {
			t.Error("a job has begun after the stop")
			return nil
		})
		time.Sleep(100 * time.Millisecond)
		w.stopWithoutErrors()
		c.Disk("n1").SetSyncDelay(0)
		popFirstAttempt(t, q)
	})
}

// TestWorkOwnSettle: a handler that has settled its job is neither aborted nor reported.
func TestWorkOwnSettle(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		q := s.Queue("jobs")
		pushNumbered(t, s, q, 3)
		w := startWorker(t, q, func(ctx context.Context, m concurrency.Message) (err error) {
			switch string(m.Value) {
			case "0":
				_, err = s.Client().Transact(ctx, func(tx *client.Tx) error { return q.AckTx(tx, m.ID) })
			case "1":
				_, err = concurrency.JobTxn{ThenJobs: []concurrency.JobOp{q.AckJobOp(m.ID)}}.Commit(ctx, s.Client())
			default:
				err = q.NackAfter(ctx, m.ID, time.Hour)
			}
			sleepFor(ctx, time.Minute)
			return errors.Join(err, ctx.Err())
		}, concurrency.Concurrency(3))
		time.Sleep(2 * time.Minute)
		w.stopWithoutErrors()
		wantQueueDepth(t, q, concurrency.Depth{Delayed: 1})
	})
}

// TestWorkCanceledJob: the next renewal aborts the handler of a job that was canceled or purged, and its result does not commit.
func TestWorkCanceledJob(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		q := s.Queue("jobs")
		for _, remove := range []func() error{
			func() error { _, err := q.CancelJob(t.Context(), "job", concurrency.CancelRunning()); return err },
			func() error { _, err := q.Purge(t.Context()); return err },
		} {
			pushNamed(t, q, "job", true)
			causes := make(chan error, 1)
			w := startWorker(t, q, func(ctx context.Context, _ concurrency.Message) error {
				<-ctx.Done()
				causes <- context.Cause(ctx)
				return nil
			})
			time.Sleep(time.Second)
			noError(t, remove())
			time.Sleep(concurrency.DefaultVisibility / 2)
			if len(causes) == 0 || !errors.Is(<-causes, concurrency.ErrNotTaken) {
				t.Error("the handler was not aborted with ErrNotTaken")
			}
			if errs := w.stop(); len(errs) != 1 || !errors.Is(errs[0], concurrency.ErrNotTaken) {
				t.Errorf("got the errors %v, want ErrNotTaken once", errs)
			}
			wantQueueDepth(t, q, concurrency.Depth{})
		}
	})
}

// TestWorkDeadLetters: a worker reacts to a final failure, retries its reaction, and acknowledges the letter in a transaction.
func TestWorkDeadLetters(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		q, letters := s.Queue("jobs"), s.Queue("jobs", concurrency.DeadLetters(), concurrency.Worker("undertaker"))
		reaction := startWorker(t, letters, func(ctx context.Context, m concurrency.Message) error {
			if m.Attempts == 1 {
				return errors.ErrUnsupported
			}
			page, err := letters.List(ctx, concurrency.StateTaken, 1, "" /* token */)
			if err != nil {
				return err
			}
			_, err = s.Client().Transact(ctx, func(tx *client.Tx) error {
				return errors.Join(tx.Put("failed", fmt.Append(nil, m.Name, ",", m.Reason, ",", page.Messages[0].Worker)), letters.AckTx(tx, m.ID))
			})
			return err
		})
		w := startWorker(t, q, func(context.Context, concurrency.Message) error { return concurrency.GiveUp(errors.New("gone")) })
		time.Sleep(time.Second)
		pushNamed(t, q, "job", true)
		time.Sleep(10 * time.Second)
		w.stop()
		reaction.stop()

		if kv, err := s.Client().Get(t.Context(), "failed"); string(kv.Value) != "job,gone,undertaker" {
			t.Errorf("got the reaction %q (%v), want the name, the reason and the worker", kv.Value, err)
		}
		wantQueueDepth(t, q, concurrency.Depth{})
		wantQueueDepth(t, letters, concurrency.Depth{})
	})
}
