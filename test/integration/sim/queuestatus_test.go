package sim

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/queue"
)

type statusByQueue = map[string]concurrency.QueueStatus

func getQueueJSON(t *testing.T, c *Cluster, path string, into any) {
	t.Helper()
	noError(t, json.Unmarshal([]byte(keyedRequest{line: "GET " + path}.want(t, c, "n1", http.StatusOK).body), into))
}

func wantQueueStatus(t *testing.T, q *concurrency.Queue, want concurrency.QueueStatus) concurrency.QueueStats {
	t.Helper()
	stats, err := q.Stats(t.Context())
	if stats.Status != want || err != nil {
		t.Errorf("%s: got %+v and %v, want the status %s", q.Name(), stats, err, want)
	}
	return stats
}

// wantStatusEverywhere checks the statuses in Go, in both kinds of lists, and in the metrics.
func wantStatusEverywhere(t *testing.T, c *Cluster, s *concurrency.Session, want statusByQueue) {
	t.Helper()
	for name, status := range want {
		wantQueueStatus(t, s.Queue(name), status)
	}
	for _, path := range []string{"queues", "queues?sort=-dead"} {
		var list jsonapi.Queues
		getQueueJSON(t, c, path, &list)
		got := make(statusByQueue)
		for _, q := range list.Queues {
			got[q.Queue] = q.Status
		}
		if !maps.Equal(got, want) {
			t.Errorf("%s: got %v, want %v", path, got, want)
		}
	}

	var got, wantSeries []string
	for name, value := range scrapeQueues(t, c, "" /* token */) {
		if strings.HasPrefix(name, "status{") && value != 0 {
			got = append(got, name)
		}
	}
	for name, status := range want {
		if status != concurrency.QueueOK {
			wantSeries = append(wantSeries, fmt.Sprintf("status{queue=%q,status=%q}", name, status))
		}
	}
	slices.Sort(got)
	slices.Sort(wantSeries)
	if !slices.Equal(got, wantSeries) {
		t.Errorf("got the series %q, want %q", got, wantSeries)
	}
}

// pollOverHTTP pops a job every 8 s, and holds it only for a moment. After an error, the job returns by itself.
func pollOverHTTP(ctx context.Context, c *Cluster, name string) {
	for sleepFor(ctx, 8*time.Second) {
		if resp, err := (keyedRequest{line: "POST queues/" + name + "/pop"}).send(ctx, c, "n1"); err == nil && resp.status == http.StatusOK {
			_, _ = keyedRequest{line: "DELETE queues/" + name + "/" + resp.field("id")}.send(ctx, c, "n1")
		}
	}
}

// TestQueueSaysWhyItIsLate: every interface has the same status for each cause, also after a failover and a slot move, and until the cause
// is gone.
func TestQueueSaysWhyItIsLate(t *testing.T) {
	withQueueConfig(t, Config{Shards: 2, SameDate: true}, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		ctx := t.Context()
		var workers routines
		workers.begin(ctx)
		defer workers.stop()
		work := func(name string, handle func(context.Context, concurrency.Message) error) {
			q := s.Queue(name, concurrency.Worker("web:7"), concurrency.Backoff(time.Second, 20*time.Second))
			workers.run(func(ctx context.Context) {
				noError(t, q.Work(ctx, handle, concurrency.Grace(0), concurrency.OnError(func(concurrency.Message, error) {})))
			})
		}
		for name, jobs := range map[string]int{"unserved": 1, "crashed": 4, "paused": 1, "failing": 6, "busy": 2, "polled": 100, "snoozed": 1} {
			pushConcurrently(t, s.Queue(name), jobs)
		}
		enqueueJob(t, s.Queue("scheduled"), "tomorrow", concurrency.PushDelay(24*time.Hour))
		enqueueJob(t, s.Queue("poisoned"), "poison")
		noError(t, s.Queue("paused").Pause(ctx))
		popExactly(t, s.Queue("crashed"), 4)

		work("failing", func(context.Context, concurrency.Message) error { return errors.New("card declined") })
		work("snoozed", func(context.Context, concurrency.Message) error { return concurrency.Snooze(5 * time.Second) })
		work("busy", func(ctx context.Context, _ concurrency.Message) error { <-ctx.Done(); return ctx.Err() })
		work("poisoned", func(_ context.Context, m concurrency.Message) error {
			if len(m.Value) > 0 {
				return errors.New("bad input")
			}
			return nil
		})
		workers.run(func(ctx context.Context) { pollOverHTTP(ctx, c, "polled") })
		workers.run(func(ctx context.Context) {
			for sleepFor(ctx, 2*time.Second) {
				_ = s.Queue("poisoned").Push(ctx, nil) // it can fail during the failover
			}
		})

		want := statusByQueue{
			"unserved": concurrency.QueueNoWorker, "crashed": concurrency.QueueNoWorker, "paused": concurrency.QueuePaused,
			"failing": concurrency.QueueFailing, "busy": concurrency.QueueBehind, "polled": concurrency.QueueBehind,
			"snoozed": concurrency.QueueOK, "scheduled": concurrency.QueueOK, "poisoned": concurrency.QueueOK,
		}
		check := func() {
			t.Helper()
			wantStatusEverywhere(t, c, s, want)
			var depth jsonapi.Depth
			getQueueJSON(t, c, "queues/failing", &depth)
			if depth.LastError != "card declined" || depth.FailedBy != "web:7" || depth.FailedAt == "" {
				t.Errorf("got %+v, want the last error with its worker and time", depth)
			}
			series := scrapeQueues(t, c, "" /* token */)
			for name, least := range map[string]float64{
				`last_error{prefix="card declined",queue="failing"}`: 1, `failing_seconds{queue="failing"}`: 60, `no_worker_seconds{queue="crashed"}`: 60,
			} {
				if series[name] < least {
					t.Errorf("%s is %v, want at least %v", name, series[name], least)
				}
			}
		}
		wantQueueStatus(t, s.Queue("unserved"), concurrency.QueueOK)
		time.Sleep(2 * time.Minute)
		check()

		// One of these leads each shard. The new leaders know as much as the old ones.
		for _, node := range c.Names() {
			c.Crash(node)
			time.Sleep(3 * time.Second)
			for name, status := range want {
				wantQueueStatus(t, s.Queue(name), status)
			}
			c.StartNode(node)
			time.Sleep(30 * time.Second)
			check()
		}

		_, _, err := s.Client().Admin().Reshard(ctx, client.ShardChange{Remove: []uint32{1}}, false)
		noError(t, err)
		for range 60 {
			for _, name := range []string{"busy", "polled", "snoozed", "poisoned"} {
				wantQueueStatus(t, s.Queue(name), want[name])
			}
			time.Sleep(time.Second)
		}
		if m := c.Node("n1").Map(); slices.Contains(m.Owners, 1) {
			t.Fatal("the slots have not moved")
		}
		check()

		workers.stop()
		noError(t, s.Queue("paused").Resume(ctx))
		wantQueueStatus(t, s.Queue("paused"), concurrency.QueueBehind)
		for _, name := range []string{"failing", "unserved"} {
			q := s.Queue(name)
			m, err := q.Pop(timeoutContext(t, time.Minute))
			noError(t, errors.Join(err, q.Ack(ctx, m.ID)))
			wantQueueStatus(t, q, concurrency.QueueOK)
		}
	})
}

// TestFailuresWithoutRecords: a queue is also failing if its jobs die, crash their workers or are nacked without a reason. One crash does not
// make it so, and it recovers once nothing fails any more.
func TestFailuresWithoutRecords(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		ctx := t.Context()
		dying := s.Queue("dying")
		for i := range 3 {
			wantQueueStatus(t, dying, concurrency.QueueOK)
			giveUpOnJob(t, dying, fmt.Sprint(i), fmt.Sprint("error ", i))
		}
		if got := wantQueueStatus(t, dying, concurrency.QueueFailing).LastError; got != "error 2" {
			t.Errorf("got the last error %q, want that of the last dead letter", got)
		}

		anonymous := s.Queue("anonymous", concurrency.Worker(""))
		enqueueJob(t, anonymous, "job")
		for range 3 {
			noError(t, anonymous.Nack(ctx, popJob(t, anonymous, "job").ID))
		}
		wantQueueStatus(t, anonymous, concurrency.QueueFailing)
		noError(t, errorOf(anonymous.Purge(ctx)))
		wantQueueStatus(t, anonymous, concurrency.QueueOK)

		crashing := s.Queue("crashing", concurrency.Visibility(time.Second))
		pushConcurrently(t, crashing, 4)
		for _, want := range []concurrency.QueueStatus{concurrency.QueueOK, concurrency.QueueOK, concurrency.QueueFailing} {
			popExactly(t, crashing, 4)
			wantQueueStatus(t, crashing, want)
			time.Sleep(5 * time.Second)
		}

		time.Sleep(10 * time.Minute)
		if got := wantQueueStatus(t, dying, concurrency.QueueOK).LastError; got != "" {
			t.Errorf("got the last error %q of an old dead letter, want none", got)
		}
	})
}

// TestPostponedSuspectIsNoFailure: the timeout of a suspect counts once, however often workers give it back.
func TestPostponedSuspectIsNoFailure(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		q := s.Queue("jobs", concurrency.Visibility(time.Second))
		enqueueJob(t, q, "job")
		m := popJob(t, q, "job")
		for range 2 { // only the second timeout is a failure
			m = popJob(t, q, "job")
		}
		for _, delay := range []time.Duration{0, 0, time.Second, time.Second} {
			settleAll(t, q, []concurrency.Message{m}, concurrency.Outcome{Action: concurrency.ActionRelease, Alone: true, Delay: delay})
			m = popJob(t, q, "job")
			wantQueueStatus(t, q, concurrency.QueueOK)
		}

		for _, want := range []concurrency.QueueStatus{concurrency.QueueOK, concurrency.QueueFailing} {
			popJob(t, q, "job")
			wantQueueStatus(t, q, want)
		}
	})
}

// TestAckInTransactionEndsFailures: an ack counts as a success on any route, also across shards, and if the job pushes its successor.
func TestAckInTransactionEndsFailures(t *testing.T) {
	withQueueConfig(t, Config{Nodes: 1, Shards: 2}, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		q := s.Queue("jobs")
		for i := range 3 {
			giveUpOnJob(t, q, fmt.Sprint(i), "declined")
		}
		pushNamed(t, q, "job", true)
		m := popJob(t, q, "job")
		wantQueueStatus(t, q, concurrency.QueueFailing)

		noError(t, errorOf(s.Client().Transact(t.Context(), func(tx *client.Tx) error {
			err := errors.Join(q.AckTx(tx, m.ID), errorOf(q.PushJobTx(tx, "job", nil)))
			for i := range 10 { // enough keys to reach both shards
				err = errors.Join(err, tx.Put(fmt.Sprint(i), nil))
			}
			return err
		})))
		wantQueueStatus(t, q, concurrency.QueueOK)
	})
}

// TestLateQueuesAmongMany: older queues that are paused do not hide one that fails or has no worker, even if the shard does not count them.
// The metrics show a last error only to those who may read it.
func TestLateQueuesAmongMany(t *testing.T) {
	withQueueConfig(t, Config{Nodes: 1, Shards: 1, SameDate: true}, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		ctx := t.Context()
		var ops []client.Op
		for i := range 1100 {
			p := queue.PrefixOf(fmt.Sprint("tenant-", i))
			ops = append(ops,
				client.OpPut(p.Key(queue.Waiting, queue.Position(0, 1, 1000)), queue.Encode(0, nil), client.AllowReserved()),
				client.OpPut(p.PauseKey(), nil, client.AllowReserved()))
		}
		noError(t, errorOf(s.Client().Txn(ctx, client.Txn{Then: ops})))
		time.Sleep(10 * time.Second)
		unserved, failing := s.Queue("unserved"), s.Queue("failing")
		enqueueJob(t, unserved, "job")
		for i := range 3 {
			giveUpOnJob(t, failing, fmt.Sprint(i), "secret")
			time.Sleep(30 * time.Second)
		}

		wantQueueStatus(t, unserved, concurrency.QueueNoWorker)
		wantQueueStatus(t, failing, concurrency.QueueFailing)
		series := scrapeQueues(t, c, "" /* token */)
		wantAgeSeries(t, series, "no_worker", "unserved", 90*time.Second)
		wantAgeSeries(t, series, "failing", "failing", time.Minute)
		if limit := 101*10 + 10 + 7; len(series) > limit {
			t.Errorf("got %d series, want at most %d", len(series), limit)
		}

		admin := c.EnableAccessControl(ctx)
		for i, prefix := range []string{"queue/{failing}/t/", "queue/{failing}/"} {
			series = scrapeQueues(t, c, tokenWithGrants(t, admin, fmt.Sprint("scraper", i), client.Permission{Kind: "read", Prefix: prefix}))
			if got := series[`last_error{prefix="secret",queue="failing"}`]; got != float64(i) || series[`status{queue="failing",status="failing"}`] != 1 {
				t.Errorf("with %s, got %v, want the status, and the error only with the dead letters", prefix, series)
			}
		}
	})
}

// TestListMarksTimedOutDeliveries: a list tells a delivery whose worker is gone from one that runs.
func TestListMarksTimedOutDeliveries(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		for value, visibility := range map[string]time.Duration{"lost": time.Second, "running": time.Hour} {
			q := s.Queue("jobs", concurrency.Visibility(visibility))
			enqueueJob(t, q, value)
			popJob(t, q, value)
		}
		time.Sleep(5 * time.Second)

		var page jsonapi.Messages
		getQueueJSON(t, c, "queues/jobs/taken", &page)
		got := make(map[string]bool)
		for _, m := range page.Messages {
			got[*m.Text] = m.Expired
		}
		if want := map[string]bool{"lost": true, "running": false}; !maps.Equal(got, want) {
			t.Errorf("got the marks %v, want %v", got, want)
		}
	})
}

// TestFailureKeepsWorkerAndCause: a failure names the worker that had the job, whoever reports it, and a dead letter keeps its cause
// unless its own worker gives another.
func TestFailureKeepsWorkerAndCause(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		ctx, first, second := t.Context(), s.Queue("jobs", concurrency.Worker("web:1")), s.Queue("jobs", concurrency.Worker("web:2"))
		wantFailure := func(state concurrency.MessageState, reason, worker string) concurrency.ListedMessage {
			t.Helper()
			m := onlyMessage(t, first, state)
			found, err := first.Find(ctx, m.ID)
			if m.Reason != reason || m.FailedBy != worker || found.Reason != reason || found.FailedBy != worker || err != nil {
				t.Errorf("listed %+v, and found %+v and %v, want the reason %q from %s", m, found, err, reason, worker)
			}
			return m
		}
		nack := func(id, rest string) {
			keyedRequest{line: "POST queues/jobs/" + id + "/nack" + rest}.want(t, c, "n1", http.StatusOK)
		}
		giveUp := concurrency.Outcome{Action: concurrency.ActionFail, Reason: "gone", MaxAttempts: 1}

		for _, end := range []struct {
			kill           func(concurrency.Message)
			reason, worker string
		}{
			{func(m concurrency.Message) { nack(m.ID, "?max_attempts=1") }, "declined", "web:1"},
			{func(m concurrency.Message) { nack(m.ID, "?max_attempts=1 stopped by hand") }, "stopped by hand: declined", "web:1"},
			{func(m concurrency.Message) { nack(m.ID, "?max_attempts=2 timeout") }, "timeout", "web:2"},
			{func(m concurrency.Message) { settleAll(t, second, []concurrency.Message{m}, giveUp) }, "gone", "web:2"},
		} {
			pushNamed(t, first, "job", true)
			nack(popJob(t, first, "job").ID, " declined")
			wantFailure(concurrency.StateWaiting, "declined", "web:1")
			m := popJob(t, second, "job")
			wantDetails(t, m, "job", "declined")
			if info, err := first.GetJob(ctx, "job"); info.Reason != "declined" || info.FailedBy != "web:1" || info.Worker != "web:2" || err != nil {
				t.Errorf("got %+v and %v, want the workers of both attempts", info, err)
			}

			end.kill(m)
			noError(t, errorOf(first.DropDead(ctx, wantFailure(concurrency.StateDead, end.reason, end.worker).ID)))
			wantQueueKeys(t, s.Client(), "jobs")
		}
	})
}

// TestFailuresOfPreviousRelease: below level.FailureWorkers, a record has only the reason, as the previous release reads and writes it. That is
// enough for the status.
func TestFailuresOfPreviousRelease(t *testing.T) {
	cfg := Config{Nodes: 1, Shards: 1, BootstrapLevel: new(uint32(level.FailureWorkers - 1))}
	withQueueConfig(t, cfg, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		ctx, q := t.Context(), s.Queue("jobs")
		enqueueJob(t, q, "job")
		for range 3 {
			noError(t, q.Fail(ctx, popJob(t, q, "job").ID, 0 /* delay */, "declined"))
		}
		record, err := s.Client().Get(ctx, queue.PrefixOf("jobs").LastErrorKey(onlyMessage(t, q, concurrency.StateWaiting).ID))
		if string(record.Value) != "declined" || err != nil {
			t.Errorf("got the record %q and %v, want only the reason", record.Value, err)
		}
		if got := wantQueueStatus(t, q, concurrency.QueueFailing).LastError; got != "declined" {
			t.Errorf("got the last error %q, want declined", got)
		}
	})
}

// TestPutsDoNotHideLateQueue: names that are put often stay at the head of their queue, and keep their age with their place. Other jobs
// count from when they last joined the waiting ones.
func TestPutsDoNotHideLateQueue(t *testing.T) {
	withQueueConfig(t, Config{Nodes: 1, Shards: 1, SameDate: true}, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		ctx := t.Context()
		hot, nacked, retried := s.Queue("hot"), s.Queue("nacked", concurrency.Visibility(time.Hour)), s.Queue("retried", concurrency.MaxAttempts(1))
		noError(t, errorOf(nacked.PutJob(ctx, "name", nil /* value */)))
		noError(t, errorOf(retried.PutJob(ctx, "name", nil /* value */)))
		running := popExactly(t, nacked, 1)[0]
		noError(t, retried.Nack(ctx, popExactly(t, retried, 1)[0].ID))
		for range 6 {
			time.Sleep(20 * time.Second)
			for i := range 10 {
				noError(t, errorOf(hot.PutJob(ctx, fmt.Sprint("name", i), nil /* value */)))
			}
			enqueueJob(t, hot, "behind the names")
		}
		noError(t, nacked.Nack(ctx, running.ID))
		noError(t, errorOf(retried.RetryDeadLetters(ctx, concurrency.DeadSet{All: true})))
		wantStatusEverywhere(t, c, s, statusByQueue{"hot": concurrency.QueueNoWorker, "nacked": concurrency.QueueOK, "retried": concurrency.QueueOK})

		// The client places this push itself, at the revision of a shard that has been idle.
		time.Sleep(10 * time.Minute)
		placed := s.Queue("placed")
		_, err := concurrency.JobTxn{
			Txn:      client.Txn{Then: []client.Op{client.OpGet(concurrency.QueuePrefix("placed") + "t/")}},
			ThenJobs: []concurrency.JobOp{placed.PushJobOp("name", nil /* value */)},
		}.Commit(ctx, s.Client())
		noError(t, err)
		wantQueueStatus(t, placed, concurrency.QueueOK)
	})
}
