package sim

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

var (
	inZones       = Config{Nodes: 3, Shards: 1, Latency: time.Millisecond, SyncDelay: 2 * time.Millisecond}
	acrossRegions = Config{Nodes: 3, Shards: 1, Latency: 15 * time.Millisecond, SyncDelay: 2 * time.Millisecond}
)

func pushConcurrently(t *testing.T, q *concurrency.Queue, count int) {
	var pushes sync.WaitGroup
	for range count {
		pushes.Go(func() { noError(t, q.Push(t.Context(), nil)) })
	}
	pushes.Wait()
}

// popExactly pops count messages that are available.
func popExactly(t *testing.T, q *concurrency.Queue, count int) (messages []concurrency.Message) {
	t.Helper()
	for len(messages) < count {
		more, err := q.TryPopMany(t.Context(), count-len(messages))
		noError(t, err)
		messages = append(messages, more...)
	}
	return messages
}

func settleAll(t *testing.T, q *concurrency.Queue, messages []concurrency.Message, o concurrency.Outcome) {
	t.Helper()
	var outcomes []concurrency.Outcome
	for _, m := range messages {
		o.ID = m.ID
		outcomes = append(outcomes, o)
	}
	if missing, err := q.Settle(t.Context(), outcomes...); len(missing) > 0 || err != nil {
		t.Fatalf("%s: got the missing IDs %q and error %v, want none", o.Action, missing, err)
	}
}

// wantQueueKeys checks all keys of a queue and its companion, without the prefix.
func wantQueueKeys(t *testing.T, cl *client.Client, name string, want ...string) {
	t.Helper()
	prefix := concurrency.QueuePrefix(name)
	keys, err := listKeys(t.Context(), cl, prefix, client.IncludeReserved())
	noError(t, err)
	for i := range keys {
		keys[i] = strings.TrimPrefix(keys[i], prefix)
	}
	if !slices.Equal(keys, want) {
		t.Errorf("got the keys %q, want %q", keys, want)
	}
}

func settleBody(outcomes []concurrency.Outcome) string {
	var jobs []string
	for _, o := range outcomes {
		job := fmt.Sprintf(`{"id":%q,"outcome":%q`, o.ID, o.Action)
		if o.Delay != 0 {
			job += fmt.Sprintf(`,"delay":"%v"`, o.Delay)
		}
		if o.Reason != "" {
			job += fmt.Sprintf(`,"reason":%q,"max_attempts":%d`, o.Reason, o.MaxAttempts)
		}
		jobs = append(jobs, job+"}")
	}
	return `{"jobs":[` + strings.Join(jobs, ",") + "]}"
}

// TestFailuresDoNotDelayAcks: 100 goroutines share a Queue. If a fifth of their jobs fail, they keep 60% of their rate.
func TestFailuresDoNotDelayAcks(t *testing.T) {
	const workers, jobs = 100, 1000
	withQueueConfig(t, inZones, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		rate := func(failingPercent int64) float64 {
			q := s.Queue(fmt.Sprint("jobs", failingPercent), concurrency.Backoff(time.Hour, time.Hour))
			pushConcurrently(t, q, jobs)

			began := time.Now()
			var next atomic.Int64
			var group sync.WaitGroup
			for range workers {
				group.Go(func() {
					for i := next.Add(1); i <= jobs; i = next.Add(1) {
						m, err := q.Pop(t.Context())
						noError(t, err)
						_ = q.Do(t.Context(), m, func(context.Context) error {
							time.Sleep(20 * time.Millisecond)
							if i*37%100 < failingPercent {
								return errors.New("the mail server is down")
							}
							return nil
						})
					}
				})
			}
			group.Wait()
			return jobs / time.Since(began).Seconds()
		}
		healthy, failing := rate(0), rate(20)
		t.Logf("%.0f attempts/s if a fifth fail, and %.0f if none does", failing, healthy)
		if failing < 0.6*healthy {
			t.Error("the failures slow the workers down by more than 40%")
		}
	})
}

// TestFailuresDoNotRepeatJobs: across regions, half of the jobs of 200 such goroutines fail. Each of the others is acknowledged.
func TestFailuresDoNotRepeatJobs(t *testing.T) {
	const workers, jobs = 200, 600
	withQueueConfig(t, acrossRegions, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		q := s.Queue("jobs", concurrency.Backoff(time.Hour, time.Hour))
		pushConcurrently(t, q, jobs)

		var next atomic.Int64
		var group sync.WaitGroup
		for range workers {
			group.Go(func() {
				for i := next.Add(1); i <= jobs; i = next.Add(1) {
					m, err := q.Pop(t.Context())
					noError(t, err)
					err = q.Do(t.Context(), m, func(context.Context) error {
						time.Sleep(time.Duration(i*7%50) * 10 * time.Millisecond)
						if i%2 == 1 {
							return errors.New("the mail server is down")
						}
						return nil
					})
					if i%2 == 0 && err != nil {
						t.Errorf("a successful job got %v", err)
					}
				}
			})
		}
		group.Wait()
		wantQueueDepth(t, q, concurrency.Depth{Delayed: jobs / 2})
	})
}

// mixedOutcomes takes 7 messages per round, of which every other one has a name, and returns outcomes of all kinds. A quarter of these
// are repeated. If withMissing is set, one message per round was acknowledged, and one was delivered again.
func mixedOutcomes(t *testing.T, s *concurrency.Session, rounds int, value []byte, withMissing bool) (outcomes []concurrency.Outcome, missing []string) {
	ctx, q := t.Context(), s.Queue("jobs", concurrency.Visibility(time.Hour))
	for i := range 7 * rounds {
		if i%2 == 0 {
			noError(t, errorOf(q.PushJob(ctx, fmt.Sprint("job", i), value)))
		} else {
			noError(t, q.Push(ctx, value))
		}
	}

	kinds := []concurrency.Outcome{
		{Action: concurrency.ActionAck},
		{Action: concurrency.ActionRenew},
		{Action: concurrency.ActionFail, Delay: time.Hour, Reason: "timeout"},
		{Action: concurrency.ActionFail, Reason: "gone for good", MaxAttempts: 1},
		{Action: concurrency.ActionRelease},
		{Action: concurrency.ActionAck},
		{Action: concurrency.ActionRelease, Delay: time.Hour},
	}
	for i, m := range popExactly(t, q, 7*rounds) {
		o := kinds[i%7]
		o.ID = m.ID
		outcomes = append(outcomes, o)
		if i%4 == 0 {
			outcomes = append(outcomes, o)
		}
		if withMissing && i%7 >= 5 {
			missing = append(missing, m.ID)
		}
	}
	for i, id := range missing {
		if i%2 == 0 {
			noError(t, q.Ack(ctx, id))
		} else {
			noError(t, q.NackAfter(ctx, id, time.Hour))
		}
	}
	return outcomes, missing
}

func wantMixedDepth(t *testing.T, s *concurrency.Session, rounds uint64) {
	t.Helper()
	wantQueueDepth(t, s.Queue("jobs"), concurrency.Depth{Waiting: rounds, Taken: rounds, Delayed: 2 * rounds, Dead: rounds})
}

// TestSettleCommitsTogether: the number of commands depends on the bytes that move, but not on the number or the kinds of outcomes.
func TestSettleCommitsTogether(t *testing.T) {
	for name, tc := range map[string]struct {
		rounds, size int
		withMissing  bool
		maxCommands  float64
	}{
		"present": {rounds: 20, maxCommands: 1},
		"missing": {rounds: 20, withMissing: true, maxCommands: 2},
		"large":   {rounds: 4, size: 1_000_000, withMissing: true, maxCommands: 5},
	} {
		t.Run(name, func(t *testing.T) {
			withQueueConfig(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, s *concurrency.Session) {
				value := bytes.Repeat([]byte("x"), tc.size)
				outcomes, wantMissing := mixedOutcomes(t, s, tc.rounds, value, tc.withMissing)
				commands := func() float64 { return c.Metric("n1", "kvd_fsm_commands_total", "1") }
				before := commands()
				missing, err := s.Queue("jobs").Settle(t.Context(), outcomes...)
				if err != nil || !slices.Equal(missing, wantMissing) {
					t.Errorf("got the missing IDs %q and error %v, want %q", missing, err, wantMissing)
				}
				if got := commands() - before; got > tc.maxCommands {
					t.Errorf("got %v commands, want at most %v", got, tc.maxCommands)
				}

				wantMixedDepth(t, s, uint64(tc.rounds))
				for _, m := range popExactly(t, s.Queue("jobs"), tc.rounds) {
					if m.Attempts != 1 || !bytes.Equal(m.Value, value) {
						t.Errorf("a released message has %d bytes at attempt %d, want %d at the first", len(m.Value), m.Attempts, tc.size)
					}
				}
			})
		})
	}
}

// TestSettleRetry: the retries of a request get its response, even if it took several transactions and the queue has changed since.
func TestSettleRetry(t *testing.T) {
	for name, size := range map[string]int{"small": 1, "large": 1_000_000} {
		t.Run(name, func(t *testing.T) {
			withQueueConfig(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, s *concurrency.Session) {
				outcomes, missing := mixedOutcomes(t, s, 3, make([]byte, size), true /* withMissing */)
				want, _ := json.Marshal(jsonapi.Settled{Missing: missing})
				req := keyedRequest{key: "k", line: "POST queues/jobs/settle " + settleBody(outcomes)}
				for run := range 3 {
					if got := req.want(t, c, "n1", http.StatusOK).body; strings.TrimSpace(got) != string(want) {
						t.Errorf("run %d: got %s, want %s", run+1, got, want)
					}
					if run == 1 {
						wantMixedDepth(t, s, 3)
						noError(t, errorOf(s.Queue("jobs").Purge(t.Context())))
					}
				}
			})
		})
	}
}

// TestSettleRetryAfterCompaction: a retry needs no history if all deliveries were in flight, or none was.
func TestSettleRetryAfterCompaction(t *testing.T) {
	withQueueConfig(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		outcomes, _ := mixedOutcomes(t, s, 1, nil /* value */, false /* withMissing */)
		requests := []keyedRequest{
			{key: "ack", line: "DELETE queues/jobs/" + outcomes[0].ID},
			{key: "all", line: "POST queues/jobs/settle " + settleBody(outcomes[2:])},
			{key: "none", line: "POST queues/jobs/settle " + settleBody(outcomes[3:])},
		}
		var first []keyedResponse
		for _, req := range requests {
			first = append(first, req.want(t, c, "n1", http.StatusOK))
		}

		put(t, s.Client(), "other", "x")
		noError(t, errorOf(s.Client().Admin().Compact(t.Context(), client.Compaction{})))
		for i, req := range requests {
			if got := req.want(t, c, "n1", http.StatusOK); got != first[i] {
				t.Errorf("%s: got %v, want %v", req.key, got, first[i])
			}
		}
	})
}

// TestLateAckIsMissing: a late ack neither ends the next delivery of its job, nor deletes its records.
func TestLateAckIsMissing(t *testing.T) {
	withQueueConfig(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		q := s.Queue("jobs")
		pushNamed(t, q, "job", true)
		var late string
		for range 2 {
			late = popJob(t, q, "job").ID
			noError(t, q.Fail(t.Context(), late, 0 /* delay */, "reason"))
		}
		if err := q.Ack(t.Context(), late); !errors.Is(err, concurrency.ErrNotTaken) {
			t.Errorf("the late ack got %v, want ErrNotTaken", err)
		}
		wantDetails(t, popJob(t, q, "job"), "job", "reason")
	})
}

// TestConcurrentAcksOfOneDelivery: of the calls that share a transaction, exactly one ends the delivery.
func TestConcurrentAcksOfOneDelivery(t *testing.T) {
	withQueueConfig(t, inZones, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		q := s.Queue("jobs")
		pushConcurrently(t, q, 2)
		messages := popExactly(t, q, 2)

		var calls sync.WaitGroup
		var succeeded atomic.Int64
		calls.Go(func() { noError(t, q.Ack(t.Context(), messages[0].ID)) })
		time.Sleep(time.Millisecond) // the others wait for that batch
		for range 5 {
			calls.Go(func() {
				if err := q.Ack(t.Context(), messages[1].ID); err == nil {
					succeeded.Add(1)
				} else if !errors.Is(err, concurrency.ErrNotTaken) {
					t.Error(err)
				}
			})
		}
		calls.Wait()
		if got := succeeded.Load(); got != 1 {
			t.Errorf("%d acks have succeeded, want 1", got)
		}
	})
}

// TestInvalidSettle: bad input is rejected with its cause, and no outcome of the request is applied.
func TestInvalidSettle(t *testing.T) {
	withQueueConfig(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		q := s.Queue("jobs")
		pushConcurrently(t, q, 1)
		ack := fmt.Sprintf(`{"id":%q,"outcome":"ack"}`, popExactly(t, q, 1)[0].ID)
		after := func(job string) string { return `settle {"jobs":[` + ack + "," + job + "]}" }
		for line, want := range map[string]string{
			"settle":                                                    "missing jobs",
			"settle {}":                                                 "missing jobs",
			"batch/pop?count=0":                                         "from 1 to 1000",
			"batch/pop?count=1001":                                      "from 1 to 1000",
			"batch/pop?dead=true":                                       "requires count",
			"pop?worker=%ff":                                            "must be UTF-8",
			after(`{"outcome":"ack"}`):                                  "not the ID",
			after(`{"id":"a-b"}`):                                       "must be ack, fail",
			after(`{"id":"a-b","outcome":null}`):                        "is null",
			after(`{"id":"a-b","why":"x"}`):                             "unknown field",
			after(strings.Repeat(ack+",", 999) + ack):                   "the limit is 1000",
			after(`{"id":"a-b","outcome":"ack","delay":"1s"}`):          "can have a delay",
			after(`{"id":"a-b","outcome":"release","reason":"x"}`):      "can have a reason",
			after(`{"id":"a-b","outcome":"fail","delay":"soon"}`):       "job 2: delay",
			after(`{"id":"a-b","outcome":"fail","alone":true}`):         "can have alone",
			after(`{"id":"a-b","outcome":"fail","max_attempts":-1}`):    "limit on attempts",
			after(`{"id":"a-b","outcome":"renew","visibility":"0s"}`):   "at least 1s",
			after(`{"id":"a-b","outcome":"renew","visibility":"10ms"}`): "must be 1s",
		} {
			if got := (keyedRequest{line: "POST queues/jobs/" + line}).want(t, c, "n1", http.StatusBadRequest); !strings.Contains(got.body, want) {
				t.Errorf("%.200s: got %v, want %q", line, got, want)
			}
		}
		wantQueueDepth(t, q, concurrency.Depth{Taken: 1})
	})
}

// TestPopManyOverHTTP: a pop returns its messages in order, with each value once, and says how long it has waited. So does its retry,
// whose take precedes it.
func TestPopManyOverHTTP(t *testing.T) {
	withQueueConfig(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		q := s.Queue("jobs")
		var pushing sync.WaitGroup
		defer pushing.Wait()
		pushing.Go(func() {
			time.Sleep(20 * time.Second)
			noError(t, errorOf(s.Client().Transact(t.Context(), func(tx *client.Tx) error {
				return errors.Join(q.PushTx(tx, []byte{0xff}), q.PushTx(tx, nil), q.PushTx(tx, []byte("left")),
					errorOf(q.PushJobTx(tx, "urgent", []byte("a"), concurrency.Priority(3))))
			})))
		})

		req := keyedRequest{key: "k", line: "POST queues/jobs/batch/pop?count=3&wait=40s"}
		var runs [2]jsonapi.Deliveries
		for i := range runs {
			noError(t, json.Unmarshal([]byte(req.want(t, c, "n1", http.StatusOK).body), &runs[i]))
			var got []string
			for j, m := range runs[i].Messages {
				text, _ := json.Marshal(m.Text)
				got = append(got, fmt.Sprint(string(text), m.ValueBase64, m.Name, m.Priority, m.ID == runs[0].Messages[j].ID))
			}
			if want := []string{`"a"urgent3 true`, "null/w==0 true", `""0 true`}; !slices.Equal(got, want) {
				t.Errorf("run %d: got %q, want %q", i+1, got, want)
			}
		}
		if got := runs[0].WaitedMs; got < 19_000 || got > 20_100 || runs[1].WaitedMs != 0 {
			t.Errorf("the runs have waited %d and %d ms, want 20 s and 0", got, runs[1].WaitedMs)
		}
		wantQueueDepth(t, q, concurrency.Depth{Waiting: 1, Taken: 3})
	})
}

// TestCanceledPopManyUsesNoAttempt: the messages of a pop whose caller has given up return for their first attempt.
func TestCanceledPopManyUsesNoAttempt(t *testing.T) {
	withQueueConfig(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		pushConcurrently(t, s.Queue("jobs"), 51)
		worker := openSession(t, c.Connect("worker", client.Config{}))
		defer worker.Close(t.Context())
		q := worker.Queue("jobs")
		popExactly(t, q, 1)

		c.Net.Block("n1", "worker")
		if messages, err := q.PopMany(timeoutContext(t, 100*time.Millisecond), 50); err == nil {
			t.Fatalf("got %d messages without a response", len(messages))
		}
		wantQueueDepth(t, s.Queue("jobs"), concurrency.Depth{Taken: 51})
		c.Net.ResetConns("n1", "worker")
		c.Net.Heal()
		time.Sleep(5 * time.Second)
		for _, m := range popExactly(t, q, 50) {
			if m.Attempts != 1 {
				t.Fatalf("got attempt %d, want 1", m.Attempts)
			}
		}
	})
}

// TestCrashingJobIsIsolated: one job crashes each consumer that gets it. The others of its batch finish, whatever the limit on attempts.
func TestCrashingJobIsIsolated(t *testing.T) {
	for maxAttempts, firstAlone := range map[int]int{2: 2, 3: 3, 5: 5, 100: 5, 0: 5} {
		t.Run(fmt.Sprint(maxAttempts), func(t *testing.T) {
			withQueueConfig(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
				ctx, q := t.Context(), s.Queue("jobs", concurrency.Visibility(time.Second), concurrency.MaxAttempts(maxAttempts))
				for i := range 10 {
					noError(t, q.Push(ctx, fmt.Append(nil, i == 3)))
				}
				isPoison := func(m concurrency.Message) bool { return string(m.Value) == "true" }

				finished := 0
				for pops := 0; finished < 9; pops++ {
					messages, err := q.PopMany(timeoutContext(t, time.Minute), 20)
					if err != nil || pops > 30 {
						t.Fatalf("%d healthy jobs have finished after %d pops, want 9: %v", finished, pops, err)
					}
					for _, m := range messages {
						if m.Alone != (m.Attempts >= firstAlone) || (m.Alone && len(messages) > 1) {
							t.Fatalf("attempt %d is one of %d messages, and alone is %v", m.Attempts, len(messages), m.Alone)
						}
					}
					if !slices.ContainsFunc(messages, isPoison) {
						settleAll(t, q, messages, concurrency.Outcome{Action: concurrency.ActionAck})
						finished += len(messages)
					}
				}
			})
		})
	}
}

// TestReleasedJobStaysIsolated: a release with alone, by a stopping worker or over HTTP, changes nothing but the ID of the next delivery.
func TestReleasedJobStaysIsolated(t *testing.T) {
	withQueueConfig(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		ctx, q := t.Context(), s.Queue("jobs", concurrency.Visibility(time.Second), concurrency.MaxAttempts(2))
		pushNamed(t, q, "job", true)
		ids := []string{popExactly(t, q, 1)[0].ID}
		noError(t, q.Push(ctx, []byte("neighbor")))
		time.Sleep(5 * time.Second)

		check := func(m concurrency.Message) {
			if !m.Alone || m.Attempts != 2 || m.Name != "job" || slices.Contains(ids, m.ID) {
				t.Errorf("got %+v after the deliveries %v, want a new one of the last attempt, alone", m, ids)
			}
			ids = append(ids, m.ID)
		}
		pop := func() string {
			messages, err := q.TryPopMany(ctx, 5)
			noError(t, err)
			check(messages[0])
			return messages[0].ID
		}

		body := fmt.Sprintf(`{"jobs":[{"id":%q,"outcome":"release","alone":true}]}`, pop())
		for range 2 {
			keyedRequest{key: "release", line: "POST queues/jobs/settle " + body}.want(t, c, "n1", http.StatusOK)
		}
		workCtx, stop := context.WithCancel(ctx)
		defer stop()
		noError(t, q.Work(workCtx, func(_ context.Context, m concurrency.Message) error {
			check(m)
			stop()
			return context.Canceled
		}))

		last := pop()
		for _, id := range ids[:len(ids)-1] {
			if err := q.Ack(ctx, id); !errors.Is(err, concurrency.ErrNotTaken) {
				t.Errorf("late ack: got %v, want ErrNotTaken", err)
			}
		}
		noError(t, q.Ack(ctx, last))
		wantQueueDepth(t, q, concurrency.Depth{Waiting: 1})
		pushNamed(t, q, "job", true)
	})
}

// TestFailedJobIsNotIsolated: only an expired delivery suggests a crash. The retry of a pop reports the same as its first run.
func TestFailedJobIsNotIsolated(t *testing.T) {
	withQueueConfig(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		q := s.Queue("jobs", concurrency.Visibility(time.Second))
		pushConcurrently(t, q, 2)
		noError(t, q.Fail(t.Context(), popExactly(t, q, 2)[0].ID, 0 /* delay */, "timeout"))
		time.Sleep(5 * time.Second)

		for key, want := range []string{`"alone":true`, `"reason":"timeout"}`} {
			req := keyedRequest{key: fmt.Sprint(key), line: "POST queues/jobs/batch/pop?count=5&max_attempts=2"}
			for range 2 {
				if got := req.want(t, c, "n1", http.StatusOK).body; !strings.Contains(got, want) || strings.Count(got, `"id"`) != 1 {
					t.Errorf("got %s, want one message with %s", got, want)
				}
			}
		}
	})
}
