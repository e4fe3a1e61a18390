package sim

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/revision"
)

func wantAgeSeries(t *testing.T, series map[string]float64, metric, label string, want time.Duration) {
	t.Helper()
	name := fmt.Sprintf("%s_seconds{queue=%q}", metric, label)
	if got, ok := series[name]; !ok || math.Abs(got-want.Seconds()) > 2 {
		t.Errorf("%s is %v (present: %t), want %v", name, got, ok, want.Seconds())
	}
}

// TestStuckQueuesAmongMany: among more queues than a shard counts, the metrics name an unserved queue, a hung job and a pause, also
// after a failover and a slot move. They stop doing so at the first scrape after the cause is gone.
func TestStuckQueuesAmongMany(t *testing.T) {
	const tenants = 2400
	withSettledCluster(t, Config{Shards: 2}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		ctx, s := t.Context(), openSession(t, cl)
		defer s.Close(ctx)
		var reminders []client.Op
		for i := range tenants {
			ops, err := s.Queue(fmt.Sprint("tenant-", i)).PushOps(ctx, nil, concurrency.PushDelay(24*time.Hour))
			noError(t, err)
			reminders = append(reminders, ops...)
		}
		for batch := range slices.Chunk(reminders, 1000) {
			_, err := cl.Txn(ctx, client.Txn{Then: batch})
			noError(t, err)
		}
		time.Sleep(3 * time.Second) // until they are counted

		unserved, hung, paused := s.Queue("unserved"), s.Queue("hung", concurrency.Visibility(time.Hour)), s.Queue("paused")
		enqueueJob(t, unserved, "invoice")
		enqueueJob(t, hung, "report")
		running := popJob(t, hung, "report")
		noError(t, paused.Pause(ctx))
		began := time.Now()
		check := func() {
			t.Helper()
			time.Sleep(20 * time.Second)
			noError(t, hung.Renew(ctx, running.ID))
			series := scrapeQueues(t, c, "" /* token */)
			wantAgeSeries(t, series, "oldest_age", "unserved", time.Since(began))
			wantAgeSeries(t, series, "oldest_taken", "hung", time.Since(began))
			wantAgeSeries(t, series, "oldest_age", "hung", 0)
			wantAgeSeries(t, series, "paused", "paused", time.Since(began))
			if limit := len(c.Names()) * 101 * 10; len(series) > limit || series["untracked_messages"] == 0 {
				t.Errorf("got %d series and %v untracked messages, want at most %d and some", len(series), series["untracked_messages"], limit)
			}
			wantQueueDepth(t, unserved, concurrency.Depth{Waiting: 1})
			wantQueueDepth(t, paused, concurrency.Depth{Paused: true})
		}
		check()

		leader := c.leaderOfShard(1)
		c.Crash(leader)
		time.Sleep(5 * time.Second)
		c.StartNode(leader)
		check()
		removeShardAndWait(t, cl, 1, 2)
		check()

		noError(t, unserved.Ack(ctx, popJob(t, unserved, "invoice").ID))
		noError(t, hung.Ack(ctx, running.ID))
		noError(t, paused.Resume(ctx))
		for name, value := range scrapeQueues(t, c, "" /* token */) {
			if value != 0 && strings.Contains(name, "_seconds") {
				t.Errorf("%s is %v, want 0", name, value)
			}
		}
	})
}

// storeOtherKeys gives each queue more keys than a leader reads for a depth. None of them is a message.
func storeOtherKeys(t *testing.T, cl *client.Client, names ...string) {
	t.Helper()
	for _, name := range names {
		for batch := range 21 {
			var txn client.Txn
			for i := range 100 {
				txn.Then = append(txn.Then, client.OpPut(fmt.Sprintf("queue/{%s}/z/%d/%d", name, batch, i), nil, client.AllowReserved()))
			}
			_, err := cl.Txn(t.Context(), txn)
			noError(t, err)
		}
	}
}

// TestDepthSources: the leader's counts agree with those of a client that reads the keys, and take a single request.
func TestDepthSources(t *testing.T) {
	// A leader keeps the counts of only so many queues. Of the others, it reads the keys if they fit into one page.
	for source, otherQueues := range map[string]int{"leader": 0, "page": 1000, "client": 1000} {
		t.Run(source, func(t *testing.T) {
			cfg := Config{Nodes: 1, Shards: 1, Latency: time.Millisecond}
			withSettledCluster(t, cfg, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
				ctx, s := t.Context(), openSession(t, cl)
				defer s.Close(ctx)
				for i := range otherQueues {
					enqueueJob(t, s.Queue(fmt.Sprint("a", i)), "job")
				}
				wantStats := func(q *concurrency.Queue, depth concurrency.Depth, age time.Duration) {
					t.Helper()
					now := revision.Time(put(t, cl, "now", ""))
					began := time.Now()
					got, err := q.Stats(ctx)
					if got.Depth != depth || err != nil {
						t.Errorf("%s: got %+v and %v, want %+v", q.Name(), got, err, depth)
					}
					if gotAge := now.Sub(cmp.Or(got.WaitingSince, now)); (gotAge - age).Abs() > time.Second {
						t.Errorf("%s: got the age %v, want %v", q.Name(), gotAge, age)
					}
					if took := time.Since(began); (took <= 2*cfg.Latency) != (source != "client") {
						t.Errorf("%s: the depth took %v, want one round trip only if the leader counts", q.Name(), took)
					}
				}

				all, _ := fillAllStates(t, s, "all", 2)
				storeAllStates(t, s, "{all}/p/8")
				due, expired, hidden := s.Queue("due"), s.Queue("expired", concurrency.Visibility(time.Second)), s.Queue("hidden")
				enqueueJob(t, due, "job", concurrency.PushDelay(time.Second))
				enqueueJob(t, hidden, "later", concurrency.PushDelay(time.Hour))
				for _, q := range []*concurrency.Queue{expired, hidden} {
					enqueueJob(t, q, "job")
					popJob(t, q, "job")
				}
				if source == "client" {
					storeOtherKeys(t, cl, "all", "due", "expired", "hidden", "empty")
				}
				time.Sleep(20 * time.Second)

				wantStats(all, concurrency.Depth{Waiting: 2, Delayed: 2, Taken: 2, Dead: 2}, 20*time.Second)
				wantStats(due, concurrency.Depth{Delayed: 1}, 20*time.Second)
				wantStats(expired, concurrency.Depth{Taken: 1}, 20*time.Second)
				wantStats(hidden, concurrency.Depth{Taken: 1, Delayed: 1}, 0)
				wantStats(s.Queue("empty"), concurrency.Depth{}, 0)
			})
		})
	}
}
