package client_test

import (
	"errors"
	"fmt"
	"net/http"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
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
	keys, err := cl.Count(t.Context(), client.IncludeReserved())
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

func leaseOfKey(t *testing.T, cl *client.Client, key string) client.LeaseInfo {
	t.Helper()
	kv, err := cl.Get(t.Context(), key)
	requireErrorIs(t, err, nil)
	lease, err := cl.LeaseState(t.Context(), kv.Lease)
	requireErrorIs(t, err, nil)
	return lease
}

func requireSum(t *testing.T, cl *client.Client, key string, want int64, opts ...client.PutOption) {
	t.Helper()
	sum, err := cl.IncrementWith(t.Context(), key, 1, opts...)
	requireErrorIs(t, err, nil)
	if sum != want {
		t.Fatalf("%s: got %d, want %d", key, sum, want)
	}
}

// TestKeyTTL: each kind of put restarts the TTL. It leaves no lease.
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
			requireKeysAndLeases(t, cl, 2, 0)
			if lease := leaseOfKey(t, cl, first); !lease.ForKey {
				t.Errorf("got %+v, want a key lease", lease)
			}
		}

		_, err := cl.Put(ctx, first, nil)
		requireErrorIs(t, err, nil)
		time.Sleep(time.Second)
		requireKeysAndLeases(t, cl, 1, 0)
	})
}

// TestKeyTTLOfCounter: a busy counter expires after the TTL of its first increment.
func TestKeyTTLOfCounter(t *testing.T) {
	runInCluster(t, sim.Config{Nodes: 1, Shards: 2}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{Unary: true})
		defer done()
		key, ttl := keyOnShard(t, cl, 1), client.WithTTL(time.Second)

		for _, want := range []error{nil, client.ErrConditionFailed} {
			_, err := cl.Put(t.Context(), "session", nil, ttl, client.CreateOnly())
			requireErrorIs(t, err, want)
		}
		requireKeysAndLeases(t, cl, 1, 0)

		for i := range int64(9) {
			requireSum(t, cl, key, i%3+1, ttl)
			time.Sleep(450 * time.Millisecond)
		}
		_, err := cl.IncrementWith(t.Context(), key, 1, ttl, client.WithFence("lock", 5))
		requireErrorIs(t, err, client.ErrFenced)
		requireKeysAndLeases(t, cl, 0, 0)

		fence := acquireFence(t, cl, keyOnShard(t, cl, 2))
		requireSum(t, cl, key, 1, ttl, client.WithFence(fence.Lock, fence.Token))
		_, err = cl.Put(t.Context(), "session", nil, ttl, client.WithFence(fence.Lock, fence.Token))
		requireErrorIs(t, err, nil)
		time.Sleep(2 * time.Second)
		requireKeysAndLeases(t, cl, 0, 1)
	})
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
		requireKeysAndLeases(t, cl, counters, 0)
		time.Sleep(10 * time.Second)
		requireKeysAndLeases(t, cl, 0, 0)
	})
}

// TestKeyTTLOverHTTP: puts and increments with ?ttl= expire their keys, and increments honor ?fence=.
func TestKeyTTLOverHTTP(t *testing.T) {
	runWithHTTPAPI(t, seeded.Seed(t), func(t *testing.T, api httpAPI, cl *client.Client) {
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

		requireKeysAndLeases(t, cl, 2, 0)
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
		for _, op := range []*kvdpb.PutOp{
			{TtlMs: 999}, {TtlMs: 1000, Lease: 1}, {Add: delta, Value: key}, {Add: delta, Lease: 1}, {Add: delta, Prev: true},
			{Min: delta}, {Add: delta, Min: delta, Max: new(int64)},
		} {
			op.Key = key
			if _, err := c.KV("n1").Put(ctx, &kvdpb.PutRequest{Op: op}); status.Code(err) != codes.InvalidArgument {
				t.Errorf("%v: got %v, want InvalidArgument", op, err)
			}
		}

		add := &kvdpb.TxnOp{Op: &kvdpb.TxnOp_Put{Put: &kvdpb.PutOp{Key: key, Add: delta}}}
		put := &kvdpb.TxnOp{Op: &kvdpb.TxnOp_Put{Put: &kvdpb.PutOp{Key: []byte("other")}}}
		for _, req := range []*kvdpb.TxnRequest{
			{Then: []*kvdpb.TxnOp{put, add}, Anchor: 2},
			{Otherwise: []*kvdpb.TxnOp{add}, Redirect: true},
			{Then: []*kvdpb.TxnOp{add, add}},
		} {
			if _, err := c.KV("n1").Txn(ctx, req); status.Code(err) != codes.InvalidArgument {
				t.Errorf("%v: got %v, want InvalidArgument", req, err)
			}
		}

		root := c.EnableAccessControl(ctx)
		grants := []client.Permission{{Kind: "write"}, {Kind: "lock"}, {Kind: "read", Prefix: "app/"}}
		_, err := root.Admin().UpdateRole(ctx, client.RoleChange{Name: "app", RawPrefixes: true, Grant: grants})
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
		requireErrorIs(t, cl.Revoke(ctx, leaseOfKey(t, cl, "app/rate").ID), nil)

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

// TestChangeTTL: a TTL can be read, kept, changed and removed, and a watch tells its expiry from a deletion.
func TestChangeTTL(t *testing.T) {
	runInCluster(t, sim.Config{Nodes: 1, Shards: 2}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()
		ctx := t.Context()
		requireKey := func(err error, value string, left time.Duration) {
			t.Helper()
			requireErrorIs(t, err, nil)
			for kv, err := range cl.Range(ctx, client.Prefix("k")) {
				requireErrorIs(t, err, nil)
				var got time.Duration
				if kv.Expiry != nil {
					got = kv.Expiry.Left().Round(time.Second)
				}
				if string(kv.Value) != value || got != left {
					t.Fatalf("got %q with %v left, want %q with %v", kv.Value, got, value, left)
				}
				return
			}
			t.Fatal("the key is missing")
		}

		first, err := cl.Put(ctx, "k", []byte("a"), client.WithTTL(time.Minute))
		time.Sleep(10 * time.Second)
		requireKey(err, "a", 50*time.Second)
		_, err = cl.Put(ctx, "k", []byte("b"), client.KeepTTL())
		requireKey(err, "b", 50*time.Second)
		_, err = cl.Transact(ctx, func(tx *client.Tx) error {
			return errors.Join(tx.Put("k", []byte("c"), client.KeepTTL()), tx.Put(keyOnShard(t, cl, 3-shardOf(t, cl, "k")), nil))
		})
		requireKey(err, "c", 50*time.Second)
		_, err = cl.RemoveTTL(ctx, "k")
		requireKey(err, "c", 0)
		_, err = cl.SetTTL(ctx, "k", 2*time.Second)
		requireKey(err, "c", 2*time.Second)

		_, err = cl.SetTTL(ctx, "k", time.Hour, client.IfRevision(first.Revision))
		requireErrorIs(t, err, client.ErrConditionFailed)
		_, err = cl.SetTTL(ctx, "missing", time.Hour)
		requireErrorIs(t, err, client.ErrNotFound)
		_, err = cl.SetTTL(ctx, "k", 0)
		requireErrorIs(t, err, client.ErrInvalid)
		_, err = cl.Put(ctx, "k", nil, client.KeepTTL(), client.WithTTL(time.Hour))
		requireErrorIs(t, err, client.ErrInvalid)

		time.Sleep(3 * time.Second)
		_, err = cl.Put(ctx, "k", nil, client.WithTTL(time.Hour))
		requireErrorIs(t, err, nil)
		_, err = cl.Delete(ctx, "k")
		requireErrorIs(t, err, nil)
		var expired []bool
		for update, err := range cl.Watch(ctx, client.Key("k"), client.FromRevision(first.Revision), client.DeletesOnly()) {
			requireErrorIs(t, err, nil)
			for _, e := range update.Events {
				expired = append(expired, e.Expired)
			}
			if len(expired) >= 2 {
				break
			}
		}
		if got := fmt.Sprint(expired); got != "[true false]" {
			t.Errorf("got deletions with Expired %s, want [true false]", got)
		}
	})
}

// TestChangeTTLOverHTTP is TestChangeTTL for the HTTP API.
func TestChangeTTLOverHTTP(t *testing.T) {
	runWithHTTPAPI(t, seeded.Seed(t), func(t *testing.T, api httpAPI, _ *client.Client) {
		const txn = `{"then": [{"put": {"key": "k", "text": "c", %s}}]}`
		for _, step := range []struct {
			method, path, body string
			status             int
			want               string // in the list of keys afterwards
		}{
			{http.MethodPatch, "keys/k?ttl=1m", "", http.StatusNotFound, `"kvs":\[\]`},
			{http.MethodPut, "keys/k?ttl=1m", "a", http.StatusOK, `"text":"a".*"ttl_ms":60000,"left_ms":(59\d\d\d|60000)`},
			{http.MethodPut, "keys/k?keep_ttl", "b", http.StatusOK, `"text":"b".*"ttl_ms":60000`},
			{http.MethodPut, "keys/k?keep_ttl&ttl=1s", "x", http.StatusBadRequest, `"text":"b"`},
			{http.MethodPatch, "keys/k", "", http.StatusBadRequest, `"ttl_ms":60000`},
			{http.MethodPatch, "keys/k?ttl=0s", "", http.StatusBadRequest, `"ttl_ms":60000`},
			{http.MethodPatch, "keys/k?ttl=none", "", http.StatusOK, `"text":"b".*"lease":""}`},
			{http.MethodPatch, "keys/k?ttl=1h", "", http.StatusOK, `"text":"b".*"ttl_ms":3600000`},
			{http.MethodPost, "txn", fmt.Sprintf(txn, `"keep_ttl": true`), http.StatusOK, `"text":"c".*"ttl_ms":3600000`},
			{http.MethodPost, "txn", fmt.Sprintf(txn, `"ttl": "1s", "keep_ttl": true`), http.StatusBadRequest, `"ttl_ms":3600000`},
			{http.MethodPost, "txn", fmt.Sprintf(txn, `"ttl": "1ms"`), http.StatusBadRequest, `"ttl_ms":3600000`},
			{http.MethodPost, "txn", fmt.Sprintf(txn, `"ttl": "2s"`), http.StatusOK, `"ttl_ms":2000`},
		} {
			if w := api.call(t, 0, step.method, "/v1/"+step.path, step.body); w.Code != step.status {
				t.Errorf("%+v: got %d %s", step, w.Code, w.Body)
			}
			if got := api.call(t, 0, http.MethodGet, "/v1/keys", "").Body.String(); !regexp.MustCompile(step.want).MatchString(got) {
				t.Errorf("%+v: got the keys %s", step, got)
			}
		}

		time.Sleep(3 * time.Second)
		if got := api.call(t, 0, http.MethodGet, "/v1/history/k?limit=1", "").Body.String(); !strings.Contains(got, `"expired":true`) {
			t.Errorf("got the history %s, want an expiry", got)
		}
	})
}
