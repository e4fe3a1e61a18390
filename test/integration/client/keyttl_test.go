package client_test

import (
	"errors"
	"fmt"
	"net/http"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/test/harness/seeded"
	"github.com/kvd-io/kvd/test/integration/sim"
)

func requireErrorIs(t *testing.T, got, want error) {
	t.Helper()
	if !errors.Is(got, want) {
		t.Fatalf("got error %v, want %v", got, want)
	}
}

// requireKeysAndLeases checks the number of keys and leases in the cluster.
func requireKeysAndLeases(t *testing.T, cl *client.Client, wantKeys uint64, wantLeases int) []client.LeaseInfo {
	t.Helper()
	keys, err := cl.Count(t.Context())
	requireErrorIs(t, err, nil)
	if keys.Count != wantKeys {
		t.Fatalf("got %d keys, want %d", keys.Count, wantKeys)
	}

	leases, err := cl.Leases(t.Context())
	requireErrorIs(t, err, nil)
	if len(leases) != wantLeases {
		t.Fatalf("got %d leases, want %d", len(leases), wantLeases)
	}
	return leases
}

func requireSum(t *testing.T, cl *client.Client, key string, want int64, opts ...client.PutOption) {
	t.Helper()
	sum, err := cl.IncrementWith(t.Context(), key, 1, opts...)
	requireErrorIs(t, err, nil)
	if sum != want {
		t.Fatalf("%s: got %d, want %d", key, sum, want)
	}
}

// TestKeyTTL: each kind of put restarts the TTL, and leaves one lease per key.
func TestKeyTTL(t *testing.T) {
	runInCluster(t, sim.Config{Nodes: 1, Shards: 2}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()
		ctx, ttl := t.Context(), client.WithTTL(5*time.Second)
		first, second := keyOnShard(t, cl, 1), keyOnShard(t, cl, 2)

		for range 3 {
			_, err := cl.Transact(ctx, func(tx *client.Tx) error { return errors.Join(tx.Put(first, nil, ttl), tx.Put(second, nil, ttl)) })
			requireErrorIs(t, err, nil)
			_, err = cl.Put(ctx, first, nil, ttl)
			requireErrorIs(t, err, nil)
			_, err = cl.Put(ctx, first, nil, ttl, client.CreateOnly())
			requireErrorIs(t, err, client.ErrConditionFailed)

			time.Sleep(4900 * time.Millisecond)
			if lease := requireKeysAndLeases(t, cl, 2, 2)[0]; !lease.ForKey {
				t.Errorf("got %+v, want a key lease", lease)
			}
		}

		_, err := cl.Put(ctx, first, nil)
		requireErrorIs(t, err, nil)
		time.Sleep(time.Second)
		requireKeysAndLeases(t, cl, 1, 0)
	})
}

// TestKeyTTLOfCounter: a busy counter expires after the TTL of its first increment, at the current feature level and below.
func TestKeyTTLOfCounter(t *testing.T) {
	for _, featureLevel := range []uint32{level.Increment - 1, level.Increment} {
		seed := seeded.Seed(t)
		t.Run(fmt.Sprint(featureLevel), func(t *testing.T) {
			runInCluster(t, sim.Config{Nodes: 1, Shards: 2}, func(t *testing.T, c *sim.Cluster) {
				direct, closeDirect := connect(t, c, client.Config{})
				defer closeDirect()
				p := startProxies(t, c, seed)
				defer p.close()
				p.featureLevel = &featureLevel
				cl, done := p.connect(t, "app", client.Config{Unary: true})
				defer done()
				key, ttl := keyOnShard(t, direct, 1), client.WithTTL(time.Second)

				for _, want := range []error{nil, client.ErrConditionFailed} {
					_, err := cl.Put(t.Context(), "session", nil, ttl, client.CreateOnly())
					requireErrorIs(t, err, want)
				}
				if lease := requireKeysAndLeases(t, direct, 1, 1)[0]; lease.ForKey != (featureLevel >= level.KeyTTL) {
					t.Errorf("got %+v, want a key lease only from level %d on", lease, level.KeyTTL)
				}

				for i := range int64(9) {
					requireSum(t, cl, key, i%3+1, ttl)
					time.Sleep(450 * time.Millisecond)
				}
				_, err := cl.IncrementWith(t.Context(), key, 1, ttl, client.WithFence("lock", 5))
				requireErrorIs(t, err, client.ErrFenced)
				requireKeysAndLeases(t, direct, 0, 0)

				fence := acquireFence(t, direct, keyOnShard(t, direct, 2))
				requireSum(t, cl, key, 1, ttl, client.WithFence(fence.Lock, fence.Token))
				_, err = cl.Put(t.Context(), "session", nil, ttl, client.WithFence(fence.Lock, fence.Token))
				requireErrorIs(t, err, nil)
				time.Sleep(2 * time.Second)
				requireKeysAndLeases(t, direct, 0, 1)
			})
		})
	}
}

// TestKeyTTLSurvivesMovesAndFailover: counters stay exact, and expire on time, if their slots move and a node crashes.
func TestKeyTTLSurvivesMovesAndFailover(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 1}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()
		const counters = 8
		ttl, began := client.WithTTL(2*time.Minute), time.Now()

		for round := int64(1); round <= 60; round++ {
			for i := range counters {
				requireSum(t, cl, fmt.Sprint("rate/", i), round, ttl)
			}
			switch round {
			case 15:
				_, _, err := cl.Admin().Reshard(t.Context(), client.ShardChange{Add: 1}, false)
				requireErrorIs(t, err, nil)
			case 50:
				m, err := cl.Admin().ClusterMap(t.Context())
				requireErrorIs(t, err, nil)
				c.Crash(m.Leaders[2])
			}
			time.Sleep(time.Second)
		}

		shards := make(map[uint32]bool)
		for i := range counters {
			shards[shardOf(t, cl, fmt.Sprint("rate/", i))] = true
		}
		if !shards[2] {
			t.Fatal("no counter has moved")
		}

		time.Sleep(119*time.Second - time.Since(began))
		requireKeysAndLeases(t, cl, counters, counters)
		time.Sleep(30 * time.Second)
		requireKeysAndLeases(t, cl, 0, 0)
	})
}

// TestKeyTTLOverHTTP: puts and increments with ?ttl= leave one lease per key, and increments honor ?fence=.
func TestKeyTTLOverHTTP(t *testing.T) {
	runWithHTTPAPI(t, seeded.Seed(t), func(t *testing.T, api httpAPI, cl *client.Client) {
		// Let the preferred leader take over first, because a transfer resets short TTLs.
		time.Sleep(10 * time.Second)

		for range 3 {
			for _, request := range []struct {
				method, path string
				want         int
			}{
				{http.MethodPut, "session?ttl=5s", http.StatusOK},
				{http.MethodPost, "rate?add=1&ttl=5s", http.StatusOK},
				{http.MethodPost, "other?add=1&ttl=0s", http.StatusBadRequest},
				{http.MethodPost, "other?add=1&fence=lock=5", http.StatusPreconditionFailed},
			} {
				if w := api.call(t, 0, request.method, "/v1/keys/"+request.path, ""); w.Code != request.want {
					t.Errorf("%s: got %d %s, want %d", request.path, w.Code, w.Body, request.want)
				}
			}
		}

		requireKeysAndLeases(t, cl, 2, 2)
		time.Sleep(6 * time.Second)
		requireKeysAndLeases(t, cl, 0, 0)
	})
}

// TestIncrementsShareEntries: 32 separate clients increment one key in the time of a few commits.
func TestIncrementsShareEntries(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 1, Latency: time.Millisecond}, func(t *testing.T, c *sim.Cluster) {
		var clients []*client.Client
		for i := range int64(32) {
			cl, done := connect(t, c, client.Config{})
			defer done()
			requireSum(t, cl, "hits", i+1)
			clients = append(clients, cl)
		}

		began := time.Now()
		var running sync.WaitGroup
		for _, cl := range clients {
			running.Go(func() {
				if _, err := cl.Increment(t.Context(), "hits", 1); err != nil {
					t.Error(err)
				}
			})
		}
		running.Wait()

		if took := time.Since(began); took > 16*time.Millisecond {
			t.Errorf("the increments took %v, want at most 16ms", took)
		}
		requireSum(t, clients[0], "hits", 65)
	})
}

// TestIncrementAdmission: increments and TTLs are subject to validation, permissions and quotas.
func TestIncrementAdmission(t *testing.T) {
	runInCluster(t, sim.Config{Nodes: 1, Shards: 2}, func(t *testing.T, c *sim.Cluster) {
		ctx := t.Context()
		key := []byte("key")
		delta := new(int64(1))
		for _, op := range []*kvdpb.PutOp{{TtlMs: 999}, {TtlMs: 1000, Lease: 1}, {Add: delta, Value: key}, {Add: delta, Lease: 1}, {Add: delta, Prev: true}} {
			op.Key = key
			if _, err := c.KV("n1").Put(ctx, &kvdpb.PutRequest{Op: op}); status.Code(err) != codes.InvalidArgument {
				t.Errorf("%v: got %v, want InvalidArgument", op, err)
			}
		}

		add := &kvdpb.TxnOp{Op: &kvdpb.TxnOp_Put{Put: &kvdpb.PutOp{Key: key, Add: delta}}}
		put := &kvdpb.TxnOp{Op: &kvdpb.TxnOp_Put{Put: &kvdpb.PutOp{Key: []byte("other")}}}
		for _, req := range []*kvdpb.TxnRequest{{Then: []*kvdpb.TxnOp{put, add}}, {Otherwise: []*kvdpb.TxnOp{add}}} {
			if _, err := c.KV("n1").Txn(ctx, req); status.Code(err) != codes.InvalidArgument {
				t.Errorf("%v: got %v, want InvalidArgument", req, err)
			}
		}

		root := c.EnableAccessControl(ctx)
		grants := []client.Permission{{Kind: "write"}, {Kind: "lock"}, {Kind: "read", Prefix: "app/"}}
		_, err := root.Admin().UpdateRole(ctx, client.RoleChange{Name: "app", Grant: grants})
		requireErrorIs(t, err, nil)
		user, err := root.Admin().UpdateUser(ctx, client.UserChange{Name: "app", Create: true, AddRoles: []string{"app"}, Token: &client.NewToken{}})
		requireErrorIs(t, err, nil)
		cl := c.Connect("app", client.Config{Token: user.Token})

		for _, opt := range []client.PutOption{client.WithTTL(0), client.WithTTL(client.MaxLeaseTTL + 1), client.WithPrev(), client.CreateOnly()} {
			_, err = cl.IncrementWith(ctx, "app/n", 1, opt)
			requireErrorIs(t, err, client.ErrInvalid)
		}
		for _, fences := range [][]client.Fence{nil, {{Lock: "lock", Token: 5}}} {
			_, err = cl.IncrementFenced(ctx, "unreadable", 0, fences...)
			requireErrorIs(t, err, client.ErrDenied)
		}

		// The user owns the lease.
		requireSum(t, cl, "app/rate", 1, client.WithTTL(time.Hour))
		requireErrorIs(t, cl.Revoke(ctx, requireKeysAndLeases(t, root, 1, 1)[0].ID), nil)

		requireSum(t, cl, "app/n", 1)
		_, err = root.Admin().SetQuota(ctx, client.QuotaChange{Prefix: "app/", Bytes: new(uint64(6))})
		requireErrorIs(t, err, nil)
		waitForQuota(t, root, true)
		requireSum(t, cl, "app/n", 2)
		for _, growing := range []string{"app/n", "app/new"} {
			_, err = cl.Increment(ctx, growing, 10)
			requireErrorIs(t, err, client.ErrQuota)
		}
	})
}
