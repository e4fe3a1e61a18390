package sim

import (
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// TestHotJobName: clients that keep replacing one job get their turns, even if they also have to queue for counters.
func TestHotJobName(t *testing.T) {
	const writers, sellers, runFor, maxLatency = 8, 3, 2 * time.Second, 500 * time.Millisecond
	for _, hasCounters := range []bool{false, true} {
		t.Run(fmt.Sprint("counters=", hasCounters), func(t *testing.T) {
			cfg := Config{Nodes: 1, Shards: 3, Latency: time.Millisecond, SyncDelay: time.Millisecond, SameDate: true}
			withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, m *client.Map) {
				sale := client.Txn{Then: []client.Op{client.OpIncrement(tagOnShard(m, 1), 1), client.OpIncrement(tagOnShard(m, 2), 1)}}
				end := time.Now().Add(runFor)
				var clients sync.WaitGroup
				for i := range writers + sellers {
					s := openSession(t, c.Connect(fmt.Sprint("app", i), client.Config{}))
					defer s.Close(t.Context())

					var txn concurrency.JobTxn
					if i < writers {
						txn.ThenJobs = []concurrency.JobOp{s.Queue(tagOnShard(m, 3)).ReplaceJobOp("job", nil, concurrency.PushDelay(time.Hour))}
					}
					if i >= writers || (hasCounters && i == 0) {
						txn.Txn = sale
					}
					clients.Go(func() {
						var worst time.Duration
						for time.Now().Before(end) {
							start := time.Now()
							if _, err := txn.Commit(t.Context(), s.Client()); err != nil {
								t.Error(err)
								return
							}
							worst = max(worst, time.Since(start))
						}
						if worst > maxLatency {
							t.Errorf("client %d has starved: a commit took %v, want at most %v", i, worst, maxLatency)
						}
					})
				}
				clients.Wait()
			})
		})
	}
}

// TestDuplicateJobUnderLatch: a transaction keeps its turn on a hot key even though the name of its job is in use.
func TestDuplicateJobUnderLatch(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		ctx, cl, q := t.Context(), s.Client(), s.Queue("jobs")
		pushNamed(t, q, "job", true)
		txn := concurrency.JobTxn{
			Txn:      client.Txn{If: []client.Compare{client.IfMissing("hot")}, Then: []client.Op{client.OpPut("hot", nil)}},
			ThenJobs: []concurrency.JobOp{q.PushJobOp("job", nil)},
		}
		latch, err := cl.Internal().LatchTxn(ctx, txn.Txn, 0 /* expected */, false /* withCounters */)
		noError(t, err)
		txn.Latch = latch

		rival := c.Connect("rival", client.Config{})
		var waiting sync.WaitGroup
		defer waiting.Wait()
		waiting.Go(func() {
			if _, err := rival.Put(ctx, "hot", nil); err != nil {
				t.Error(err)
			}
		})
		time.Sleep(200 * time.Millisecond)

		if res, err := txn.Commit(ctx, cl); !res.Succeeded || err != nil {
			t.Errorf("got %+v and %v, want a commit before the waiting writer", res, err)
		}
	})
}
