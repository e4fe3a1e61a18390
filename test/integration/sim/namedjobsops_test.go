package sim

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/test/harness/check"
)

// TestNamedJobPermissions: queue-push lets a producer name its jobs, but neither remove them nor read their names.
func TestNamedJobPermissions(t *testing.T) {
	cfg := Config{Nodes: 1, Shards: 1, ClusterKeyFile: gatewayClusterKey(t)}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		ctx, admin := t.Context(), c.EnableAccessControl(t.Context())
		tokenOf := func(permission string) string {
			var grants []client.Permission
			for _, g := range kvdpb.QueueGrants(permission, "jobs") {
				grants = append(grants, client.Permission{Kind: g.Kind.DisplayName(), Prefix: string(g.Prefix)})
			}
			return tokenWithGrants(t, admin, permission, grants...)
		}
		producer, worker := tokenOf("queue-push"), tokenOf("queue")
		s := openSession(t, c.Connect("producer", client.Config{Token: producer}))
		defer s.Close(ctx)
		pushNamed(t, s.Queue("jobs"), "go", true)
		pushNamed(t, s.Queue("jobs"), "go", false)

		push := keyedRequest{token: producer, line: "POST queues/jobs?name=http"}
		pushID := push.want(t, c, "n1", http.StatusOK).field("push_id")
		if got := push.want(t, c, "n1", http.StatusOK).field("pushed"); got != "0" {
			t.Errorf("pushed %s duplicates, want 0", got)
		}
		prefix := queue.PrefixOf("jobs")
		for _, line := range []string{
			"POST queues/jobs/cancel?name=go", "POST queues/jobs?name=go&replace", "POST queues/other?name=go", "POST queues/jobs?name=x&delay=1s",
			"GET keys/" + prefix.Key(queue.Names, pushID), "DELETE keys/" + prefix.LocationKey("go"),
		} {
			keyedRequest{token: producer, line: line}.want(t, c, "n1", http.StatusForbidden)
		}
		for _, name := range []string{"go", "http"} {
			keyedRequest{token: worker, line: "POST queues/jobs/cancel?name=" + name}.want(t, c, "n1", http.StatusOK)
		}
		wantNoQueueKeys(t, admin)
	})
}

// failTwice backs off from a job, and then makes it a dead letter. It returns the stored reason.
func failTwice(t *testing.T, s *concurrency.Session, reason string) string {
	t.Helper()
	q := s.Queue("jobs", concurrency.MaxAttempts(2))
	for range 2 {
		failure := errors.New(reason)
		if err := q.Do(t.Context(), popJob(t, q, "job"), func(context.Context) error { return failure }); !errors.Is(err, failure) {
			t.Fatalf("got %v, want the handler's error", err)
		}
	}
	return onlyMessage(t, q, concurrency.StateDead).Reason
}

// TestNamedJobWithFullQuota: a full quota rejects new names and long reasons, but a job can still be deduplicated and fail.
func TestNamedJobWithFullQuota(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		ctx, q := t.Context(), s.Queue("jobs")
		pushNamed(t, q, "job", true)
		_, err := s.Client().Admin().SetQuota(ctx, client.QuotaChange{Prefix: concurrency.QueuePrefix("jobs"), Bytes: new(uint64(100))})
		noError(t, err)
		time.Sleep(time.Minute)

		if _, err := q.PushJob(ctx, "other", nil); !errors.Is(err, client.ErrQuota) {
			t.Errorf("got %v, want ErrQuota", err)
		}
		keyedRequest{key: "duplicate", line: "POST queues/jobs?name=job"}.want(t, c, "n1", http.StatusOK)
		if got := failTwice(t, s, strings.Repeat("x", 1000)); got != "" {
			t.Errorf("got the reason %q, want none", got)
		}
	})
}

// TestNamedJobOnFullDisks: full disks keep no job from becoming a dead letter with its reason.
func TestNamedJobOnFullDisks(t *testing.T) {
	onFullDisks(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, fill func()) {
		s := openSession(t, c.Connect("app", client.Config{}))
		defer s.Close(t.Context())
		pushNamed(t, s.Queue("jobs"), "job", true)
		fill()
		if got, want := failTwice(t, s, strings.Repeat("€", 400)), strings.Repeat("€", 341); got != want {
			t.Errorf("got the reason %q, want %q", got, want)
		}
	})
}

// TestNamedJobsAreCopied: names, due times, reasons and next jobs survive a restore, a failover to a standby and a slot move.
func TestNamedJobsAreCopied(t *testing.T) {
	for _, how := range []string{"restore", "mirror", "move"} {
		store := archive.New(archive.FolderStore(t.TempDir()))
		t.Run(how, func(t *testing.T) {
			withQueueConfig(t, Config{Nodes: 1, Shards: 2}, func(t *testing.T, c *Cluster, s *concurrency.Session) {
				ctx, from, due := t.Context(), s.Client(), time.Now().Add(2*time.Minute)
				pushNamed(t, s.Queue("jobs"), "job", true)
				failTwice(t, s, "reason")
				for _, name := range []string{"kept", "canceled"} {
					pushNamed(t, s.Queue("jobs"), name, true, concurrency.PushAt(due.Add(bubbleClockOffset)))
				}
				next := &nextJobLab{t: t, session: s}
				next.take("{jobs}/acked", 1 /* maxAttempts */)
				next.put("after an ack", concurrency.JobTaken)
				next.ack()
				next.take("{jobs}/taken", 1 /* maxAttempts */)
				next.put("after an expiry", concurrency.JobTaken)

				if how == "move" {
					time.Sleep(2 * nextJobTimeout) // unlike a real move, MoveSlots does not carry TTLs
				}
				to := copyJobQueue(ctx, t, c, from, store, how)
				copied := openSession(t, to)
				defer copied.Close(ctx)
				q := copied.Queue("jobs")
				pushNamed(t, q, "kept", false)
				cancelNamed(t, q, "canceled", concurrency.JobPending)
				popOnTime(t, q, due, 0 /* margin */)
				dead := onlyMessage(t, q, concurrency.StateDead)
				if dead.Reason != "reason" {
					t.Errorf("got the dead letter %+v, want its reason", dead)
				}
				noError(t, q.Cancel(ctx, dead.ID))
				for name, value := range map[string]string{"{jobs}/acked": "after an ack", "{jobs}/taken": "after an expiry"} {
					(&nextJobLab{t: t, client: to, queue: copied.Queue(name)}).wantLast(value)
				}
				wantNoQueueKeys(t, to)
			})
		})
	}
}

// TestNamedJobCheckoutRate: 32 buyers place 1,000 orders per virtual second, each with a hot counter and a named, delayed job.
func TestNamedJobCheckoutRate(t *testing.T) {
	const buyers, orders = 32, 15
	cfg := Config{Nodes: 3, Shards: 4, SyncDelay: time.Millisecond, SameDate: true}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, shards *client.Map) {
		ctx, keys := t.Context(), check.KeyPerShard(shards, "k")
		var sessions []*concurrency.Session
		for i := range buyers {
			sessions = append(sessions, openSession(t, c.Connect(fmt.Sprint("buyer", i), client.Config{})))
			defer sessions[i].Close(ctx)
			put(t, sessions[i].Client(), keys[1], "1000000")
		}

		timeout := concurrency.PushDelay(15 * time.Minute)
		for way, checkOut := range map[string]func(*client.Client, *concurrency.Queue, string) error{
			"Transact": func(cl *client.Client, q *concurrency.Queue, order string) error {
				_, err := cl.Transact(ctx, func(tx *client.Tx) error {
					_, err := q.PushJobTx(tx, order, nil, timeout)
					return errors.Join(err, tx.Put(order, nil), tx.Increment(keys[1], -1, client.Min(0)))
				})
				return err
			},
			"JobTxn": func(cl *client.Client, q *concurrency.Queue, order string) error {
				txn := client.Txn{Then: []client.Op{client.OpPut(order, nil), client.OpIncrement(keys[1], -1, client.Min(0))}}
				_, err := concurrency.JobTxn{Txn: txn, ThenJobs: []concurrency.JobOp{q.PushJobOp(order, nil, timeout)}}.Commit(ctx, cl)
				return err
			},
		} {
			var shopping sync.WaitGroup
			start := time.Now()
			for i, s := range sessions {
				shopping.Go(func() {
					for n := range orders {
						if err := checkOut(s.Client(), s.Queue(keys[2]), fmt.Sprint(way, i, "/", n)); err != nil {
							t.Error(err)
						}
					}
				})
			}
			shopping.Wait()
			rate := buyers * orders / time.Since(start).Seconds()
			t.Logf("%s: %.0f orders/s", way, rate)
			if rate < 1000 {
				t.Errorf("%s: got %.0f orders/s, want 1,000", way, rate)
			}
		}
		wantQueueDepth(t, sessions[0].Queue(keys[2]), concurrency.Depth{Delayed: 2 * buyers * orders})
	})
}
