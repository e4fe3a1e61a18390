package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/queue"
)

// TestMaxInFlightHolds: workers for a queue and for its prefix together run exactly as many of its jobs as the limit allows.
func TestMaxInFlightHolds(t *testing.T) {
	for _, limit := range []int{1, 3} {
		withSettledCluster(t, Config{Nodes: 1, Shards: 2}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
			const jobs = 20
			names := tenantNames(4)
			pushEach(t, cl, jobs, "", names...)

			var mu sync.Mutex // guards running and peak
			running, peak := make(map[string]int), make(map[string]int)
			count := func(name string, delta int) {
				mu.Lock()
				defer mu.Unlock()
				running[name] += delta
				peak[name] = max(peak[name], running[name])
			}
			handle := func(_ context.Context, m concurrency.Message) error {
				count(m.Queue, 1)
				defer count(m.Queue, -1)
				time.Sleep(100 * time.Millisecond)
				return nil
			}

			option := concurrency.MaxInFlight(limit)
			for i := range 2 {
				worker := c.Connect(fmt.Sprint("worker", i), client.Config{})
				for _, source := range []workSource{concurrency.NewQueueSet(worker, "hooks/", option), concurrency.NewQueue(worker, names[0], option)} {
					defer startWorker(t, source, handle, concurrency.Concurrency(10)).stopWithoutErrors()
				}
			}
			time.Sleep(time.Duration(jobs/limit+2) * 120 * time.Millisecond)

			mu.Lock()
			defer mu.Unlock()
			for _, name := range names {
				if peak[name] != limit {
					t.Errorf("%s has run up to %d jobs at a time, want %d", name, peak[name], limit)
				}
			}
			wantNoQueueKeys(t, cl)
		})
	}
}

// TestMaxInFlightAfterLateRenewal: jobs that have timed out do not block their queue, and the late renewal of one that a take has passed
// over does not exceed the limit.
func TestMaxInFlightAfterLateRenewal(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		ctx := t.Context()
		q := concurrency.NewQueue(cl, "jobs", concurrency.MaxInFlight(2), concurrency.MaxAttempts(3), concurrency.Visibility(time.Second))
		pushEach(t, cl, 5, "", q.Name())
		first, err := q.TryPopMany(ctx, 10)
		noError(t, err)
		noError(t, q.Nack(ctx, first[1].ID))
		suspect, err := q.TryPop(ctx) // it will not share its last attempt's take
		noError(t, err)
		time.Sleep(3 * time.Second)

		got, err := q.TryPopMany(ctx, 10)
		noError(t, err)
		noError(t, q.Renew(ctx, suspect.ID))
		if len(got) != 1 || got[0].PushID() != first[0].PushID() {
			t.Errorf("got the jobs %+v next to the renewed one, want only the other that has timed out", got)
		}
		wantQueueDepth(t, q, concurrency.Depth{Waiting: 3, Taken: 2})
	})
}

// TestMaxInFlightWakes: a queue at its limit causes no takes, and wakes a worker however a delivery ends, even if a consumer without a
// limit has that.
func TestMaxInFlightWakes(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 2}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		ctx, name, otherShard := t.Context(), tenantsOn(m, 1, 1)[0], tenantsOn(m, 2, 1)[0]
		q := concurrency.NewQueue(cl, name, concurrency.Visibility(time.Hour))
		endings := map[string]func(id string) error{
			"an ack":    func(id string) error { return q.Ack(ctx, id) },
			"a backoff": func(id string) error { return q.NackAfter(ctx, id, time.Hour) },
			"a cancel":  func(string) error { return errorOf(q.CancelJob(ctx, "running", concurrency.CancelRunning())) },
			"a purge":   func(string) error { return errors.Join(errorOf(q.Purge(ctx)), q.Push(ctx, []byte("1h"))) },
			"a timeout": func(id string) error {
				defer time.Sleep(2 * time.Second)
				return concurrency.NewQueue(cl, name, concurrency.Visibility(time.Second)).Renew(ctx, id)
			},
			"an ack in a transaction of release 1.5, which leaves the timer": func(id string) error {
				defer time.Sleep(2 * time.Second)
				noError(t, concurrency.NewQueue(cl, name, concurrency.Visibility(time.Second)).Renew(ctx, id))
				from, _ := queue.PrefixOf(name).Range(queue.Taken)
				page, err := cl.RangePage(ctx, client.Prefix(from), client.IncludeReserved())
				noError(t, err)
				i := slices.IndexFunc(page.KVs, func(kv client.KeyValue) bool {
					_, state, _ := queue.StateOf(kv.Key)
					return state == queue.StateTaken
				})
				return errorOf(cl.Delete(ctx, page.KVs[i].Key))
			},
			"a cross-shard ack": func(id string) error {
				return errorOf(cl.Transact(ctx, func(tx *client.Tx) error { return errors.Join(tx.Put(otherShard, nil), q.AckTx(tx, id)) }))
			},
			"an ack over HTTP": func(id string) error {
				compares, ops, err := concurrency.AckOps(ctx, cl, []concurrency.JobOp{q.AckJobOp(id)})
				return errors.Join(err, errorOf(cl.Txn(ctx, client.Txn{If: compares, Then: ops})))
			},
		}

		limited := concurrency.NewQueue(cl, name, concurrency.MaxInFlight(1))
		for _, source := range []workSource{limited, concurrency.NewQueueSet(cl, "hooks/", concurrency.MaxInFlight(1))} {
			for ending, end := range endings {
				if ending == "a cancel" {
					noError(t, errorOf(q.PutJob(ctx, "running", []byte("1h"))))
				} else { // the end of a name would wake the worker in another way
					pushEach(t, cl, 1, "1h", name)
				}
				running, err := q.TryPop(ctx)
				noError(t, err)
				pushEach(t, cl, 2, "1h", name)
				if m, err := limited.TryPop(ctx); !errors.Is(err, concurrency.ErrQueueEmpty) {
					t.Fatalf("got %+v and %v at the limit, want ErrQueueEmpty", m, err)
				}

				jobs := newTenantJobs()
				w := startWorker(t, source, jobs.handle, concurrency.Concurrency(5), concurrency.Grace(0))
				time.Sleep(time.Second)
				before := requestCount(c, "Queue.Take")
				pushEach(t, cl, 1, "1h", name)
				time.Sleep(10 * time.Second)
				if got := requestCount(c, "Queue.Take") - before; got > 0 {
					t.Errorf("%T: got %d takes at the limit, want none", source, got)
				}

				noError(t, end(running.ID))
				time.Sleep(200 * time.Millisecond)
				if got := len(jobs.of(name)); got != 1 {
					t.Errorf("%T: %d jobs have started after %s, want 1", source, got, ending)
				}
				w.stopWithoutErrors()
				noError(t, errorOf(q.Purge(ctx)))
			}
		}
	})
}
