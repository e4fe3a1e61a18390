package sim

import (
	"context"
	"errors"
	"net/http"
	"reflect"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/slot"
)

const nextJobTimeout = 5 * time.Second

// nextJobLab has a queue whose job "job" is taken, with the value "old".
type nextJobLab struct {
	t       *testing.T
	cluster *Cluster
	client  *client.Client
	session *concurrency.Session
	queue   *concurrency.Queue
	taken   concurrency.Message
}

func withTakenJob(t *testing.T, cfg Config, test func(*nextJobLab)) {
	withQueueConfig(t, cfg, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		l := &nextJobLab{t: t, cluster: c, client: s.Client(), session: s}
		l.take("jobs", 1 /* maxAttempts */)
		test(l)
	})
}

// take switches to another queue.
func (l *nextJobLab) take(name string, maxAttempts int) {
	l.t.Helper()
	l.queue = l.session.Queue(name, concurrency.Visibility(nextJobTimeout), concurrency.MaxAttempts(maxAttempts))
	noError(l.t, errorOf(l.queue.PushJob(l.t.Context(), "job", []byte("old"))))
	l.taken = l.wantPop("old")
}

func (l *nextJobLab) put(value string, want concurrency.JobState, opts ...concurrency.PushOption) {
	l.t.Helper()
	noError(l.t, wantResult(l.queue.PutJob(l.t.Context(), "job", []byte(value), opts...))(want))
}

func (l *nextJobLab) wantPop(value string) concurrency.Message {
	l.t.Helper()
	m, err := l.queue.TryPop(l.t.Context())
	if err != nil || string(m.Value) != value || m.Attempts != 1 {
		l.t.Fatalf("%s: popped %q in attempt %d with the error %v, want the first attempt of %q", l.queue.Name(), m.Value, m.Attempts, err, value)
	}
	return m
}

func (l *nextJobLab) wantNoPop() {
	l.t.Helper()
	if m, err := l.queue.TryPop(l.t.Context()); !errors.Is(err, concurrency.ErrQueueEmpty) {
		l.t.Fatalf("%s: popped %q with the error %v, want an empty queue", l.queue.Name(), m.Value, err)
	}
}

// wantLast checks that a value is the only job that still runs, and that it leaves no keys.
func (l *nextJobLab) wantLast(value string) {
	l.t.Helper()
	noError(l.t, l.queue.Ack(l.t.Context(), l.wantPop(value).ID))
	l.wantEmpty()
}

func (l *nextJobLab) wantEmpty() {
	l.t.Helper()
	l.wantNoPop()
	for kv, err := range l.client.Range(l.t.Context(), client.Prefix(concurrency.QueuePrefix(l.queue.Name()))) {
		l.t.Errorf("the empty queue has the key %q (%v)", kv.Key, err)
	}
}

func (l *nextJobLab) ack() { noError(l.t, l.queue.Ack(l.t.Context(), l.taken.ID)) }

func (l *nextJobLab) getJob() concurrency.JobInfo {
	l.t.Helper()
	info, err := l.queue.GetJob(l.t.Context(), "job")
	noError(l.t, err)
	return info
}

// TestPutJob: however a delivery ends, and whichever release ends it, the latest put runs next, and the old job does not run again.
func TestPutJob(t *testing.T) {
	withTakenJob(t, Config{Shards: 2}, func(l *nextJobLab) {
		ctx := l.t.Context()
		endings := map[string]func(c *concurrency.Queue, id string) error{
			"ack":     func(c *concurrency.Queue, id string) error { return c.Ack(ctx, id) },
			"release": func(c *concurrency.Queue, id string) error { return c.Release(ctx, id) },
			"fail":    func(c *concurrency.Queue, id string) error { return c.Fail(ctx, id, 0, "reason") },
			"backoff": func(c *concurrency.Queue, id string) error { return c.Fail(ctx, id, time.Hour, "reason") },
			"crash":   func(*concurrency.Queue, string) error { time.Sleep(2 * nextJobTimeout); return nil },
			"ack in a transaction": func(c *concurrency.Queue, id string) error {
				return errorOf(l.client.Transact(ctx, func(tx *client.Tx) error { return c.AckTx(tx, id) }))
			},
		}
		for name, end := range endings {
			l.take(name, 5 /* maxAttempts */)
			l.put("first", concurrency.JobTaken)
			l.put("second", concurrency.JobTaken)
			l.wantNoPop()
			noError(l.t, end(l.queue, l.taken.ID))
			l.wantLast("second")
		}
	})
}

// TestPutJobInLastAttempt: a put is not lost with a job that has crashed or failed in its last attempt.
func TestPutJobInLastAttempt(t *testing.T) {
	withTakenJob(t, Config{Nodes: 1}, func(l *nextJobLab) {
		l.put("before the crash", concurrency.JobTaken)
		l.wantNoPop()
		time.Sleep(2 * nextJobTimeout)
		l.wantPop("before the crash")
		time.Sleep(2 * nextJobTimeout)
		l.put("after the crash", concurrency.JobPending)
		m := l.wantPop("after the crash")

		l.put("before the failure", concurrency.JobTaken)
		noError(l.t, l.queue.Fail(l.t.Context(), m.ID, 0, "reason"))
		l.wantPop("before the failure")
		wantQueueDepth(l.t, l.queue, concurrency.Depth{Taken: 1, Dead: 1})
	})
}

// TestNextJobWakesConsumer: a waiting consumer gets the next job after an ack or an expiry, and not before it is due.
func TestNextJobWakesConsumer(t *testing.T) {
	withTakenJob(t, Config{Nodes: 1}, func(l *nextJobLab) {
		popAfter := func(value string, want time.Duration) {
			began := time.Now()
			m, err := l.queue.Pop(timeoutContext(l.t, time.Hour))
			if took := time.Since(began); err != nil || string(m.Value) != value || took < want-time.Second/10 || took > want+3*time.Second {
				l.t.Fatalf("popped %q after %v with the error %v, want %q after %v", m.Value, took, err, value, want)
			}
			l.taken = m
		}
		l.put("acked", concurrency.JobTaken)
		time.AfterFunc(time.Second, l.ack)
		popAfter("acked", time.Second)
		l.put("expired", concurrency.JobTaken)
		popAfter("expired", nextJobTimeout)
		l.put("delayed", concurrency.JobTaken, concurrency.PushDelay(time.Minute))
		popAfter("delayed", time.Minute)
		l.put("scheduled", concurrency.JobTaken, concurrency.PushAt(time.Now().Add(time.Minute+bubbleClockOffset)))
		l.ack()
		popAfter("scheduled", time.Minute)
	})
}

// TestReplacementKeepsPriority: a replacement or a put has the priority of the job that had its name, unless the caller gives one.
func TestReplacementKeepsPriority(t *testing.T) {
	withTakenJob(t, Config{Nodes: 1}, func(l *nextJobLab) {
		ctx := l.t.Context()
		want := func(step string, priority int) {
			l.t.Helper()
			if got := l.getJob().Priority; got != priority {
				l.t.Errorf("after %s: got priority %d, want %d", step, got, priority)
			}
		}
		l.put("first", concurrency.JobTaken, concurrency.Priority(7))
		l.put("second", concurrency.JobTaken)
		keyedRequest{line: "PUT queues/jobs/job?job=job third"}.want(l.t, l.cluster, "n1", http.StatusOK)
		l.ack()
		want("further puts during a run", 7)
		noError(l.t, errorOf(l.queue.ReplaceJob(ctx, "job", []byte("urgent"))))
		want("replacing a next job", 7)
		l.taken = l.wantPop("urgent")
		l.put("again", concurrency.JobTaken)
		l.ack()
		want("a put during a run", 7)
		l.taken = l.wantPop("again")
		l.put("next", concurrency.JobTaken, concurrency.Priority(1))
		time.Sleep(2 * nextJobTimeout)
		l.put("after a crash", concurrency.JobPending)
		want("replacing the next job of an expired one", 1)
		l.put("urgent", concurrency.JobPending, concurrency.Priority(7))

		const job = `"queue":"jobs","name":"job","text":"v"`
		for _, step := range []struct {
			line     string
			priority int
		}{
			{"POST queues/jobs?job=job&replace=true&delay=1h v", 7},
			{"PUT queues/jobs/job?job=job v", 7},
			{`POST txn {"then":[{"push":{` + job + `,"replace":true}}]}`, 7},
			{`POST txn {"then":[{"put_job":{` + job + `,"priority":0}}]}`, 0},
			{`POST txn {"then":[{"put_job":{` + job + `,"priority":4}},{"put_job":{` + job + `}}]}`, 4},
			{`POST txn {"then":[{"cancel":{"queue":"jobs","name":"job"}},{"put_job":{` + job + `}}]}`, 0},
			{"PUT queues/jobs/job?job=job&priority=2 v", 2},
			{"POST queues/jobs?job=job&replace=true&priority=0 v", 0},
		} {
			keyedRequest{line: step.line}.want(l.t, l.cluster, "n1", http.StatusOK)
			want(step.line, step.priority)
		}
	})
}

// TestUnpromotedJob: between an ack and the next pop, a next job is the pending job of its name.
func TestUnpromotedJob(t *testing.T) {
	withTakenJob(t, Config{Nodes: 1}, func(l *nextJobLab) {
		ctx := l.t.Context()
		leave := func(name string) {
			l.take(name, 1 /* maxAttempts */)
			l.put("next", concurrency.JobTaken, concurrency.Priority(3))
			l.ack()
		}

		leave("push")
		noError(l.t, wantResult(l.queue.JobState(ctx, "job"))(concurrency.JobPending))
		noError(l.t, wantResult(l.queue.PushJob(ctx, "job", nil))(false))
		res, err := concurrency.JobTxn{ThenJobs: []concurrency.JobOp{l.queue.PushJobOp("job", nil)}}.Commit(ctx, l.client)
		noError(l.t, err)
		noError(l.t, wantResult(res.Jobs[0].Pushed, nil)(false))
		if got := l.getJob(); got.State != concurrency.JobPending || string(got.Value) != "next" || got.Priority != 3 || got.Next != nil {
			l.t.Errorf("got %+v, want the next job as the pending one", got)
		}
		l.wantLast("next")

		leave("replace")
		noError(l.t, wantResult(l.queue.ReplaceJob(ctx, "job", []byte("replaced")))(concurrency.JobPending))
		l.wantLast("replaced")
		leave("put")
		l.put("put", concurrency.JobPending)
		l.wantLast("put")
		leave("cancel")
		noError(l.t, wantResult(l.queue.CancelJob(ctx, "job"))(concurrency.JobPending))
		l.wantEmpty()
		leave("purge")
		noError(l.t, wantResult(l.queue.Purge(ctx))(1))
		l.wantEmpty()
		leave("overtaken")
		noError(l.t, wantResult(pushOvertakingJob(ctx, l.client, l.queue.Name(), "later"))(true))
		noError(l.t, wantResult(string(l.getJob().Value), nil)("later"))
		l.wantLast("later")
	})
}

// pushOvertakingJob stores the job "job" as producers did before there were next jobs. A cluster may still have such a job.
func pushOvertakingJob(ctx context.Context, cl *client.Client, name, value string) (pushed bool, err error) {
	prefix := queue.PrefixOf(name)
	position := queue.Position(0, 1 /* revision */, queue.NamedSequence(uint64(time.Now().UnixNano())))
	key := prefix.Key(queue.Waiting, position)
	res, err := cl.Txn(ctx, client.Txn{
		If: []client.Compare{client.IfMissing(prefix.LocationKey("job"))},
		Then: []client.Op{
			client.OpPut(key, queue.Encode(0, []byte(value)), client.AllowReserved()),
			client.OpPut(prefix.LocationKey("job"), prefix.Location(key), client.AllowReserved()),
			client.OpPut(prefix.NameKey(position), []byte("job"), client.AllowReserved()),
		},
	})
	return res.Succeeded, err
}

// TestCancelRunningJob: only a cancel with the option ends a delivery, and then deletes the next job too.
func TestCancelRunningJob(t *testing.T) {
	withTakenJob(t, Config{Nodes: 1}, func(l *nextJobLab) {
		ctx, running := l.t.Context(), concurrency.CancelRunning()
		for name, cancel := range map[string]func() error{
			"name":  func() error { return wantResult(l.queue.CancelJob(ctx, "job", running))(concurrency.JobTaken) },
			"ID":    func() error { return l.queue.Cancel(ctx, l.taken.PushID(), running) },
			"purge": func() error { return wantResult(l.queue.Purge(ctx))(2) },
			"transaction": func() error {
				return errorOf(l.client.Transact(ctx, func(tx *client.Tx) error { return errorOf(l.queue.CancelJobTx(tx, "job", running)) }))
			},
		} {
			l.take(name, 1 /* maxAttempts */)
			l.put("next", concurrency.JobTaken)
			noError(l.t, wantResult(l.queue.CancelJob(ctx, "job"))(concurrency.JobTaken))
			noError(l.t, l.queue.Renew(ctx, l.taken.ID))

			noError(l.t, cancel())
			ackTx := errorOf(l.client.Transact(ctx, func(tx *client.Tx) error { return l.queue.AckTx(tx, l.taken.ID) }))
			for _, err := range []error{l.queue.Renew(ctx, l.taken.ID), ackTx, l.queue.Ack(ctx, l.taken.ID)} {
				if !errors.Is(err, concurrency.ErrNotTaken) {
					l.t.Errorf("got %v after a cancel by %s, want ErrNotTaken", err, name)
				}
			}
			l.wantEmpty()
		}
	})
}

// TestGetJob: a name yields its job with the last error, which ends with the job in whatever way that is superseded.
func TestGetJob(t *testing.T) {
	withTakenJob(t, Config{Nodes: 1}, func(l *nextJobLab) {
		ctx := l.t.Context()
		failTwice := func(name string) {
			l.take(name, 5 /* maxAttempts */)
			failedBy := l.getJob().Worker
			noError(l.t, l.queue.Fail(ctx, l.taken.ID, 0, "first"))
			m, err := l.session.Queue(name, concurrency.Worker("host:1")).TryPop(ctx)
			noError(l.t, err)
			got := l.getJob()
			want := concurrency.JobInfo{
				State: concurrency.JobTaken, PushID: m.PushID(), Value: []byte("old"), Attempts: 2, Since: got.Since, Worker: "host:1", Reason: "first",
				FailedBy: failedBy, ModRevision: got.ModRevision,
			}
			if !reflect.DeepEqual(got, want) || time.Now().Add(bubbleClockOffset).Sub(got.Since).Abs() > 2*time.Second {
				l.t.Errorf("got %+v, want %+v since now", got, want)
			}
			noError(l.t, l.queue.Fail(ctx, m.ID, time.Hour, "second"))
			got = l.getJob()
			if got.State != concurrency.JobPending || got.Reason != "second" || got.Worker != "" || time.Until(got.Due).Round(time.Minute) != time.Hour {
				l.t.Errorf("got %+v, want a pending job with its reason, due in an hour", got)
			}
		}

		failTwice("put")
		l.put("new", concurrency.JobPending)
		l.wantLast("new")
		failTwice("cancel")
		noError(l.t, wantResult(l.queue.CancelJob(ctx, "job"))(concurrency.JobPending))
		l.wantEmpty()
	})
}

// TestNextJobOverHTTP: the routes and the JSON operations put, show and cancel a job.
func TestNextJobOverHTTP(t *testing.T) {
	withTakenJob(t, Config{Nodes: 1}, func(l *nextJobLab) {
		const job = `"queue":"jobs","name":"job"`
		for _, step := range [][]string{
			{"PUT queues/jobs/job?job=job&priority=3&at=2200-01-01T00:00:00Z next", `{"found":"taken"}`},
			{"GET queues/jobs/job?job=job", `"state":"taken"`, `"text":"old","priority":0,"attempts":1`, `"push_id":"` + l.taken.PushID(),
				`"next":{"text":"next","priority":3,"due":"2200-01-01T00:00:00Z"}`},
			{`POST txn {"if":[{"job":{` + job + `,"state":"taken","has_next":false}}],"else":[{"job_state":{` + job + `}}]}`, `"has_next":true`},
			{"POST queues/jobs/cancel?job=job", `{"canceled":false,"found":"taken"}`},
			{"POST queues/jobs/cancel?job=job&running=true", `{"canceled":true,"found":"taken"}`},
			{"GET queues/jobs/job?job=job", `{"state":"none"}`},
			{`POST txn {"then":[{"put_job":{` + job + `,"value_base64":"/w==","delay":"1h"}}]}`, `{"put_job":{"found":"none"}}`},
			{"GET queues/jobs/job?job=job", `"state":"pending"`, `"value_base64":"/w=="`, `"attempts":0`, `"due":"`},
			{`POST txn {"then":[{"cancel":{` + job + `,"running":true}}]}`, `{"canceled":true,"found":"pending"}`},
		} {
			body := strings.Join(strings.Fields(keyedRequest{line: step[0]}.want(l.t, l.cluster, "n1", http.StatusOK).body), "")
			for _, want := range step[1:] {
				if !strings.Contains(body, want) {
					l.t.Errorf("%s: got %s, want %s", step[0], body, want)
				}
			}
		}
		l.wantEmpty()
	})
}

// TestManyNextJobs: a new leader, and the new shard of a slot, find more next jobs than they track at a time.
func TestManyNextJobs(t *testing.T) {
	const jobs = 1100
	withTakenJob(t, Config{Shards: 2}, func(l *nextJobLab) {
		ctx, bulk := l.t.Context(), bulkLab{t: l.t, session: l.session, size: jobs}
		q := l.session.Queue("many")
		commit := func(op func(i int) concurrency.JobOp) {
			var txn concurrency.JobTxn
			for i := range jobs {
				txn.ThenJobs = append(txn.ThenJobs, op(i))
			}
			noError(l.t, errorOf(txn.Commit(ctx, l.client)))
		}
		put := func(i int) concurrency.JobOp { return q.PutJobOp(strconv.Itoa(i), nil) }

		var moved slot.Set
		moved.Add(slot.Of([]byte("many")))
		commit(put)
		ids := bulk.takeAll("many")
		for _, disturb := range []func(){func() {}, func() { l.cluster.MoveSlots(&moved, 1) }, func() { l.cluster.MoveSlots(&moved, 2) }} {
			commit(put)
			commit(func(i int) concurrency.JobOp { return q.AckJobOp(ids[i]) })
			disturb()
			ids = bulk.takeAll("many")
			wantQueueDepth(l.t, q, concurrency.Depth{Taken: jobs})
		}
	})
}

// TestNextJobPermissions: a producer learns that a next job has its name, but can neither read, write nor forge one.
func TestNextJobPermissions(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, ClusterKeyFile: gatewayClusterKey(t)}, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		ctx, admin, prefix := t.Context(), c.EnableAccessControl(t.Context()), queue.PrefixOf("jobs")
		connect := func(name string, grants ...client.Permission) *concurrency.Session {
			return openSession(t, c.Connect(name, client.Config{Token: tokenWithGrants(t, admin, name, grants...)}))
		}
		writes, reads := concurrency.PushKeys("jobs")
		producer := connect("producer", client.Permission{Kind: "create", Prefix: writes}, client.Permission{Kind: "read", Prefix: reads, Exact: true})
		defer producer.Close(ctx)
		worker := connect("worker", client.Permission{Kind: "read", Prefix: string(prefix)}, client.Permission{Kind: "write", Prefix: string(prefix)})
		defer worker.Close(ctx)

		noError(t, wantResult(producer.Queue("jobs").PushJob(ctx, "job", []byte("old")))(true))
		l := &nextJobLab{t: t, client: worker.Client(), queue: worker.Queue("jobs")}
		l.taken = l.wantPop("old")
		record, message := prefix.NextKeys("job")
		denied := []error{errorOf(producer.Queue("jobs").PutJob(ctx, "job", nil)), errorOf(producer.Queue("jobs").GetJob(ctx, "job"))}
		for _, key := range []string{record, message} {
			denied = append(denied, errorOf(producer.Client().Txn(ctx, client.Txn{Then: []client.Op{client.OpPut(key, nil, client.AllowReserved())}})))
		}

		l.put("next", concurrency.JobTaken)
		l.ack()
		for i, err := range append(denied, errorOf(producer.Client().Get(ctx, message))) {
			if !errors.Is(err, client.ErrDenied) {
				t.Errorf("request %d of the producer: got %v, want ErrDenied", i, err)
			}
		}
		noError(t, wantResult(producer.Queue("jobs").PushJob(ctx, "job", nil))(false))
		l.wantLast("next")
	})
}

// TestNextJobWithFullQuota: a next job counts toward a quota, and a full one still lets it run.
func TestNextJobWithFullQuota(t *testing.T) {
	withTakenJob(t, Config{Nodes: 1}, func(l *nextJobLab) {
		ctx := l.t.Context()
		noError(l.t, l.session.Queue("jobs", concurrency.Visibility(time.Hour)).Renew(ctx, l.taken.ID))
		l.put("next", concurrency.JobTaken)
		_, err := l.client.Admin().SetQuota(ctx, client.QuotaChange{Prefix: concurrency.QueuePrefix("jobs"), Bytes: new(uint64(100))})
		noError(l.t, err)
		time.Sleep(time.Minute)

		if _, err := l.queue.PutJob(ctx, "job", make([]byte, 10_000)); !errors.Is(err, client.ErrQuota) {
			l.t.Errorf("got %v, want ErrQuota", err)
		}
		l.ack()
		l.wantLast("next")
	})
}

// TestNextJobAfterCrossShardAck: a pop finds the next job as soon as the ack has returned, although its shard may have only prepared it.
func TestNextJobAfterCrossShardAck(t *testing.T) {
	withTakenJob(t, Config{Shards: 2, Latency: time.Millisecond, SyncDelay: 20 * time.Millisecond}, func(l *nextJobLab) {
		for i := range 8 {
			l.put(strconv.Itoa(i), concurrency.JobTaken)
			noError(l.t, errorOf(l.client.Transact(l.t.Context(), func(tx *client.Tx) error {
				return errors.Join(tx.Put(strconv.Itoa(i), nil), l.queue.AckTx(tx, l.taken.ID))
			})))
			l.taken = l.wantPop(strconv.Itoa(i))
		}
	})
}

// TestNextJobIsCounted: a next job that no consumer comes back for shows in the depth and the age of its queue.
func TestNextJobIsCounted(t *testing.T) {
	withTakenJob(t, Config{Nodes: 1}, func(l *nextJobLab) {
		l.put("next", concurrency.JobTaken)
		wantQueueDepth(l.t, l.queue, concurrency.Depth{Taken: 1, Delayed: 1})
		l.ack()
		time.Sleep(time.Hour)

		stats, err := l.queue.Stats(l.t.Context())
		noError(l.t, err)
		if age := time.Now().Add(bubbleClockOffset).Sub(stats.WaitingSince); stats.Delayed != 1 || age.Round(time.Minute) != time.Hour {
			l.t.Errorf("got %+v, want one job that has waited for an hour", stats)
		}
		l.wantLast("next")
		wantQueueDepth(l.t, l.queue, concurrency.Depth{})
	})
}
