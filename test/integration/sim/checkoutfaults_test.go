package sim

import (
	"errors"
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/mirror"
	"github.com/kvd-io/kvd/proto/level"
)

// TestJobTxnRetryOutOfTime: a retry that runs out of time among the rejections of an earlier run does not deny that run's commit.
func TestJobTxnRetryOutOfTime(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		cl := s.Client()
		txn := concurrency.JobTxn{
			Txn:      client.Txn{If: []client.Compare{client.Guard(client.IfMissing("busy"))}, Then: []client.Op{client.OpIncrement("sold", 1)}},
			ThenJobs: []concurrency.JobOp{s.Queue("jobs").PushJobOp("job", nil)},
		}
		run := func(timeout time.Duration) error {
			request, err := cl.Internal().ClaimIdempotencyKey(t.Context(), "key", 1 /* fingerprint */)
			noError(t, err)
			return errorOf(txn.Commit(request.Bind(timeoutContext(t, timeout)), cl))
		}

		noError(t, errorOf(cl.Put(t.Context(), "busy", nil, client.WithTTL(3*time.Second))))
		noError(t, run(time.Minute))
		for i := range 5 {
			if err := run(time.Duration(i+5) * 100 * time.Millisecond); !errors.Is(err, client.ErrOutcomeUnknown) {
				t.Errorf("got %v, want an unknown outcome", err)
			}
		}
		noError(t, run(time.Minute))
		wantNumberAt(t, cl, "sold", 1)
	})
}

// TestRejectedOrderWithoutPermission: the retry of an order that was sold out does not report it as executed.
func TestRejectedOrderWithoutPermission(t *testing.T) {
	withEachKindOfKey(t, func(t *testing.T, useKeys func(*Cluster)) {
		cfg := Config{Nodes: 1, Shards: 1, ClusterKeyFile: gatewayClusterKey(t)}
		withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
			useKeys(c)
			admin := c.EnableAccessControl(t.Context())
			read, write := client.Permission{Kind: "read"}, client.Permission{Kind: "write"}
			token := tokenWithGrants(t, admin, "shop", read, write)
			const line = `POST txn {"then":[{"increment":{"key":"stock","add":-1,"min":0}},{"push":{"queue":"jobs","name":"job","text":"","delay":"1m"}}]}`
			order := func(key string) keyedRequest { return keyedRequest{key: key, token: token, line: line} }

			// From the second order on, the name is in use, so a failed guard precedes the outcome.
			put(t, admin, "stock", "2")
			order("first").want(t, c, "n1", http.StatusOK)
			order("second").want(t, c, "n1", http.StatusOK)
			order("third").wantReason(t, c, http.StatusConflict, "out_of_bounds")

			noError(t, errorOf(admin.Admin().UpdateRole(t.Context(), client.RoleChange{Name: "shop", Revoke: []client.Permission{write}})))
			time.Sleep(5 * time.Second)
			order("third").wantReason(t, c, http.StatusConflict, "out_of_bounds")
			order("second").wantReason(t, c, http.StatusGatewayTimeout, "answer_lost")

			// Without the permission to read the name, a retry still finds the outcome after the failed guard.
			noError(t, errorOf(admin.Admin().UpdateRole(t.Context(), client.RoleChange{Name: "shop", Revoke: []client.Permission{read}})))
			time.Sleep(5 * time.Second)
			order("second").wantReason(t, c, http.StatusGatewayTimeout, "answer_lost")
		})
	})
}

// TestCheckoutIsCopied: a restore and a standby have the sums of all shards, and the time in a backup counts toward a delay.
func TestCheckoutIsCopied(t *testing.T) {
	for how, margin := range map[string]time.Duration{"restore": delayMargin, "mirror": time.Minute} {
		store := archive.New(archive.FolderStore(t.TempDir()))
		t.Run(how, func(t *testing.T) {
			withSettledCluster(t, Config{Nodes: 1, Shards: 2}, func(t *testing.T, c *Cluster, from *client.Client, m *client.Map) {
				ctx, s := t.Context(), openSession(t, from)
				defer s.Close(ctx)
				sold, stock := tagOnShard(m, 1), tagOnShard(m, 2)
				sell := txnOf(client.OpIncrement(sold, 1), client.OpIncrement(stock, -1, client.Min(0)))
				put(t, from, stock, "2")
				due := time.Now().Add(2 * time.Minute)
				keyedRequest{line: "POST queues/jobs?name=job&delay=2m"}.want(t, c, "n1", http.StatusOK)
				time.Sleep(30 * time.Second)

				_, to := startAtLevel(t, level.Newest)
				if how == "restore" {
					noError(t, errorOf(from.Txn(ctx, sell)))
					backup := backUp(t, from, store)
					time.Sleep(time.Minute)
					noError(t, errorOf(store.Restore(ctx, to, backup, archive.RestoreOptions{})))
				} else {
					standby := startMirror(t, from, to, mirror.Options{})
					standby.awaitCopied(put(t, from, "mark", "1"))
					noError(t, errorOf(from.Txn(ctx, sell)))
					standby.awaitCopied(put(t, from, "mark", "2"))
					standby.stop()
					c.StopNode("n1")
					time.Sleep(time.Minute)
					noError(t, errorOf(mirror.Promote(ctx, to, mirror.PromoteOptions{})))
				}

				noError(t, errorOf(to.Txn(ctx, sell)))
				wantOutOfBounds(t, errorOf(to.Txn(ctx, sell)), stock)
				wantNumberAt(t, to, sold, 2)
				copied := openSession(t, to)
				defer copied.Close(ctx)
				popOnTime(t, copied.Queue("jobs"), due, margin)
			})
		})
	}
}

// TestAgeOfOverdueJob: without a consumer, a job that has become due during an outage has an age, although its timer still runs.
func TestAgeOfOverdueJob(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		q, due := s.Queue("jobs"), time.Now().Add(time.Minute)
		pushNamed(t, q, "job", true, concurrency.PushAt(due))
		if stats, err := q.Stats(t.Context()); !stats.WaitingSince.IsZero() || err != nil {
			t.Errorf("got %+v and %v, want no age before the due time", stats, err)
		}

		c.Crash("n1")
		time.Sleep(2 * time.Minute)
		c.StartNode("n1")
		c.WaitReady(time.Minute, "n1")
		if stats, err := q.Stats(t.Context()); !stats.WaitingSince.Equal(due) || err != nil {
			t.Errorf("got %+v and %v, want a job that waits since %v", stats, err, due)
		}
	})
}

// TestCountersAmongConflicts: a transaction that reads a contended key does not starve because it also has to queue for counters.
func TestCountersAmongConflicts(t *testing.T) {
	cfg := Config{Nodes: 3, Shards: 3, Latency: time.Millisecond, SyncDelay: time.Millisecond}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		invoice, book, pen := tagOnShard(m, 3), tagOnShard(m, 1), tagOnShard(m, 2)
		put(t, cl, invoice, "")
		bill := func(tx *client.Tx) error { return errors.Join(errorOf(tx.Get(invoice)), tx.Put(invoice, nil)) }
		sell := func(tx *client.Tx) error { return errors.Join(tx.Increment(book, -1), tx.Increment(pen, -1)) }

		var rivals sync.WaitGroup
		var done atomic.Bool
		for i, fn := range []func(*client.Tx) error{bill, bill, bill, sell, sell, sell} {
			rival := c.Connect(fmt.Sprint("rival", i), client.Config{})
			rivals.Go(func() {
				for !done.Load() {
					if _, err := rival.Transact(t.Context(), fn); err != nil {
						t.Error(err)
						return
					}
				}
			})
		}
		defer rivals.Wait()
		defer done.Store(true)

		time.Sleep(200 * time.Millisecond)
		for range 5 {
			_, err := cl.Transact(timeoutContext(t, 2*time.Second), func(tx *client.Tx) error { return errors.Join(bill(tx), sell(tx)) })
			noError(t, err)
		}
	})
}
