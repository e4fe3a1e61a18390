package sim

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/queue"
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

// fillWaitingQuota makes the queue "jobs" reject further waiting messages. It must have one.
func fillWaitingQuota(t *testing.T, s *concurrency.Session) {
	t.Helper()
	limit := client.QuotaChange{Prefix: concurrency.QueuePrefix("jobs") + queue.Waiting, Keys: new(uint64(1))}
	noError(t, errorOf(s.Client().Admin().SetQuota(t.Context(), limit)))
	time.Sleep(time.Minute)
	if err := s.Queue("jobs").Push(t.Context(), nil); !errors.Is(err, client.ErrQuota) {
		t.Fatalf("got %v, want ErrQuota", err)
	}
}

// TestAbandonedJobInFullQuota: a name stays taken after a shutdown, even if its release shares a settle with one that a quota rejects.
func TestAbandonedJobInFullQuota(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		// The worker pauses for a second after the first rejection, so the other two releases share a settle.
		windDowns := map[string]time.Duration{"first": 2500 * time.Millisecond, "second": 2800 * time.Millisecond, "hung": time.Hour}
		q := s.Queue("jobs")
		for _, name := range []string{"first", "second", "hung", "waiting"} {
			pushNamed(t, q, name, true)
		}
		w := startWorker(t, q, func(ctx context.Context, m concurrency.Message) error {
			<-ctx.Done()
			sleepFor(t.Context(), windDowns[m.Name])
			return ctx.Err()
		}, concurrency.Concurrency(3), concurrency.Grace(0))
		fillWaitingQuota(t, s)
		w.stop()

		time.Sleep(concurrency.DefaultVisibility - 2*time.Second)
		if info, err := q.GetJob(t.Context(), "hung"); info.State != concurrency.JobTaken || info.Attempts != 0 || err != nil {
			t.Errorf("got %+v and %v, want a job that is still taken, and has kept its attempt", info, err)
		}
	})
}

// TestRejectedOutcomeSparesOthers: a settle applies all outcomes for which there is space, with their delays.
func TestRejectedOutcomeSparesOthers(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		q := s.Queue("jobs", concurrency.Visibility(5*time.Minute))
		for _, name := range []string{"released", "hidden", "snoozed", "dead", "done", "waiting"} {
			pushNamed(t, q, name, true)
		}
		m := popExactly(t, q, 5)
		fillWaitingQuota(t, s)

		settle := keyedRequest{key: "settle", line: fmt.Sprintf(`POST queues/jobs/settle {"jobs": [{"id": %q, "outcome": "release"},
			{"id": %q, "outcome": "release", "alone": true, "delay": "1h"}, {"id": %q, "outcome": "release", "delay": "1h"},
			{"id": %q, "outcome": "fail", "max_attempts": 1}, {"id": %q, "outcome": "ack"}]}`, m[0].ID, m[1].ID, m[2].ID, m[3].ID, m[4].ID)}
		for range 2 {
			settle.want(t, c, "n1", http.StatusInsufficientStorage)
		}

		time.Sleep(50 * time.Minute)
		if info, err := q.GetJob(t.Context(), "hidden"); info.State != concurrency.JobTaken || err != nil {
			t.Errorf("the release has lost its delay: got %+v and %v, want a taken job", info, err)
		}
		wantQueueDepth(t, q, concurrency.Depth{Waiting: 1, Taken: 2, Delayed: 1, Dead: 1})
	})
}

// TestRejectionSparesLaterOutcomes: that also holds for the outcomes beyond the first transaction of a large settle.
func TestRejectionSparesLaterOutcomes(t *testing.T) {
	const released = 1000
	withQueueCluster(t, 1, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		q := s.Queue("jobs", concurrency.Visibility(time.Hour))
		pushEach(t, s.Client(), released+3, "", "jobs")
		var outcomes []concurrency.Outcome
		for _, m := range popExactly(t, q, released+2) {
			outcomes = append(outcomes, concurrency.Outcome{ID: m.ID, Action: concurrency.ActionRelease})
		}
		outcomes[released].Action = concurrency.ActionAck
		outcomes[released+1].Delay = time.Hour
		fillWaitingQuota(t, s)

		if _, err := q.Settle(t.Context(), outcomes...); !errors.Is(err, client.ErrQuota) {
			t.Errorf("got %v, want ErrQuota", err)
		}
		wantQueueDepth(t, q, concurrency.Depth{Waiting: 1, Taken: released, Delayed: 1})
	})
}

// TestNameStaysTakenOnFullDisks: full disks accept the release with which a shutdown leaves a job in flight.
func TestNameStaysTakenOnFullDisks(t *testing.T) {
	onFullDisks(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, fill func()) {
		q := concurrency.NewQueue(c.Connect("app", client.Config{}), "jobs")
		pushNamed(t, q, "job", true)
		taken := popExactly(t, q, 1)
		fill()
		settleAll(t, q, taken, concurrency.Outcome{Action: concurrency.ActionRelease, Alone: true, Delay: time.Hour})
		time.Sleep(2 * time.Minute)
		cancelNamed(t, q, "job", concurrency.JobTaken)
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
