package sim

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/internal/mirror"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/slot"
)

func wantDetails(t *testing.T, m concurrency.Message, name, reason string) {
	t.Helper()
	if m.Name != name || m.Reason != reason {
		t.Errorf("got the name %q and the reason %q, want %q and %q", m.Name, m.Reason, name, reason)
	}
}

func wantNoMessage(t *testing.T, q *concurrency.Queue) {
	t.Helper()
	if m, err := q.Pop(timeoutContext(t, 5*time.Second)); !errors.Is(err, concurrency.ErrQueueEmpty) {
		t.Fatalf("got %q and error %v, want an empty queue", m.Value, err)
	}
}

// giveUpOnJob makes a new job a dead letter.
func giveUpOnJob(t *testing.T, q *concurrency.Queue, name, reason string) {
	t.Helper()
	pushNamed(t, q, name, true)
	giveUp := concurrency.Outcome{Action: concurrency.ActionFail, Reason: reason, MaxAttempts: 1}
	settleAll(t, q, popExactly(t, q, 1), giveUp)
}

// TestJobIsSeenInEveryState: pops and lists show a job's name, priority and last error, and lists its worker.
func TestJobIsSeenInEveryState(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		ctx, q := t.Context(), s.Queue("jobs", concurrency.MaxAttempts(3), concurrency.Visibility(time.Minute))
		wantWorker := func(suffix string) {
			t.Helper()
			if got := onlyMessage(t, q, concurrency.StateTaken).Worker; !strings.HasSuffix(got, suffix) {
				t.Errorf("got the worker %q, want it to end with %q", got, suffix)
			}
		}
		pushNamed(t, q, "job", true, concurrency.Priority(4))
		m := popJob(t, q, "job")
		wantDetails(t, m, "job", "")
		noError(t, q.Renew(ctx, m.ID))
		wantWorker(fmt.Sprint(":", os.Getpid()))

		noError(t, q.Fail(ctx, m.ID, time.Second, "first"))
		wantDetails(t, onlyMessage(t, q, concurrency.StateDelayed).Message, "job", "first")
		noError(t, q.Release(ctx, popJob(t, q, "job").ID))
		wantDetails(t, onlyMessage(t, q, concurrency.StateWaiting).Message, "job", "first")

		resp := keyedRequest{line: "POST queues/jobs/pop?worker=web:7"}.want(t, c, "n1", http.StatusOK)
		if got := resp.field("name") + resp.field("priority") + resp.field("reason"); got != "job4first" {
			t.Errorf("got %v, want the name, the priority and the last error", resp)
		}
		keyedRequest{line: "POST queues/jobs/" + resp.field("id") + "/renew?visibility=5s"}.want(t, c, "n1", http.StatusOK)
		wantWorker("web:7")
		wantDetails(t, onlyMessage(t, q, concurrency.StateTaken).Message, "job", "first")
		noError(t, q.Fail(ctx, resp.field("id"), 0 /* delay */, "second"))

		// The last attempt expires, so a take makes the dead letter.
		wantDetails(t, popJob(t, q, "job"), "job", "second")
		time.Sleep(2 * time.Minute)
		wantNoMessage(t, q)
		dead := onlyMessage(t, q, concurrency.StateDead)
		wantDetails(t, dead.Message, "job", "second")
		noError(t, errorOf(q.DropDead(ctx, dead.ID)))
		wantQueueKeys(t, s.Client(), "jobs")
	})
}

// TestLastErrorEndsWithItsJob: however a job that has failed ends, no key remains.
func TestLastErrorEndsWithItsJob(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		ctx, cl, q := t.Context(), s.Client(), s.Queue("jobs")
		for how, end := range map[string]func(){
			"ack": func() { noError(t, q.Ack(ctx, popJob(t, q, "job").ID)) },
			"AckTx": func() {
				id := popJob(t, q, "job").ID
				noError(t, errorOf(cl.Transact(ctx, func(tx *client.Tx) error { return q.AckTx(tx, id) })))
			},
			"JSON": func() {
				line := fmt.Sprintf(`POST txn {"then":[{"ack":{"queue":"jobs","id":%q}}]}`, popJob(t, q, "job").ID)
				keyedRequest{line: line}.want(t, c, "n1", http.StatusOK)
				time.Sleep(time.Minute) // for the timer
			},
			"cancel":         func() { noError(t, q.Cancel(ctx, onlyMessage(t, q, concurrency.StateWaiting).ID)) },
			"cancel by name": func() { cancelNamed(t, q, "job", concurrency.JobPending) },
			"purge":          func() { noError(t, errorOf(q.Purge(ctx))) },
			"put": func() {
				id := popJob(t, q, "job").ID
				noError(t, errorOf(q.PutJob(ctx, "job", []byte("next"))))
				noError(t, q.Fail(ctx, id, time.Hour, "again"))
				m := popJob(t, q, "next")
				wantDetails(t, m, "job", "")
				noError(t, q.Ack(ctx, m.ID))
			},
		} {
			t.Log(how)
			pushNamed(t, q, "job", true)
			late := popJob(t, q, "job").ID
			noError(t, q.Fail(ctx, late, 0 /* delay */, "reason"))
			end()
			wantQueueKeys(t, cl, "jobs")
		}
	})
}

// TestPauseQueue: a paused queue accepts pushes and acks, and delivers nothing to any consumer. A resume wakes all of them.
func TestPauseQueue(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		ctx, q := t.Context(), s.Queue("jobs", concurrency.Visibility(2*time.Second))
		pushConcurrently(t, q, 3)
		running := popExactly(t, q, 2)
		keyedRequest{key: "pause", line: "POST queues/jobs/pause"}.want(t, c, "n1", http.StatusOK)
		noError(t, q.Pause(ctx))
		noError(t, q.Ack(ctx, running[0].ID))
		noError(t, q.PushWith(ctx, nil, concurrency.PushDelay(time.Second)))

		// One message waits, one expires, and one becomes due.
		var waiters sync.WaitGroup
		resumed := time.Now().Add(time.Minute)
		for range 3 {
			waiters.Go(func() {
				q := s.Queue("jobs")
				m, err := q.Pop(timeoutContext(t, 2*time.Minute))
				if after := time.Since(resumed); err != nil || after < 0 || after > time.Second {
					t.Errorf("a pop has returned %v after the resume, with the error %v", after, err)
				}
				noError(t, q.Ack(ctx, m.ID))
			})
		}
		time.Sleep(10 * time.Second)
		before := c.Metric("n1", "kvd_fsm_commands_total", "1")
		keyedRequest{line: "POST queues/jobs/batch/pop?count=5&wait=5s"}.want(t, c, "n1", http.StatusNoContent)
		time.Sleep(time.Until(resumed))
		if got := c.Metric("n1", "kvd_fsm_commands_total", "1") - before; got > 5 {
			t.Errorf("the consumers of a paused queue have cost %v commands", got)
		}
		keyedRequest{key: "resume", line: "POST queues/jobs/resume"}.want(t, c, "n1", http.StatusOK)
		waiters.Wait()

		// A late retry changes nothing, and a purge keeps a pause.
		keyedRequest{key: "pause", line: "POST queues/jobs/pause"}.want(t, c, "n1", http.StatusOK)
		wantQueueKeys(t, s.Client(), "jobs")
		noError(t, q.Pause(ctx))
		noError(t, errorOf(q.Purge(ctx)))
		wantQueueKeys(t, s.Client(), "jobs", "t/0")
	})
}

// TestConsumeDeadLetters: a waiting consumer gets each dead letter with its name and reason, also after its own failure.
func TestConsumeDeadLetters(t *testing.T) {
	for _, name := range []string{"jobs", "{shop}/orders"} {
		t.Run(url.PathEscape(name), func(t *testing.T) {
			withQueueCluster(t, 1, func(t *testing.T, c *Cluster, s *concurrency.Session) {
				ctx, q := t.Context(), s.Queue(name, concurrency.MaxAttempts(1), concurrency.Visibility(time.Second))
				letters := s.Queue(name, concurrency.DeadLetters())
				if err := letters.Push(ctx, nil); !errors.Is(err, client.ErrInvalid) {
					t.Errorf("push: got %v, want ErrInvalid", err)
				}

				var consumer sync.WaitGroup
				consumer.Go(func() {
					m := popJob(t, letters, "job")
					wantDetails(t, m, "job", "declined")
					noError(t, letters.Fail(ctx, m.ID, time.Second, "the handler has failed"))
					m = popJob(t, letters, "job")
					wantDetails(t, m, "job", "declined")
					noError(t, errorOf(s.Client().Transact(ctx, func(tx *client.Tx) error { return letters.AckTx(tx, m.ID) })))
					m = popJob(t, letters, "crashes")
					wantDetails(t, m, "crashes", "")
					noError(t, letters.Ack(ctx, m.ID))
				})
				time.Sleep(time.Second)
				giveUpOnJob(t, q, "job", "declined")
				time.Sleep(4 * time.Second) // the consumer waits again
				pushNamed(t, q, "crashes", true)
				popJob(t, q, "crashes")
				wantNoMessage(t, q)
				consumer.Wait()
				wantQueueKeys(t, s.Client(), name)

				// Letters can share a name. Those that no pop wants stay where they are.
				for i := range 3 {
					giveUpOnJob(t, q, "job", fmt.Sprint(i))
				}
				var got jsonapi.Deliveries
				pop := keyedRequest{key: "k", line: "POST queues/" + url.PathEscape(name) + "/batch/pop?count=2&dead=true"}
				first := pop.want(t, c, "n1", http.StatusOK)
				noError(t, json.Unmarshal([]byte(first.body), &got))
				if len(got.Messages) != 2 || got.Messages[1].Name != "job" || got.Messages[1].Reason != "1" || pop.want(t, c, "n1", http.StatusOK) != first {
					t.Fatalf("got %v, want two letters with their details, also in a retry", first)
				}
				keyedRequest{line: "DELETE queues/" + url.PathEscape(got.Queue) + "/" + got.Messages[0].ID}.want(t, c, "n1", http.StatusOK)
				wantQueueDepth(t, q, concurrency.Depth{Dead: 1})
				wantQueueDepth(t, letters, concurrency.Depth{Taken: 1})
				if names, _, err := concurrency.QueuePage(ctx, s.Client(), 10, ""); len(names) != 2 {
					t.Errorf("got the queues %q and error %v, want it and its companion", names, err)
				}

				if n, err := q.Purge(ctx); n != 2 || err != nil {
					t.Errorf("purged %d messages with the error %v, want 2", n, err)
				}
				wantQueueKeys(t, s.Client(), name)
			})
		})
	}
}

// TestCompanionHasNoCompanion: the dead letters of a companion stay where the purge and the permission of its queue cover them.
func TestCompanionHasNoCompanion(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		ctx, q, letters := t.Context(), s.Queue("jobs"), s.Queue("jobs", concurrency.DeadLetters())
		giveUpOnJob(t, q, "job", "first")
		settleAll(t, letters, popExactly(t, letters, 1), concurrency.Outcome{Action: concurrency.ActionFail, MaxAttempts: 1})
		if _, err := s.Queue(letters.Name(), concurrency.DeadLetters()).TryPop(ctx); !errors.Is(err, client.ErrInvalid) {
			t.Errorf("got %v, want ErrInvalid", err)
		}
		noError(t, errorOf(q.Purge(ctx)))
		wantQueueKeys(t, s.Client(), "jobs")
	})
}

// TestJobRecordPermissions: the permission for a queue covers its pause and its dead letters. Those for pushing, or for the companion
// alone, do not.
func TestJobRecordPermissions(t *testing.T) {
	cfg := Config{Nodes: 1, Shards: 1, ClusterKeyFile: gatewayClusterKey(t)}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		ctx, admin := t.Context(), c.EnableAccessControl(t.Context())
		tokenOf := func(user, permission, name string) string {
			var grants []client.Permission
			for _, g := range kvdpb.QueueGrants(permission, name) {
				grants = append(grants, client.Permission{Kind: g.Kind.DisplayName(), Prefix: string(g.Prefix)})
			}
			return tokenWithGrants(t, admin, user, grants...)
		}
		s := openSession(t, c.Connect("worker", client.Config{Token: tokenOf("worker", "queue", "jobs")}))
		defer s.Close(ctx)
		q, letters := s.Queue("jobs"), s.Queue("jobs", concurrency.DeadLetters())
		pushNamed(t, q, "job", true)
		failTwice(t, s, "reason")

		for _, token := range []string{tokenOf("producer", "queue-push", "jobs"), tokenOf("other", "queue", letters.Name())} {
			for _, rest := range []string{"pause", "resume", "batch/pop?count=1&dead=true", "batch/pop?count=1&dead=true&wait=1s", "dead"} {
				method := map[bool]string{true: "GET", false: "POST"}[rest == "dead"]
				keyedRequest{token: token, line: method + " queues/jobs/" + rest}.want(t, c, "n1", http.StatusForbidden)
			}
		}

		noError(t, q.Pause(ctx))
		m := popJob(t, letters, "job")
		wantDetails(t, m, "job", "reason")
		noError(t, letters.Renew(ctx, m.ID))
		wantDetails(t, onlyMessage(t, letters, concurrency.StateTaken).Message, "job", "reason")
		noError(t, q.Resume(ctx))
		noError(t, errorOf(q.Purge(ctx)))
		wantNoQueueKeys(t, admin)
	})
}

// TestFullQueueDrainsInBatches: in a full quota, a queue can be paused, and its jobs renewed, failed, consumed as dead letters and
// acknowledged. Only the reasons are lost.
func TestFullQueueDrainsInBatches(t *testing.T) {
	for name, limit := range map[string]client.QuotaChange{"bytes": {Bytes: new(uint64(100))}, "keys": {Keys: new(uint64(1))}} {
		t.Run(name, func(t *testing.T) {
			withQueueCluster(t, 1, func(t *testing.T, c *Cluster, s *concurrency.Session) {
				ctx, q := t.Context(), s.Queue("jobs", concurrency.MaxAttempts(2))
				for i := range 20 {
					pushNamed(t, q, fmt.Sprint(i), true)
				}
				limit.Prefix = concurrency.QueuePrefix("jobs")
				noError(t, errorOf(s.Client().Admin().SetQuota(ctx, limit)))
				time.Sleep(time.Minute)
				if err := q.Push(ctx, nil); !errors.Is(err, client.ErrQuota) {
					t.Fatalf("got %v, want ErrQuota", err)
				}

				noError(t, q.Pause(ctx))
				noError(t, q.Resume(ctx))
				for range 2 {
					messages := popExactly(t, q, 20)
					before := c.Metric("n1", "kvd_fsm_commands_total", "1")
					settleAll(t, q, messages, concurrency.Outcome{Action: concurrency.ActionRenew})
					settleAll(t, q, messages, concurrency.Outcome{Action: concurrency.ActionFail, Delay: time.Second, Reason: strings.Repeat("x", 1000)})
					if got := c.Metric("n1", "kvd_fsm_commands_total", "1") - before; got > 2 {
						t.Errorf("got %v commands, want 2", got)
					}
					time.Sleep(5 * time.Second)
				}
				letters := s.Queue("jobs", concurrency.DeadLetters())
				settleAll(t, letters, popExactly(t, letters, 20), concurrency.Outcome{Action: concurrency.ActionAck})
				wantQueueKeys(t, s.Client(), "jobs")
			})
		})
	}
}

// TestJobsAreSteeredOnFullDisks: full disks prevent neither a pause, nor a renewal by a worker with a long name, nor consuming dead letters.
func TestJobsAreSteeredOnFullDisks(t *testing.T) {
	onFullDisks(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, fill func()) {
		ctx, s := t.Context(), openSession(t, c.Connect("app", client.Config{}))
		defer s.Close(ctx)
		worker := concurrency.Worker(strings.Repeat("w", concurrency.MaxWorkerSize))
		q, letters := s.Queue("jobs"), s.Queue("jobs", concurrency.DeadLetters(), worker)
		giveUpOnJob(t, q, "job", "reason")
		fill()

		noError(t, q.Pause(ctx))
		noError(t, q.Resume(ctx))
		m := popJob(t, letters, "job")
		noError(t, letters.Renew(ctx, m.ID))
		noError(t, letters.Ack(ctx, m.ID))
		wantQueueKeys(t, s.Client(), "jobs")
	})
}

// TestJobRecordsAreCopied: a pause, a worker, a last error, the name of a dead letter and a companion survive a restore, a failover to
// a standby and a slot move.
func TestJobRecordsAreCopied(t *testing.T) {
	for _, how := range []string{"restore", "mirror", "move"} {
		store := archive.New(archive.FolderStore(t.TempDir()))
		t.Run(how, func(t *testing.T) {
			withQueueConfig(t, Config{Nodes: 1, Shards: 2}, func(t *testing.T, c *Cluster, s *concurrency.Session) {
				ctx, from, q := t.Context(), s.Client(), s.Queue("jobs", concurrency.Worker("web:7"), concurrency.Visibility(time.Hour))
				giveUpOnJob(t, q, "consumed", "first")
				giveUpOnJob(t, q, "dead", "second")
				letters := s.Queue("jobs", concurrency.DeadLetters())
				noError(t, letters.Release(ctx, popJob(t, letters, "consumed").ID))
				pushNamed(t, q, "running", true)
				popJob(t, q, "running")
				pushNamed(t, q, "failed", true)
				noError(t, q.Fail(ctx, popJob(t, q, "failed").ID, 0 /* delay */, "third"))
				noError(t, q.Pause(ctx))

				copied := openSession(t, copyJobQueue(ctx, t, c, from, store, how))
				defer copied.Close(ctx)
				q, letters = copied.Queue("jobs"), copied.Queue("jobs", concurrency.DeadLetters())
				wantNoMessage(t, q)
				if got := onlyMessage(t, q, concurrency.StateTaken).Worker; got != "web:7" {
					t.Errorf("got the worker %q, want web:7", got)
				}
				noError(t, q.Resume(ctx))
				wantDetails(t, popJob(t, q, "failed"), "failed", "third")
				wantDetails(t, popJob(t, letters, "consumed"), "consumed", "first")
				wantDetails(t, popJob(t, letters, "dead"), "dead", "second")
			})
		})
	}
}

// copyJobQueue returns a client of the queue "jobs" after a restore, a failover to a mirror, or a move of its slot.
func copyJobQueue(ctx context.Context, t *testing.T, c *Cluster, from *client.Client, store *archive.Archive, how string) *client.Client {
	if how == "move" {
		var slots slot.Set
		slots.Add(slot.Of([]byte("jobs")))
		c.MoveSlots(&slots, 1)
		c.MoveSlots(&slots, 2)
		return from
	}

	_, to := startAtLevel(t, level.Newest)
	if how == "restore" {
		noError(t, errorOf(store.Restore(ctx, to, backUp(t, from, store), archive.RestoreOptions{})))
		return to
	}
	m := startMirror(t, from, to, mirror.Options{})
	m.awaitCopied(put(t, from, "mark", "1"))
	m.stop()
	c.StopNode("n1")
	noError(t, errorOf(mirror.Promote(ctx, to, mirror.PromoteOptions{})))
	return to
}
