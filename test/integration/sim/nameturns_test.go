package sim

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// These tests check that a name gets its turn, and has one run at a time.

// TestPutKeepsPlace: on every route, a put keeps the place of a waiting or expired job. With a delay, it joins the end.
func TestPutKeepsPlace(t *testing.T) {
	withQueueConfig(t, Config{Nodes: 1, Shards: 2, SameDate: true}, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		ctx, cl := t.Context(), s.Client()
		for route, put := range map[string]func(q *concurrency.Queue, value string) error{
			"go": func(q *concurrency.Queue, value string) error { return errorOf(q.PutJob(ctx, "hot", []byte(value))) },
			"transact": func(q *concurrency.Queue, value string) error {
				return errorOf(cl.Transact(ctx, func(tx *client.Tx) error {
					noError(t, errorOf(q.PutJobTx(tx, "hot", []byte("overwritten"))))
					noError(t, tx.Increment("puts", 1))
					return errorOf(q.PutJobTx(tx, "hot", []byte(value)))
				}))
			},
			"http": func(q *concurrency.Queue, value string) error {
				keyedRequest{key: value, line: "PUT queues/" + q.Name() + "/job?job=hot " + value}.want(t, c, "n1", http.StatusOK)
				return nil
			},
			"json": func(q *concurrency.Queue, value string) error {
				line := fmt.Sprintf(`POST txn {"then":[{"put_job":{"queue":%q,"name":"hot","text":%q}}]}`, q.Name(), value)
				keyedRequest{line: line}.want(t, c, "n1", http.StatusOK)
				return nil
			},
		} {
			q := s.Queue(route)
			noError(t, q.Push(ctx, []byte("before")))
			noError(t, put(q, "old"))
			noError(t, q.Push(ctx, []byte("after")))
			noError(t, put(q, "new"))
			popJob(t, q, "before")
			expired := popJob(t, s.Queue(route, concurrency.Visibility(time.Second)), "new")
			time.Sleep(3 * time.Second)
			noError(t, put(q, "newest"))
			if m := popJob(t, q, "newest"); m.Attempts != 1 || m.ID == expired.ID {
				t.Errorf("%s: got %+v after the delivery %s, want the first attempt of a new job", route, m, expired.ID)
			}
			popJob(t, q, "after")
		}

		q := s.Queue("debounced")
		noError(t, errorOf(q.PutJob(ctx, "hot", []byte("old"))))
		noError(t, q.Push(ctx, []byte("after")))
		noError(t, errorOf(q.PutJob(ctx, "hot", []byte("new"), concurrency.PushDelay(time.Second))))
		time.Sleep(5 * time.Second)
		popJob(t, q, "after")
		popJob(t, q, "new")
	})
}

// TestRunsOfNameDoNotOverlap: after a time limit or a shutdown, the next run waits for the aborted handler, but not for one that hangs.
func TestRunsOfNameDoNotOverlap(t *testing.T) {
	const abortAfter, visibility = 5 * time.Second, concurrency.DefaultVisibility
	for name, test := range map[string]struct {
		isShutdown bool
		windDown   time.Duration // how long the handler takes to stop
		wantNext   time.Duration // from the abort to the next run; it may take up to 2 s more
	}{
		"time limit":               {false, 20 * time.Second, 20 * time.Second},
		"time limit, hung handler": {false, time.Hour, visibility},
		"shutdown":                 {true, 2 * time.Second, 2 * time.Second},
		"shutdown, slow handler":   {true, 20 * time.Second, 3*time.Second + visibility},
	} {
		t.Run(name, func(t *testing.T) {
			withQueueCluster(t, 1, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
				q := s.Queue("jobs", concurrency.MaxAttempts(1))
				aborted, nextBegan := make(chan time.Time, 1), make(chan time.Time, 1)
				handle := func(ctx context.Context, m concurrency.Message) error {
					if string(m.Value) == "new" {
						nextBegan <- time.Now()
						return nil
					}
					<-ctx.Done()
					aborted <- time.Now()
					sleepFor(t.Context(), test.windDown)
					return ctx.Err()
				}
				limit := concurrency.Timeout(abortAfter)
				if test.isShutdown {
					limit = concurrency.Timeout(0)
				}

				first := startWorker(t, q, handle, limit, concurrency.Grace(0))
				noError(t, errorOf(q.PutJob(t.Context(), "page", []byte("old"))))
				time.Sleep(time.Second)
				noError(t, errorOf(q.PutJob(t.Context(), "page", []byte("new"))))
				defer startWorker(t, q, handle).stopWithoutErrors()
				if test.isShutdown {
					began := time.Now()
					first.stopWithoutErrors()
					if took := time.Since(began); took > 4*time.Second {
						t.Errorf("the shutdown took %v, want at most 3 s and a request", took)
					}
				} else {
					defer first.stop()
				}

				abortedAt := <-aborted
				if got := (<-nextBegan).Sub(abortedAt); got < test.wantNext || got > test.wantNext+2*time.Second {
					t.Errorf("the next run has begun %v after the abort, want %v", got, test.wantNext)
				}
			})
		})
	}
}

// TestAbandonedJobKeepsAttempt: a named job whose handler outlives a shutdown stays in flight, and then gets the same attempt again.
func TestAbandonedJobKeepsAttempt(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		q := s.Queue("jobs", concurrency.MaxAttempts(1))
		pushNamed(t, q, "job", true)
		w := startWorker(t, q, func(context.Context, concurrency.Message) error {
			<-t.Context().Done()
			return nil
		}, concurrency.Grace(0))
		time.Sleep(time.Second)
		w.stopWithoutErrors()

		time.Sleep(concurrency.DefaultVisibility - time.Second)
		cancelNamed(t, q, "job", concurrency.JobTaken)
		m := popFirstAttempt(t, q)
		noError(t, q.Ack(t.Context(), m.ID))
		wantQueueKeys(t, s.Client(), "jobs")
	})
}

// TestRetriedPopIsInFlight: the retry of a pop omits the deliveries that are over, and hides the others for a full visibility timeout.
func TestRetriedPopIsInFlight(t *testing.T) {
	withEachKindOfKey(t, func(t *testing.T, useKeys func(*Cluster)) {
		withQueueCluster(t, 1, func(t *testing.T, c *Cluster, s *concurrency.Session) {
			useKeys(c)
			q := s.Queue("jobs")
			pushNamed(t, q, "single", true)
			single := keyedRequest{key: "single", line: "POST queues/jobs/pop?visibility=2s"}
			single.want(t, c, "n1", http.StatusOK)
			time.Sleep(4 * time.Second)
			cancelNamed(t, q, "single", concurrency.JobPending)
			for _, name := range []string{"canceled", "expired", "extended"} {
				pushNamed(t, q, name, true)
			}
			if resp, err := single.send(t.Context(), c, "n1"); resp.status != http.StatusNoContent {
				t.Errorf("the retry has returned a canceled job: got %v (%v), want status 204", resp, err)
			}
			wantQueueDepth(t, q, concurrency.Depth{Waiting: 3})

			batch := keyedRequest{key: "batch", line: "POST queues/jobs/batch/pop?count=3&visibility=4s"}
			batch.want(t, c, "n1", http.StatusOK)
			taken, err := q.List(t.Context(), concurrency.StateTaken, 3, "" /* token */)
			noError(t, err)
			extended := slices.IndexFunc(taken.Messages, func(m concurrency.ListedMessage) bool { return m.Name == "extended" })
			noError(t, s.Queue("jobs", concurrency.Visibility(time.Hour)).Renew(t.Context(), taken.Messages[extended].ID))
			time.Sleep(7 * time.Second)
			cancelNamed(t, q, "canceled", concurrency.JobPending)
			if got := batch.want(t, c, "n1", http.StatusOK).body; strings.Contains(got, "canceled") || strings.Count(got, `"id"`) != 2 {
				t.Errorf("the retry has returned %s, want the two jobs that were not canceled", got)
			}

			time.Sleep(3 * time.Second)
			cancelNamed(t, q, "expired", concurrency.JobTaken)
			time.Sleep(time.Minute)
			cancelNamed(t, q, "expired", concurrency.JobPending)
			cancelNamed(t, q, "extended", concurrency.JobTaken)
		})
	})
}
