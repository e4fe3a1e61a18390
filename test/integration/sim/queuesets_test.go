package sim

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/slot"
)

// These tests check "Many queues" in docs/using/workers.md.

// tenantJobs records the jobs that workers have started.
type tenantJobs struct {
	mu      sync.Mutex // guards started
	started map[string][]concurrency.Message
}

func newTenantJobs() *tenantJobs {
	return &tenantJobs{started: make(map[string][]concurrency.Message)}
}

// handle runs for as long as the job's value says, if that is a duration.
func (j *tenantJobs) handle(ctx context.Context, m concurrency.Message) error {
	j.mu.Lock()
	j.started[m.Queue] = append(j.started[m.Queue], m)
	j.mu.Unlock()

	if length, err := time.ParseDuration(string(m.Value)); err == nil {
		sleepFor(ctx, length)
	}
	return ctx.Err()
}

func (j *tenantJobs) of(name string) []concurrency.Message {
	j.mu.Lock()
	defer j.mu.Unlock()
	return slices.Clone(j.started[name])
}

func (j *tenantJobs) queues() []string {
	j.mu.Lock()
	defer j.mu.Unlock()
	return slices.Sorted(maps.Keys(j.started))
}

// wantServed pushes a job to each queue in turn, and requires it to start within a limit.
func (j *tenantJobs) wantServed(t *testing.T, cl *client.Client, limit time.Duration, names ...string) {
	t.Helper()
	for _, name := range names {
		before := len(j.of(name))
		noError(t, concurrency.NewQueue(cl, name).Push(timeoutContext(t, time.Minute), nil))
		for pushed := time.Now(); len(j.of(name)) == before; time.Sleep(5 * time.Millisecond) {
			if time.Since(pushed) > limit {
				t.Fatalf("the job of %s has not started within %v", name, limit)
			}
		}
	}
}

func tenantNames(count int) (names []string) {
	for i := range count {
		names = append(names, fmt.Sprintf("hooks/{t%d}", i))
	}
	return names
}

func shardOfQueue(m *client.Map, name string) uint32 {
	return m.Owners[slot.Of([]byte(concurrency.QueuePrefix(name)))]
}

// tenantsOn returns queues of a shard.
func tenantsOn(m *client.Map, shard uint32, count int) []string {
	return slices.DeleteFunc(tenantNames(100*count), func(name string) bool { return shardOfQueue(m, name) != shard })[:count]
}

// pushEach pushes count jobs to each queue.
func pushEach(t *testing.T, cl *client.Client, count int, value string, names ...string) {
	t.Helper()
	_, err := cl.Transact(t.Context(), func(tx *client.Tx) (err error) {
		for _, name := range names {
			q := concurrency.NewQueue(cl, name)
			for range count {
				err = errors.Join(err, q.PushTx(tx, []byte(value)))
			}
		}
		return err
	})
	noError(t, err)
}

// TestQueueSetFindsItsQueues: a worker gets the jobs of the queues under its prefix, whether they are older or newer, and of no other.
func TestQueueSetFindsItsQueues(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 3}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		others, want := []string{"hooks", "hooks2/{a}", "{a}/hooks/"}, append(tenantNames(5), "hooks/untagged")
		pushEach(t, cl, 1, "", slices.Concat(others, want)...)
		jobs := newTenantJobs()
		w := startWorker(t, concurrency.NewQueueSet(cl, "hooks/"), jobs.handle)
		time.Sleep(time.Second)

		newer := []string{"hooks/newer", "hooks/{newer}/mail"}
		jobs.wantServed(t, cl, 50*time.Millisecond, newer...)
		w.stopWithoutErrors()
		if got, want := jobs.queues(), slices.Sorted(slices.Values(slices.Concat(want, newer))); !slices.Equal(got, want) {
			t.Errorf("got jobs from %q, want %q", got, want)
		}
		if left, _, err := concurrency.Queues(t.Context(), cl, 100); len(left) != len(others) || err != nil {
			t.Errorf("got the remaining queues %q (%v), want %q", left, err, others)
		}
	})
}

// TestQueueSetBesideFlood: across zones, a flood delays no other queue by more than a few requests, on its own shard or on another.
func TestQueueSetBesideFlood(t *testing.T) {
	cfg := Config{Nodes: 3, Shards: 4, Latency: 2 * time.Millisecond, SyncDelay: 2 * time.Millisecond}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		const flood = "hooks/{flood}"
		pushEach(t, cl, 3000, "50ms", flood)
		jobs := newTenantJobs()
		for i := range 2 {
			set := concurrency.NewQueueSet(c.Connect(fmt.Sprint("worker", i), client.Config{}), "hooks/")
			defer startWorker(t, set, jobs.handle, concurrency.Concurrency(20)).stopWithoutErrors()
		}
		time.Sleep(500 * time.Millisecond)

		jobs.wantServed(t, cl, 150*time.Millisecond, tenantNames(20)...)
		if got := len(jobs.of(flood)); got < 500 || got == 3000 {
			t.Errorf("the flood has started %d of its 3,000 jobs, want it in full swing", got)
		}
	})
}

// TestQueueSetBatches: one command takes from many queues, and one settles them, also if their jobs are named, fail, or were delayed.
func TestQueueSetBatches(t *testing.T) {
	const tenants, handlers = 400, 50
	withSettledCluster(t, Config{Nodes: 1, Shards: 2, SyncDelay: 10 * time.Millisecond}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		var producers sync.WaitGroup
		perShard := make(map[uint32]int)
		for _, name := range tenantNames(2 * tenants) {
			// Each shard gets half of the jobs, so that none ends with a partial batch.
			if shard := shardOfQueue(m, name); perShard[shard] < tenants/2 {
				perShard[shard]++
				producers.Go(func() { pushNamed(t, concurrency.NewQueue(cl, name), "job", true) })
			}
		}
		producers.Wait()
		commands := func() float64 {
			return c.Metric("n1", "kvd_fsm_commands_total", "1") + c.Metric("n1", "kvd_fsm_commands_total", "2")
		}

		before := commands()
		set := concurrency.NewQueueSet(cl, "hooks/", concurrency.Backoff(5*time.Second, 5*time.Second))
		w := startWorker(t, set, func(_ context.Context, m concurrency.Message) error {
			if m.Attempts == 1 || m.Name != "job" || m.Reason != m.Queue {
				return errors.New(m.Queue)
			}
			return nil
		}, concurrency.Concurrency(handlers))
		time.Sleep(time.Second)
		// Depending on scheduling, about one run in eight has one more command.
		if got, limit := commands()-before, 4.0*tenants/handlers+1; got > limit {
			t.Errorf("got %v commands for %d jobs, want at most %v", got, tenants, limit)
		}

		time.Sleep(5 * time.Second)
		if errs := w.stop(); len(errs) != tenants {
			t.Errorf("got %d errors, want one for each of the %d jobs", len(errs), tenants)
		}
		wantNoQueueKeys(t, cl)
	})
}

// TestQueueSetKeepsFeatures: priorities, next jobs, pauses, an ack in a transaction and dead letters work for each queue of a set.
func TestQueueSetKeepsFeatures(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 2, SameDate: true}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		ctx := t.Context()
		ranked, paused, named := concurrency.NewQueue(cl, "hooks/{ranked}"), concurrency.NewQueue(cl, "hooks/{paused}"), concurrency.NewQueue(cl, "hooks/named")
		noError(t, ranked.Pause(ctx)) // until only one handler is free, because two would start in any order
		for priority := range 3 {
			noError(t, ranked.PushWith(ctx, fmt.Append(nil, "p", priority), concurrency.Priority(priority)))
		}
		noError(t, paused.Pause(ctx))
		noError(t, paused.Push(ctx, nil))
		noError(t, errorOf(named.PutJob(ctx, "page", []byte("10s"))))

		jobs, letters := newTenantJobs(), newTenantJobs()
		defer startWorker(t, concurrency.NewQueueSet(cl, "hooks/", concurrency.DeadLetters()), letters.handle).stopWithoutErrors()
		w := startWorker(t, concurrency.NewQueueSet(cl, "hooks/"), func(ctx context.Context, m concurrency.Message) error {
			if err := jobs.handle(ctx, m); string(m.Value) == "last" || err != nil {
				return concurrency.GiveUp(errors.New("gone"))
			}
			return errorOf(cl.Transact(ctx, func(tx *client.Tx) error {
				return errors.Join(tx.Put("done/"+m.Queue, m.Value), concurrency.NewQueue(cl, m.Queue).AckTx(tx, m.ID))
			}))
		}, concurrency.Concurrency(2))
		defer w.stop()
		time.Sleep(time.Second)
		noError(t, errorOf(named.PutJob(ctx, "page", []byte("last"))))
		noError(t, ranked.Resume(ctx))

		time.Sleep(5 * time.Second)
		wantValues := func(jobs *tenantJobs, name, want string) {
			t.Helper()
			var got []string
			for _, m := range jobs.of(name) {
				got = append(got, strings.TrimSpace(fmt.Sprint(string(m.Value), " ", m.Name, " ", m.Reason)))
			}
			if strings.Join(got, ",") != want {
				t.Errorf("%s: got the jobs %q, want %s", name, got, want)
			}
		}
		wantValues(jobs, ranked.Name(), "p2,p1,p0")
		wantValues(jobs, named.Name(), "10s page")
		wantQueueDepth(t, paused, concurrency.Depth{Waiting: 1, Paused: true})

		noError(t, paused.Resume(ctx))
		time.Sleep(5 * time.Second)
		wantValues(jobs, named.Name(), "10s page,last page")
		wantValues(letters, "{hooks/named}/.dead", "last page gone")
		wantNoQueueKeys(t, cl)
	})
}

// TestQueueSetIsolatesSuspect: a job that may have crashed a worker runs alone, and soon, while other queues and shards have a backlog.
func TestQueueSetIsolatesSuspect(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 2}, func(t *testing.T, _ *Cluster, cl *client.Client, m *client.Map) {
		names := slices.Concat(tenantsOn(m, 1, 8), tenantsOn(m, 2, 8))
		pushEach(t, cl, 1, "job", names[0])
		popFirstAttempt(t, concurrency.NewQueue(cl, names[0], concurrency.Visibility(2*time.Second)))
		pushEach(t, cl, 40, "", names[1:]...)

		var mu sync.Mutex // guards running and suspects
		running, suspects := make(map[string]bool), 0
		set := concurrency.NewQueueSet(cl, "hooks/", concurrency.MaxAttempts(2))
		w := startWorker(t, set, func(_ context.Context, m concurrency.Message) error {
			mu.Lock()
			running[m.ID] = m.Alone
			if m.Alone {
				suspects++
			}
			if len(running) > 1 && slices.Contains(slices.Collect(maps.Values(running)), true) {
				t.Errorf("a suspect runs next to %d other jobs", len(running)-1)
			}
			mu.Unlock()

			time.Sleep(time.Duration(100+m.ID[1]) * time.Millisecond)
			mu.Lock()
			defer mu.Unlock()
			delete(running, m.ID)
			return nil
		}, concurrency.Concurrency(4))
		time.Sleep(5 * time.Second)
		w.stopWithoutErrors()
		if suspects != 1 {
			t.Errorf("the suspect has run %d times, want once", suspects)
		}
	})
}

// TestQueueSetPermissions: a worker gets only the queues that its user may consume, follows changes of that, and learns no other name.
func TestQueueSetPermissions(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 2, ClusterKeyFile: gatewayClusterKey(t)}, func(t *testing.T, c *Cluster, _ *client.Client, m *client.Map) {
		ctx, admin := t.Context(), c.EnableAccessControl(t.Context())
		readWrite := func(prefix string) []client.Permission {
			return []client.Permission{{Kind: "read", Prefix: prefix}, {Kind: "write", Prefix: prefix}}
		}
		connect := func(name string, grants ...client.Permission) *client.Client {
			return c.Connect(name, client.Config{Token: tokenWithGrants(t, admin, name, grants...)})
		}
		names := tenantsOn(m, 1, 4)
		own, revoked, granted, secret := names[0], names[1], names[2], names[3]
		pushEach(t, admin, 1, "", granted, secret)

		// The user may write the secret queue, but not read it.
		grants := slices.Concat(readWrite(concurrency.QueuePrefix(own)), readWrite(concurrency.QueuePrefix(revoked)), readWrite(concurrency.QueuePrefix(secret))[1:])
		set, jobs := concurrency.NewQueueSet(connect("some", grants...), "hooks/", concurrency.Visibility(3*time.Second)), newTenantJobs()
		if source, err := set.Find(ctx); !errors.Is(err, concurrency.ErrQueueEmpty) {
			t.Errorf("got the source %d and %v for the jobs of others, want ErrQueueEmpty", source, err)
		}
		w := startWorker(t, set, jobs.handle, concurrency.Concurrency(5))
		pushEach(t, admin, 1, "10s", own, revoked, secret)
		time.Sleep(time.Second)

		change := client.RoleChange{Name: "some", Grant: readWrite(concurrency.QueuePrefix(granted)), Revoke: readWrite(concurrency.QueuePrefix(revoked))}
		noError(t, errorOf(admin.Admin().UpdateRole(ctx, change)))
		time.Sleep(15 * time.Second)
		wantQueueDepth(t, concurrency.NewQueue(admin, own), concurrency.Depth{})
		errs := w.stop()
		if len(errs) != 1 || !errors.Is(errs[0], client.ErrDenied) {
			t.Errorf("got the errors %v, want one denial for the revoked job", errs)
		}
		if got := jobs.queues(); len(got) != 3 || slices.Contains(got, secret) || len(jobs.of(own)) != 1 {
			t.Errorf("got jobs from %q, want one each from %q", got, names[:3])
		}

		// The permission for one queue opens no prefix. The advice for that error does.
		err := concurrency.NewQueueSet(connect("none", readWrite("queue/{t}/")...), "{t}/").Work(ctx, jobs.handle)
		if !errors.Is(err, client.ErrDenied) || !strings.Contains(err.Error(), "read,write 'queue/{t}'") {
			t.Errorf("got %v, want a denial with advice", err)
		}
		err = concurrency.NewQueueSet(connect("other", readWrite("queue/other/")...), "hooks/").Work(ctx, jobs.handle)
		for _, want := range []string{"read,write queue/hooks/", "read,write 'queue/{hooks/'"} {
			if !errors.Is(err, client.ErrDenied) || !strings.Contains(err.Error(), want) {
				t.Errorf("got %v, want a denial with the advice %s", err, want)
			}
		}
		defer startWorker(t, concurrency.NewQueueSet(connect("tag", readWrite("queue/{t}")...), "{t}/"), jobs.handle).stopWithoutErrors()
		all := concurrency.NewQueueSet(connect("all", readWrite("queue/hooks/")...), "hooks/")
		defer startWorker(t, all, jobs.handle, concurrency.Concurrency(5)).stopWithoutErrors()
		jobs.wantServed(t, admin, time.Second, append(tenantNames(5), "{t}/mail")...)
		time.Sleep(time.Minute)
		wantNoQueueKeys(t, admin)
	})
}

// TestQueueSetWithTag: a worker whose prefix contains a tag waits at one shard. Any other waits once at each, however many queues it has.
func TestQueueSetWithTag(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 4}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		for _, name := range append(tenantNames(50), "{t}/mail") {
			noError(t, concurrency.NewQueue(cl, name).PushWith(t.Context(), nil, concurrency.PushDelay(time.Hour)))
		}
		for prefix, want := range map[string]float64{"{t}/": 1, "hooks/": 4} {
			w := startWorker(t, concurrency.NewQueueSet(cl, prefix), newTenantJobs().handle, concurrency.Concurrency(50))
			time.Sleep(time.Minute)
			if waits, takes := c.Metric("n1", "kvd_requests_in_flight", ""), requestCount(c, "Queue.Take"); waits != want || takes > 0 {
				t.Errorf("%s: an idle worker has %v waits and has sent %d takes, want %v and none", prefix, waits, takes, want)
			}
			w.stopWithoutErrors()
		}
	})
}

// TestQueueSetStatus: a queue whose worker is busy with other queues is behind, even if those are on another shard. Without the worker, or
// outside of its prefix, it has no worker.
func TestQueueSetStatus(t *testing.T) {
	withQueueConfig(t, Config{Nodes: 1, Shards: 2, SameDate: true}, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		cl := s.Client()
		m, err := cl.Admin().ClusterMap(t.Context())
		noError(t, err)
		near, far := tenantsOn(m, 1, 2), tenantsOn(m, 2, 1)[0]
		pushEach(t, cl, 1, "1h", near[0])
		w := startWorker(t, concurrency.NewQueueSet(cl, "hooks/"), newTenantJobs().handle, concurrency.Grace(0))
		time.Sleep(time.Second)
		pushEach(t, cl, 1, "", near[1], far, "other")

		time.Sleep(3 * time.Minute)
		want := statusByQueue{near[0]: concurrency.QueueOK, near[1]: concurrency.QueueBehind, far: concurrency.QueueBehind, "other": concurrency.QueueNoWorker}
		wantStatusEverywhere(t, c, s, want)

		w.stopWithoutErrors()
		time.Sleep(70 * time.Second)
		for name := range want {
			want[name] = concurrency.QueueNoWorker
		}
		wantStatusEverywhere(t, c, s, want)
	})
}

// TestQueueSetRejections: bad options, and a cluster that has not finished its upgrade, end a worker with an error that says why.
func TestQueueSetRejections(t *testing.T) {
	cfg := Config{Nodes: 1, Shards: 1, BootstrapLevel: new(uint32(level.QueueSets - 1))}
	withSettledCluster(t, cfg, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		for _, test := range []struct {
			source workSource
			want   error
			text   string
		}{
			{concurrency.NewQueueSet(cl, ""), client.ErrInvalid, "empty"},
			{concurrency.NewQueueSet(cl, "hooks/", concurrency.MaxInFlight(-1)), client.ErrInvalid, "MaxInFlight"},
			{concurrency.NewQueue(cl, "jobs", concurrency.MaxInFlight(concurrency.MaxInFlightLimit+1)), client.ErrInvalid, "MaxInFlight"},
			{concurrency.NewQueueSet(cl, "hooks/"), client.ErrRefused, "upgrade finish"},
			{concurrency.NewQueue(cl, "jobs", concurrency.MaxInFlight(1)), client.ErrRefused, "upgrade finish"},
		} {
			err := test.source.Work(timeoutContext(t, time.Minute), newTenantJobs().handle)
			if !errors.Is(err, test.want) || !strings.Contains(err.Error(), test.text) {
				t.Errorf("got %v, want %v and %q", err, test.want, test.text)
			}
		}
	})
}
