package sim

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/mirror"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/twophase"
)

// TestQueueSetOutlastsChanges: no job is left waiting or loses an attempt through a failover, a new shard and a removed one.
func TestQueueSetOutlastsChanges(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 3, Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		ctx, names, jobs := t.Context(), tenantNames(12), newTenantJobs()
		worker := c.Connect("worker", client.Config{})
		defer startWorker(t, concurrency.NewQueueSet(worker, "hooks/"), jobs.handle, concurrency.Concurrency(5)).stop()
		tagged := []string{"{a}/mail", "{b}/mail", "{c}/mail"}
		for _, name := range tagged {
			defer startWorker(t, concurrency.NewQueueSet(worker, name[:4]), jobs.handle).stop()
		}
		names = append(names, tagged...)
		jobs.wantServed(t, cl, time.Second, names...)

		// The delayed jobs are written before each change, and need no later write to be found.
		for _, change := range []func(){
			func() {
				leader := m.Shards[slices.IndexFunc(m.Shards, func(s client.MapShard) bool { return s.ID == 1 })].Replicas[0]
				c.Crash(leader)
				c.StartNode(leader)
			},
			func() { reshard(t, cl, client.ShardChange{Add: 2}) },
			func() { reshard(t, cl, client.ShardChange{Remove: []uint32{1}}) },
		} {
			for _, name := range names {
				noError(t, concurrency.NewQueue(cl, name).PushWith(ctx, nil, concurrency.PushDelay(20*time.Second)))
			}
			change()
			for range 6 {
				jobs.wantServed(t, cl, 3*time.Second, names...)
			}
			time.Sleep(30 * time.Second)
			wantNoQueueKeys(t, cl)
		}
		for _, name := range names {
			if i := slices.IndexFunc(jobs.of(name), func(m concurrency.Message) bool { return m.Attempts > 1 }); i >= 0 {
				t.Errorf("got %+v, want only first attempts", jobs.of(name)[i])
			}
		}
	})
}

func reshard(t *testing.T, cl *client.Client, change client.ShardChange) {
	t.Helper()
	_, _, err := cl.Admin().Reshard(timeoutContext(t, time.Minute), change, false /* dryRun */)
	noError(t, err)
}

// TestQueueSetFindsArrivedBacklog: a shard at which a worker already waits wakes it for the jobs in the slots that it receives.
func TestQueueSetFindsArrivedBacklog(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 2}, func(t *testing.T, _ *Cluster, cl *client.Client, m *client.Map) {
		names, jobs := tenantsOn(m, 1, 8), newTenantJobs()
		pushEach(t, cl, 10, "1s", names...)
		w := startWorker(t, concurrency.NewQueueSet(cl, "hooks/"), jobs.handle)
		time.Sleep(1500 * time.Millisecond)
		reshard(t, cl, client.ShardChange{Remove: []uint32{1}})
		time.Sleep(90 * time.Second)
		w.stopWithoutErrors()
		wantNoQueueKeys(t, cl)
	})
}

// TestQueueSetAfterRecovery: a worker that is already waiting gets the jobs of a restore, and those of its standby after the promotion.
func TestQueueSetAfterRecovery(t *testing.T) {
	for _, how := range []string{"restore", "promotion"} {
		store := archive.New(archive.FolderStore(t.TempDir()))
		t.Run(how, func(t *testing.T) {
			withSettledCluster(t, Config{Nodes: 1, Shards: 2}, func(t *testing.T, c *Cluster, from *client.Client, _ *client.Map) {
				ctx, names, jobs := t.Context(), tenantNames(6), newTenantJobs()
				for _, name := range names {
					noError(t, concurrency.NewQueue(from, name).PushWith(ctx, nil, concurrency.PushDelay(time.Minute)))
				}
				_, to := startAtLevel(t, level.Newest)
				defer startWorker(t, concurrency.NewQueueSet(to, "hooks/"), jobs.handle).stop()
				time.Sleep(time.Second)

				if how == "restore" {
					pushEach(t, from, 1, "", "hooks/{waiting}")
					noError(t, errorOf(store.Restore(ctx, to, backUp(t, from, store), archive.RestoreOptions{})))
					time.Sleep(5 * time.Second)
					if got := len(jobs.of("hooks/{waiting}")); got != 1 {
						t.Errorf("%d waiting jobs have started after the restore, want 1", got)
					}
				} else {
					m := startMirror(t, from, to, mirror.Options{})
					m.awaitCopied(put(t, from, "mark", "1"))
					m.stop()
					c.StopNode("n1")
					noError(t, errorOf(mirror.Promote(ctx, to, mirror.PromoteOptions{})))
				}
				time.Sleep(2 * time.Minute)
				wantNoQueueKeys(t, to)
				jobs.wantServed(t, to, time.Second, names...)
			})
		})
	}
}

// TestQueueSetPassesStuckQueues: queues that are full, or have a push or a cancel in doubt, hold up no other queue of their shard.
func TestQueueSetPassesStuckQueues(t *testing.T) {
	var stalls atomic.Bool
	cfg := Config{Nodes: 1, Shards: 2, OnTxnStep: func(_ string, step shard.TxnStep) {
		if string(step) == twophase.StepPrepared && stalls.Load() {
			time.Sleep(20 * time.Second)
		}
	}}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		ctx, names, anchor := t.Context(), tenantsOn(m, 1, 5), tenantsOn(m, 2, 1)[0]
		full, pushed, canceled := concurrency.NewQueue(cl, names[0]), concurrency.NewQueue(cl, names[1]), concurrency.NewQueue(cl, names[2])
		pushEach(t, cl, 100, "fails", full.Name())
		noError(t, errorOf(cl.Admin().SetQuota(ctx, client.QuotaChange{Prefix: concurrency.QueuePrefix(full.Name()), Bytes: new(uint64(10))})))
		pushNamed(t, canceled, "due", true, concurrency.PushDelay(8*time.Second))
		time.Sleep(5 * time.Second)

		stalls.Store(true)
		var inDoubt sync.WaitGroup
		defer inDoubt.Wait()
		inDoubt.Go(func() {
			_, _ = c.Connect("other", client.Config{}).Transact(timeoutContext(t, time.Minute), func(tx *client.Tx) error {
				return errors.Join(tx.Increment(anchor, 1), pushed.PushTx(tx, []byte("first")), errorOf(canceled.CancelJobTx(tx, "due")))
			})
		})
		time.Sleep(time.Second)
		stalls.Store(false)
		noError(t, pushed.Push(ctx, []byte("second")))

		jobs := newTenantJobs()
		w := startWorker(t, concurrency.NewQueueSet(cl, "hooks/"), func(ctx context.Context, m concurrency.Message) error {
			if err := jobs.handle(ctx, m); string(m.Value) == "fails" || err != nil {
				return errors.New(strings.Repeat("reason", 100))
			}
			return nil
		}, concurrency.Concurrency(10))
		defer w.stop()
		for range 10 {
			jobs.wantServed(t, cl, 100*time.Millisecond, names[3:]...)
			time.Sleep(time.Second)
		}
		if got := len(jobs.of(pushed.Name())) + len(jobs.of(canceled.Name())); got > 0 {
			t.Errorf("%d jobs have overtaken the transaction in doubt", got)
		}
		if depth, err := full.Depth(ctx); depth.Waiting+depth.Delayed < 90 || len(jobs.of(full.Name())) < 200 {
			t.Errorf("the full queue has %+v (%v) after %d attempts, want its jobs to back off", depth, err, len(jobs.of(full.Name())))
		}

		time.Sleep(30 * time.Second)
		if got := jobs.of(pushed.Name()); len(got) != 2 {
			t.Errorf("got the jobs %+v after the transaction, want both", got)
		}
	})
}

// TestQueueSetOutlastsRevocation: a worker continues if it loses the permission for a queue from which a take has just reserved a job.
func TestQueueSetOutlastsRevocation(t *testing.T) {
	var stalls atomic.Bool
	cfg := Config{Nodes: 1, Shards: 2, SameDate: true, ClusterKeyFile: gatewayClusterKey(t), OnTxnStep: func(_ string, step shard.TxnStep) {
		if string(step) == twophase.StepPrepared && stalls.Load() {
			time.Sleep(20 * time.Second)
		}
	}}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, m *client.Map) {
		ctx, admin := t.Context(), c.EnableAccessControl(t.Context())
		names, anchor := tenantsOn(m, 1, 3), tenantsOn(m, 2, 1)[0]
		var grants []client.Permission
		for _, name := range names {
			prefix := concurrency.QueuePrefix(name)
			grants = append(grants, client.Permission{Kind: "read", Prefix: prefix}, client.Permission{Kind: "write", Prefix: prefix})
		}
		worker := c.Connect("worker", client.Config{Token: tokenWithGrants(t, admin, "some", grants...)})
		revoked, busy, kept := names[0], concurrency.NewQueue(admin, names[1]), names[2]
		pushEach(t, admin, 200, "", revoked)

		// Each take from the set waits briefly for a pop, which waits for a due job whose cancel is in doubt.
		var blocked sync.WaitGroup
		defer blocked.Wait()
		pushNamed(t, busy, "due", true, concurrency.PushDelay(2*time.Second))
		stalls.Store(true)
		blocked.Go(func() {
			_, _ = admin.Transact(timeoutContext(t, time.Minute), func(tx *client.Tx) error {
				return errors.Join(tx.Increment(anchor, 1), errorOf(busy.CancelJobTx(tx, "due")))
			})
		})
		time.Sleep(6 * time.Second)
		stalls.Store(false)
		blocked.Go(func() { _, _ = busy.TryPop(timeoutContext(t, time.Minute)) })
		time.Sleep(100 * time.Millisecond)

		jobs := newTenantJobs()
		w := startWorker(t, concurrency.NewQueueSet(worker, "hooks/"), jobs.handle)
		defer w.stop()
		for range 5 {
			time.Sleep(55 * time.Millisecond)
			noError(t, errorOf(admin.Admin().UpdateRole(ctx, client.RoleChange{Name: "some", Revoke: grants[:2]})))
			jobs.wantServed(t, admin, time.Second, kept)
			noError(t, errorOf(admin.Admin().UpdateRole(ctx, client.RoleChange{Name: "some", Grant: grants[:2]})))
		}
	})
}

// shardApartFromFirst returns a shard, and a majority of its nodes that have no replica of shard 1.
func shardApartFromFirst(m *client.Map) (id uint32, nodes []string) {
	replicasOf := func(id uint32) []string {
		return slices.Clone(m.Shards[slices.IndexFunc(m.Shards, func(s client.MapShard) bool { return s.ID == id })].Replicas)
	}
	for id = 1; len(nodes) < 2; {
		id++
		nodes = slices.DeleteFunc(replicasOf(id), func(node string) bool { return slices.Contains(replicasOf(1), node) })
	}
	return id, nodes
}

// TestQueueSetPassesLostShard: a shard without a quorum holds up neither the pops nor the acks of the others.
func TestQueueSetPassesLostShard(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 5, Shards: 5}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		lostShard, victims := shardApartFromFirst(m)
		healthy, lost := tenantsOn(m, 1, 2), tenantsOn(m, lostShard, 1)[0]
		pushEach(t, cl, 1, "1m", healthy[0])
		pushEach(t, cl, 200, "200ms", lost)

		jobs := newTenantJobs()
		w := startWorker(t, concurrency.NewQueueSet(c.Connect("worker", client.Config{}), "hooks/"), jobs.handle, concurrency.Concurrency(5))
		defer w.stop()
		time.Sleep(time.Second)
		for _, victim := range victims {
			c.Net.Partition([]string{victim}, slices.Concat(c.Names(), c.ClientHosts()))
		}

		jobs.wantServed(t, cl, 4*time.Second, healthy[1], healthy[1], healthy[1])
		for range 70 {
			time.Sleep(time.Second)
			jobs.wantServed(t, cl, 100*time.Millisecond, healthy[1])
		}
		wantQueueDepth(t, concurrency.NewQueue(cl, healthy[0]), concurrency.Depth{})
		if got := len(jobs.of(healthy[0])); got != 1 {
			t.Errorf("the long job has run %d times, want once", got)
		}

		c.Net.Heal()
		time.Sleep(time.Minute)
		wantNoQueueKeys(t, cl)
	})
}

// TestQueueSetAfterLostResponse: a worker whose response is lost gets the jobs that it has taken.
func TestQueueSetAfterLostResponse(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1, Latency: 5 * time.Millisecond}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		pushEach(t, cl, 2, "", tenantNames(3)...)
		set := concurrency.NewQueueSet(c.Connect("worker", client.Config{}), "hooks/", concurrency.Visibility(time.Hour))
		source, err := set.Find(t.Context())
		noError(t, err)

		var restart sync.WaitGroup
		defer restart.Wait()
		restart.Go(func() {
			time.Sleep(7 * time.Millisecond)
			c.Net.Block("n1", "worker")
			c.Crash("n1")
			c.Net.Heal()
			c.StartNode("n1")
		})
		if messages, err := set.TryPopFrom(timeoutContext(t, time.Minute), source, 10); len(messages) != 6 || err != nil {
			t.Errorf("got %d messages and %v, want all 6", len(messages), err)
		}
	})
}
