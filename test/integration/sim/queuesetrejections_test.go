package sim

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// These tests check that a queue or a shard that rejects the requests of a worker for a prefix does not stop it.

// withRevocableQueue runs a test with a client "worker" that may consume two queues. revoke ends that for the first.
func withRevocableQueue(t *testing.T, test func(t *testing.T, c *Cluster, admin, worker *client.Client, names []string, revoke func())) {
	t.Helper()
	cfg := Config{Nodes: 1, Shards: 1, SameDate: true, ClusterKeyFile: gatewayClusterKey(t)}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		admin, names := c.EnableAccessControl(t.Context()), tenantNames(2)
		var grants []client.Permission
		for _, name := range names {
			prefix := concurrency.QueuePrefix(name)
			grants = append(grants, client.Permission{Kind: "read", Prefix: prefix}, client.Permission{Kind: "write", Prefix: prefix})
		}
		worker := c.Connect("worker", client.Config{Token: tokenWithGrants(t, admin, "some", grants...)})
		test(t, c, admin, worker, names, func() {
			noError(t, errorOf(admin.Admin().UpdateRole(t.Context(), client.RoleChange{Name: "some", Revoke: grants[:2]})))
		})
	})
}

// TestSlowSetPopOutlastsRevocation: a pop that has to renew its messages omits those of a queue that was revoked since the take.
func TestSlowSetPopOutlastsRevocation(t *testing.T) {
	withRevocableQueue(t, func(t *testing.T, c *Cluster, _, worker *client.Client, names []string, revoke func()) {
		for _, name := range names {
			noError(t, concurrency.NewQueue(worker, name).Push(t.Context(), nil))
		}
		set := concurrency.NewQueueSet(worker, "hooks/", concurrency.Visibility(time.Second))
		source, err := set.Find(t.Context())
		noError(t, err)

		c.Net.Block("n1", "worker")
		var delay sync.WaitGroup
		defer delay.Wait()
		delay.Go(func() {
			defer c.Net.Heal()
			time.Sleep(300 * time.Millisecond)
			revoke()
		})
		messages, err := set.TryPopFrom(timeoutContext(t, time.Minute), source, 10)
		if got := mapItems(messages, func(m concurrency.Message) string { return m.Queue }); !slices.Equal(got, names[1:]) || err != nil {
			t.Errorf("got jobs from %q and %v, want one from %s", got, err, names[1])
		}
	})
}

// TestQueueSetOutlastsDeniedRetry: a worker continues if the response to an ack is lost, and its retry is denied.
func TestQueueSetOutlastsDeniedRetry(t *testing.T) {
	withRevocableQueue(t, func(t *testing.T, c *Cluster, admin, worker *client.Client, names []string, revoke func()) {
		pushEach(t, admin, 1, "1s", names[0])
		jobs := newTenantJobs()
		defer startWorker(t, concurrency.NewQueueSet(worker, "hooks/"), jobs.handle).stop()
		time.Sleep(900 * time.Millisecond)

		c.Net.Block("n1", "worker")
		time.Sleep(300 * time.Millisecond)
		wantQueueDepth(t, concurrency.NewQueue(admin, names[0]), concurrency.Depth{})
		revoke()
		c.Net.ResetConns("n1", "worker")
		c.Net.Heal()

		time.Sleep(5 * time.Second)
		jobs.wantServed(t, admin, time.Second, names[1])
	})
}

// TestQueueSetPassesFullShard: failing jobs on a shard with full disks do not stop the pops from the others.
func TestQueueSetPassesFullShard(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 5, Shards: 5}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		fullShard, victims := shardApartFromFirst(m)
		healthy, full := tenantsOn(m, 1, 1)[0], tenantsOn(m, fullShard, 1)[0]
		for range 6 {
			pushEach(t, cl, 500, "fails", full)
		}
		_, _, err := cl.Admin().SetPolicy(t.Context(), client.PolicyChange{Paused: new(true)}, false /* dryRun */) // or the replicas would move
		noError(t, err)
		for _, victim := range victims {
			c.Disk(victim).SetSpace(10<<20, 10<<30)
		}
		time.Sleep(5 * time.Second)

		jobs := newTenantJobs()
		set := concurrency.NewQueueSet(c.Connect("worker", client.Config{}), "hooks/", concurrency.Backoff(time.Hour, time.Hour))
		w := startWorker(t, set, func(ctx context.Context, m concurrency.Message) error {
			if err := jobs.handle(ctx, m); m.Queue != full {
				return err
			}
			return errors.New(strings.Repeat("reason", 200))
		}, concurrency.Concurrency(200))
		defer w.stop()
		for range 25 {
			jobs.wantServed(t, cl, 4*time.Second, healthy)
			time.Sleep(time.Second)
		}
		if got := len(jobs.of(full)); got == 0 || got >= 3000 {
			t.Errorf("the full shard has started %d of its 3,000 jobs, want it throttled", got)
		}
	})
}
