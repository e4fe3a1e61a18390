package sim

import (
	"errors"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/test/harness/check"
)

// pushNamed pushes a job whose value is its name.
func pushNamed(t *testing.T, q *concurrency.Queue, name string, want bool, opts ...concurrency.PushOption) {
	t.Helper()
	if got, err := q.PushJob(t.Context(), name, []byte(name), opts...); got != want || err != nil {
		t.Fatalf("push %q: got %v and %v, want %v", name, got, err, want)
	}
}

func cancelNamed(t *testing.T, q *concurrency.Queue, name string, want concurrency.JobState) {
	t.Helper()
	if got, err := q.CancelJob(t.Context(), name); got != want || err != nil {
		t.Fatalf("cancel %q: found %q and %v, want %q", name, got, err, want)
	}
}

func wantNoQueueKeys(t *testing.T, cl *client.Client) {
	t.Helper()
	if keys, err := listKeys(t.Context(), cl, queue.Root, client.IncludeReserved()); len(keys) > 0 || err != nil {
		t.Fatalf("the keys %q are left behind (%v)", keys, err)
	}
}

func onlyMessage(t *testing.T, q *concurrency.Queue, state concurrency.MessageState) concurrency.ListedMessage {
	t.Helper()
	page, err := q.List(t.Context(), state, 10, "")
	if len(page.Messages) != 1 || err != nil {
		t.Fatalf("got %+v and %v, want one %s message", page, err, state)
	}
	return page.Messages[0]
}

// TestNamedJobMoves: a name stays in use through every move of its job, and leads to it without a scan.
func TestNamedJobMoves(t *testing.T) {
	withJobQueue(t, func(t *testing.T, cl *client.Client, q *concurrency.Queue) {
		const name = "a}/r/<b> é\n"
		ctx, prefix := t.Context(), queue.PrefixOf("jobs")
		wantIn := func(state concurrency.MessageState) {
			t.Helper()
			pushNamed(t, q, name, false)
			location, err := cl.Get(ctx, prefix.LocationKey(name))
			noError(t, err)
			recorded, _ := prefix.ParseLocation(location.Value)
			if m := onlyMessage(t, q, state); m.Name != name || m.ID != recorded.ID {
				t.Fatalf("the name leads to %s, want %+v", recorded.ID, m)
			}
		}

		pushNamed(t, q, name, true, concurrency.PushDelay(time.Second))
		wantIn(concurrency.StateDelayed)
		noError(t, q.Push(ctx, []byte("other")))
		time.Sleep(2 * time.Second)
		noError(t, q.Ack(ctx, popJob(t, q, "other").ID))
		wantIn(concurrency.StateWaiting)

		first := popJob(t, q, name)
		cancelNamed(t, q, name, concurrency.JobTaken)
		wantIn(concurrency.StateTaken)
		noError(t, q.Nack(ctx, first.ID))
		if err := q.Ack(ctx, first.ID); !errors.Is(err, concurrency.ErrNotTaken) {
			t.Fatalf("got %v for a late ack, want ErrNotTaken", err)
		}
		wantIn(concurrency.StateWaiting)
		noError(t, q.Release(ctx, popJob(t, q, name).ID))
		wantIn(concurrency.StateWaiting)
		noError(t, q.NackAfter(ctx, popJob(t, q, name).ID, time.Second))
		wantIn(concurrency.StateDelayed)

		popJob(t, q, name)
		time.Sleep(10 * time.Second)
		cancelNamed(t, q, name, concurrency.JobPending)
		cancelNamed(t, q, name, concurrency.JobNone)
		wantNoQueueKeys(t, cl)
	})
}

// TestNamedJobEnds: every way to end a job frees its name, and leaves no key.
func TestNamedJobEnds(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		ctx, cl, q := t.Context(), s.Client(), s.Queue("jobs", concurrency.MaxAttempts(1), concurrency.Visibility(time.Second))
		pop := func() string { return popJob(t, q, "job").ID }
		deadLetter := func() string {
			pushNamed(t, q, "job", true)
			cancelNamed(t, q, "job", concurrency.JobPending)
			return onlyMessage(t, q, concurrency.StateDead).ID
		}
		fail := func() string {
			noError(t, q.Fail(ctx, pop(), 0 /* delay */, "reason"))
			return deadLetter()
		}
		succeeds := func(_ any, err error) { noError(t, err) }

		for how, end := range map[string]func(){
			"ack": func() { noError(t, q.Ack(ctx, pop())) },
			"AckTx": func() {
				id := pop()
				succeeds(cl.Transact(ctx, func(tx *client.Tx) error { return q.AckTx(tx, id) }))
			},
			"AckOps": func() {
				inFlight, ack, err := concurrency.AckOps(ctx, cl, []concurrency.JobOp{q.AckJobOp(pop())})
				noError(t, err)
				succeeds(cl.Txn(ctx, client.Txn{If: inFlight, Then: ack}))
				time.Sleep(3 * time.Second) // for the timer
			},
			"cancel by ID": func() { noError(t, q.Cancel(ctx, onlyMessage(t, q, concurrency.StateWaiting).ID)) },
			"purge": func() {
				fail()
				for i := range queue.MaxBatch + 1 {
					pushNamed(t, q, fmt.Sprint(i), true, concurrency.PushDelay(time.Hour))
				}
				succeeds(q.Purge(ctx))
			},
			"drop":        func() { succeeds(q.DropDead(ctx, fail())) },
			"cancel dead": func() { noError(t, q.Cancel(ctx, fail())) },
			"retry": func() {
				succeeds(q.RetryDead(ctx, fail()))
				pushNamed(t, q, "job", false)
				noError(t, q.Ack(ctx, pop()))
			},
			"crash": func() {
				pop()
				if _, err := q.Pop(timeoutContext(t, 5*time.Second)); !errors.Is(err, concurrency.ErrQueueEmpty) {
					t.Fatalf("got %v, want an empty queue", err)
				}
				succeeds(q.DropDead(ctx, deadLetter()))
			},
		} {
			t.Log(how)
			pushNamed(t, q, "job", true)
			end()
			wantNoQueueKeys(t, cl)
		}
	})
}

// TestNamedJobRaces: of 50 clients, one pushes a name, all replace it, and one wins it by a cancel or a pop.
func TestNamedJobRaces(t *testing.T) {
	withQueueConfig(t, Config{Nodes: 1, Shards: 2, SameDate: true}, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		ctx := t.Context()
		var sessions []*concurrency.Session
		for i := range 50 {
			sessions = append(sessions, openSession(t, c.Connect(fmt.Sprint("app", i), client.Config{})))
			defer sessions[i].Close(ctx)
		}
		commit := func(i int, op concurrency.JobOp) (concurrency.JobResult, error) {
			count := client.Txn{Then: []client.Op{client.OpIncrement(fmt.Sprint("count", i), 1)}}
			res, err := concurrency.JobTxn{Txn: count, ThenJobs: []concurrency.JobOp{op}}.Commit(ctx, sessions[i].Client())
			if !res.Succeeded {
				return concurrency.JobResult{}, errors.Join(errors.New("a race has failed the transaction"), err)
			}
			return res.Jobs[0], err
		}
		race := func(want int64, wins func(i int, q *concurrency.Queue) (bool, error)) {
			t.Helper()
			var winners atomic.Int64
			var racers sync.WaitGroup
			for i, session := range sessions {
				racers.Go(func() {
					if won, err := wins(i, session.Queue("jobs")); err != nil {
						t.Error(err)
					} else if won {
						winners.Add(1)
					}
				})
			}
			racers.Wait()
			if got := winners.Load(); got != want {
				t.Fatalf("got %d winners, want %d", got, want)
			}
		}

		for _, popDelay := range []time.Duration{0, 5 * time.Millisecond, 20 * time.Millisecond} {
			race(1, func(i int, q *concurrency.Queue) (bool, error) {
				if i%2 == 0 {
					return q.PushJob(ctx, "job", nil)
				}
				res, err := commit(i, q.PushJobOp("job", nil))
				return res.Pushed, err
			})
			race(50, func(i int, q *concurrency.Queue) (bool, error) {
				res, err := commit(i, q.ReplaceJobOp("job", nil))
				return res.Found == concurrency.JobPending, err
			})
			race(1, func(i int, q *concurrency.Queue) (bool, error) {
				switch i % 3 {
				case 0:
					found, err := q.CancelJob(ctx, "job")
					return found == concurrency.JobPending, err
				case 1:
					res, err := commit(i, q.CancelJobOp("job"))
					return res.Found == concurrency.JobPending, err
				}
				time.Sleep(popDelay)
				m, err := q.TryPop(ctx)
				if errors.Is(err, concurrency.ErrQueueEmpty) {
					return false, nil
				}
				return true, errors.Join(err, q.Ack(ctx, m.ID))
			})
			wantNoQueueKeys(t, s.Client())
		}
	})
}

// TestNamedJobsOverHTTP: each request says what it did, and its retry says the same after the job has changed.
func TestNamedJobsOverHTTP(t *testing.T) {
	const job = `"queue":"jobs","name":"job"`
	const push, cancel = `{"push":{` + job + `,"text":"job"}}`, `{"cancel":{` + job + `}}`
	const pay = `POST txn {"if":[{"job":{` + job + `,"state":"pending"}}],"then":[` + cancel + `,{"get":{"key":"x"}}],"else":[` + push + `]}`
	withEachKindOfKey(t, func(t *testing.T, use func(*Cluster)) {
		withSettledCluster(t, Config{Nodes: 1, Shards: 2}, func(t *testing.T, c *Cluster, cl *client.Client, shards *client.Map) {
			use(c)
			responses := make(map[keyedRequest]string)
			send := func(line, want string) keyedResponse {
				t.Helper()
				req := keyedRequest{key: fmt.Sprint(len(responses)), line: line}
				resp := req.want(t, c, "n1", http.StatusOK)
				if !strings.Contains(resp.body, want) {
					t.Fatalf("%s: got %s, want %s", line, resp.body, want)
				}
				responses[req] = resp.body
				return resp
			}

			send("POST queues/jobs/cancel?name=job", `{"canceled":false,"found":"none"}`)
			send("POST queues/jobs?name=job&at=2200-01-01T00:00:00+01:00 old", `"pushed":1`)
			send("POST queues/jobs?name=job duplicate", `{"pushed":0}`)
			for _, key := range check.KeyPerShard(shards, "n") {
				send(`POST txn {"then":[`+push+`,{"increment":{"key":"`+key+`","add":1}}],"else":[{"put":{"key":"x","text":""}}]}`,
					`[{"push":{"pushed":0}},{"increment":{"number":1,"decimal":"1"}}]`)
			}
			send(pay, `[{"cancel":{"canceled":true,"found":"pending"}},{"get":{"kv":null}}]`)
			send(pay, `[{"push":{"pushed":1}}]`)
			send("POST queues/jobs?name=job&replace new", `"found":"pending"`)

			id := send("POST queues/jobs/pop", `"text":"new"`).field("id")
			send("POST queues/jobs?name=job&replace newer", `{"pushed":0,"found":"taken"}`)
			if got := (keyedRequest{line: "GET queues/jobs/job?name=job"}).want(t, c, "n1", http.StatusOK).field("state"); got != "taken" {
				t.Errorf("got the state %q, want taken", got)
			}
			recur := `POST txn {"then":[{"ack":{"queue":"jobs","id":"` + id + `"}},` + push + `,` + push + `]}`
			send(recur, `{"push":{"pushed":1}},{"push":{"pushed":0}}]`)
			send(recur, `"succeeded":false`)
			send("DELETE queues/jobs/"+send("POST queues/jobs/pop", `"text":"job"`).field("id"), `"id"`)

			for req, want := range responses {
				if strings.HasSuffix(req.line, "/pop") {
					req.want(t, c, "n1", http.StatusNoContent) // its delivery is over
					continue
				}
				if got := req.want(t, c, "n1", http.StatusOK).body; got != want {
					t.Errorf("%s: the retry got %s, want %s", req.line, got, want)
				}
			}
			for _, line := range []string{
				"POST queues/jobs?name=", "POST queues/jobs?name=%ff", "POST queues/jobs?name=" + strings.Repeat("x", 1025),
				"POST queues/jobs?replace", "POST queues/jobs?at=9:00", "POST queues/jobs?at=2300-01-01T00:00:00Z",
				"POST queues/jobs?at=2030-01-01T00:00:00Z&delay=1s", "POST queues/jobs/purge?name=job", "POST queues/jobs/cancel",
				"GET queues/jobs/job", "POST queues/%7Djobs?name=job", `POST txn {"if":[{"job":{` + job + `}}]}`, `POST txn {"then":[{"cancel":{}}]}`,
			} {
				keyedRequest{line: line}.want(t, c, "n1", http.StatusBadRequest)
			}
			wantNoQueueKeys(t, cl)
		})
	})
}
