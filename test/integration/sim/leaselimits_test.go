package sim

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/lock"
	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// smallBudget has space for about 3,200 leases.
const smallBudget = 4 << 20

func shrinkBudgets(c *Cluster) {
	for _, name := range c.Names() {
		c.Node(name).Memory().SetLimit(smallBudget)
	}
}

// repeatUntilLimit runs write concurrently, and then on its own, until it fails with ErrLeaseLimit.
func repeatUntilLimit(t *testing.T, write func(i int) error) {
	t.Helper()
	const writers, maxWrites = 64, 2 * smallBudget / lock.LeaseHeapBytes
	var wg sync.WaitGroup
	for first := range writers {
		wg.Go(func() {
			for i := first; i < maxWrites && write(i) == nil; {
				i += writers
			}
		})
	}
	wg.Wait()

	var err error
	for i := 0; i < 4*writers && err == nil; i++ {
		err = write(maxWrites + i)
	}
	if !errors.Is(err, client.ErrLeaseLimit) {
		t.Fatalf("got %v, want ErrLeaseLimit", err)
	}
}

func grantUntilLimit(t *testing.T, cl *client.Client) {
	t.Helper()
	repeatUntilLimit(t, func(int) error {
		_, err := cl.Grant(t.Context(), time.Hour)
		return err
	})
}

// wantLeaseLimit checks that a write fails immediately with an error that names a limit.
func wantLeaseLimit(t *testing.T, step, limit string, write func() error) {
	t.Helper()
	began := time.Now()
	err := write()
	if !errors.Is(err, client.ErrLeaseLimit) || !errors.Is(err, client.ErrOverloaded) || !strings.Contains(err.Error(), limit) {
		t.Errorf("%s: got %v, want ErrLeaseLimit and ErrOverloaded with %q", step, err, limit)
	}
	if took := time.Since(began); took > 40*time.Millisecond {
		t.Errorf("%s: failed after %v, want no retry", step, took)
	}
}

func wantWarning(t *testing.T, cl *client.Client, text string) {
	t.Helper()
	st, err := cl.Admin().Status(t.Context())
	noError(t, err)
	for _, n := range st.Nodes {
		if got := strings.Join(n.Warnings, "; "); !strings.Contains(got, text) {
			t.Errorf("%s warns %q, want %q", n.ID, got, text)
		}
	}
}

// TestLeaseMemoryLimit: once leases fill their share of the budget, new ones fail immediately and the limit is reported.
// Existing leases and sessions keep working.
func TestLeaseMemoryLimit(t *testing.T) {
	withSettledCluster(t, Config{}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		ctx := t.Context()
		check := stepChecker(t)
		shrinkBudgets(c)
		session, err := concurrency.NewSession(cl)
		check("new session", err)
		defer session.Close(ctx)
		lease, err := session.Lease(ctx)
		check("session lease", err)

		grantUntilLimit(t, cl)
		const limit = "memory for leases: revoke unused leases, or raise --max-memory"
		wantLeaseLimit(t, "grant", limit, func() error { _, err := cl.Grant(ctx, time.Hour); return err })
		wantLeaseLimit(t, "lock with a TTL", limit, func() error {
			_, err := cl.AcquireLock(ctx, "lock", client.LockRequest{TTL: time.Hour})
			return err
		})
		wantLeaseLimit(t, "mutex", limit, func() error { _, err := session.Mutex("lock").Lock(ctx); return err })

		time.Sleep(2 * time.Minute)
		check("session after a rejected grant", session.Err())
		_, err = cl.Put(ctx, "attached", nil, client.WithLease(lease))
		check("attach a key", err)

		wantWarning(t, cl, "a lease limit is reached, the node's")
		rejected := 0.0
		for _, name := range c.Names() {
			used := c.Node(name).Memory().Consumer("leases", memory.State).Used()
			if used < smallBudget/3 || used > smallBudget/2 {
				t.Errorf("%s charges %d bytes for leases, want between a third and half of %d", name, used, smallBudget)
			}
			if got := c.Metric(name, "kvd_lease_limit_usage_ratio", "memory"); got < 0.99 {
				t.Errorf("%s reports a usage of %v, want 1", name, got)
			}
			rejected += c.Metric(name, "kvd_lease_limit_rejected_total", "memory")
		}
		if rejected == 0 {
			t.Error("no rejection was counted")
		}

		page, err := cl.LeasePage(ctx, 0, 100)
		check("list", err)
		for _, l := range page.Leases {
			if l.ID != lease {
				check("revoke", cl.Revoke(ctx, l.ID))
			}
		}
		_, err = session.Mutex("lock").Lock(ctx)
		check("mutex after revocations", err)
		wantWarning(t, cl, "a lease limit is over 80% used")
	})
}

// TestAttachedKeysAndTicketsAreLimited: the keys and locks of one lease are limited too, but can be updated at the limit.
func TestAttachedKeysAndTicketsAreLimited(t *testing.T) {
	withSettledCluster(t, Config{}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		ctx := t.Context()
		check := stepChecker(t)
		shrinkBudgets(c)
		local, remote := tagOnShard(m, 1), tagOnShard(m, 2)
		lease, err := cl.Grant(ctx, time.Hour, client.ForLock(local))
		check("grant", err)
		attached := client.WithLease(lease)
		reentrant := client.LockRequest{Lease: lease, Reentrant: true, Value: []byte("old")}
		grant, err := cl.AcquireLock(ctx, local, reentrant)
		check("lock", err)
		_, err = cl.Put(ctx, remote, nil, attached)
		check("put", err)

		repeatUntilLimit(t, func(i int) error {
			_, err := cl.Put(ctx, fmt.Sprint(local, i), nil, attached)
			return err
		})
		time.Sleep(time.Second) // followers catch up
		const limit = "memory for leases"
		newKey := strings.Repeat("k", 100)
		wantLeaseLimit(t, "cross-shard transaction", limit, func() error {
			_, err := cl.Txn(ctx, client.Txn{Then: []client.Op{client.OpPut(local, nil), client.OpPut(remote+newKey, nil, attached)}})
			return err
		})
		wantLeaseLimit(t, "lock", limit, func() error {
			_, err := cl.AcquireLock(ctx, local+"new", client.LockRequest{Lease: lease})
			return err
		})
		wantLeaseLimit(t, "larger lock value", limit, func() error { return cl.UpdateLock(ctx, local, grant.Token, make([]byte, 1000)) })

		_, err = cl.Txn(ctx, client.Txn{Then: []client.Op{client.OpPut(local, nil), client.OpPut(remote, nil, attached)}})
		check("overwrite in a transaction", err)
		_, err = cl.Put(ctx, remote, []byte("new"), attached)
		check("overwrite", err)
		_, err = cl.AcquireLock(ctx, local, reentrant)
		check("lock again", err)
		check("update the lock", cl.UpdateLock(ctx, local, grant.Token, []byte("new")))
		check("revoke", cl.Revoke(ctx, lease))

		time.Sleep(time.Second)
		for _, name := range c.Names() {
			if used := c.Node(name).Memory().Consumer("leases", memory.State).Used(); used != 0 {
				t.Errorf("%s charges %d bytes without leases, want 0", name, used)
			}
		}
	})
}

// TestGrantRetriedAtLimit: the retry of an executed grant returns its lease although the limit was reached meanwhile. Only
// the leader answers it.
func TestGrantRetriedAtLimit(t *testing.T) {
	withSettledCluster(t, Config{Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		shrinkBudgets(c)
		res, err := cl.Put(t.Context(), "revision", nil)
		noError(t, err)
		grant := func(node string, seq uint64) (uint64, error) {
			attempt := &kvdpb.Attempt{ClientId: 7, Seq: seq, FirstRev: res.Revision}
			resp, err := kvdpb.NewLeaseClient(c.Conn(node)).Grant(t.Context(), &kvdpb.LeaseGrantRequest{Attempt: attempt, TtlMs: 3_600_000})
			return resp.GetLease(), err
		}
		leader := c.leaderOfShard(1)
		first, err := grant(leader, 1)
		noError(t, err)

		grantUntilLimit(t, cl)
		if again, err := grant(leader, 1); again != first {
			t.Errorf("the retry got lease %x, %v, want %x", again, err, first)
		}
		if _, err := grant(leader, 2); status.Code(err) != codes.ResourceExhausted {
			t.Errorf("a new grant: got %v, want ResourceExhausted", err)
		}
		if _, err := grant(c.NamesExcept(leader)[0], 2); status.Code(err) != codes.Unavailable {
			t.Errorf("a new grant on a follower: got %v, want a redirect", err)
		}
	})
}

// TestLeaseMemoryIsShared: whatever a user fills its share with, other users can still get leases and locks.
func TestLeaseMemoryIsShared(t *testing.T) {
	for name, fill := range map[string]func(ctx context.Context, cl *client.Client, lease uint64, i int) (any, error){
		"leases": func(ctx context.Context, cl *client.Client, _ uint64, _ int) (any, error) {
			return cl.Grant(ctx, time.Hour)
		},
		"keys": func(ctx context.Context, cl *client.Client, lease uint64, i int) (any, error) {
			return cl.Put(ctx, fmt.Sprint("key", i), nil, client.WithLease(lease))
		},
		"locks": func(ctx context.Context, cl *client.Client, lease uint64, i int) (any, error) {
			return cl.AcquireLock(ctx, fmt.Sprint("{a}", i), client.LockRequest{Lease: lease})
		},
	} {
		t.Run(name, func(t *testing.T) {
			withSettledCluster(t, Config{Nodes: 1}, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
				ctx := t.Context()
				admin := c.EnableAccessControl(timeoutContext(t, recoverTimeout))
				greedy := newUser(t, c, admin, "greedy", client.Permission{Kind: "write"}, client.Permission{Kind: "lock"})
				other := newUser(t, c, admin, "other", client.Permission{Kind: "lock"})
				lease, err := greedy.Grant(ctx, time.Hour, client.ForLock("{a}"))
				noError(t, err)
				shrinkBudgets(c)

				write := func(i int) error { _, err := fill(ctx, greedy, lease, i); return err }
				repeatUntilLimit(t, write)
				wantLeaseLimit(t, name, "user greedy's share", func() error { return write(1 << 30) })
				wantWarning(t, admin, "user greedy's share")
				for i := range 100 {
					_, err = other.AcquireLock(ctx, fmt.Sprint("other", i), client.LockRequest{TTL: time.Hour})
					noError(t, err)
				}
			})
		})
	}
}

// TestLeaseLimitOnGateways: the other APIs report a lease limit immediately, with its name.
func TestLeaseLimitOnGateways(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Etcd: true, Consul: true}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		const limit = "memory for leases"
		shrinkBudgets(c)
		grantUntilLimit(t, cl)
		began := time.Now()

		_, err := c.ConnectEtcd("etcd")[0].Lease.LeaseGrant(t.Context(), &etcdpb.LeaseGrantRequest{TTL: 60})
		if status.Code(err) != codes.ResourceExhausted || !strings.Contains(err.Error(), limit) {
			t.Errorf("etcd: got %v, want ResourceExhausted with %q", err, limit)
		}

		for target, method := range map[string]string{
			HTTPPort + "/v1/leases?ttl=1m":     http.MethodPost,
			HTTPPort + "/v1/locks/name?ttl=1m": http.MethodPost,
			ConsulPort + "/v1/session/create":  http.MethodPut,
		} {
			req, err := http.NewRequestWithContext(t.Context(), method, "http://n1:"+target, http.NoBody)
			noError(t, err)
			resp, err := c.HTTPClient("curl").Do(req)
			noError(t, err)
			body, err := io.ReadAll(resp.Body)
			noError(t, errors.Join(err, resp.Body.Close()))
			if resp.StatusCode != http.StatusInsufficientStorage || !strings.Contains(string(body), limit) {
				t.Errorf("%s: got %s: %s, want 507 with %q", target, resp.Status, body, limit)
			}
		}
		if took := time.Since(began); took > time.Second {
			t.Errorf("the requests took %v, want no retries", took)
		}
	})
}

// TestLeasePages: the pages of the Go client and of the HTTP API contain each lease once, in order, however the leases are
// spread over the shards.
func TestLeasePages(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 3}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		const count = 2100
		crowded := client.ForLock(tagOnShard(m, 2))
		ids := make([]uint64, count)
		var wg sync.WaitGroup
		for i := range ids {
			wg.Go(func() {
				var err error
				ids[i], err = cl.Grant(t.Context(), time.Hour, []client.GrantOption{crowded}[:i%2]...)
				if err != nil {
					t.Error(err)
				}
			})
		}
		wg.Wait()
		slices.Sort(ids)

		for _, limit := range []int{128, 700, 1000, count, count + 1} {
			var got []uint64
			for after := uint64(0); len(got) == 0 || after != 0; {
				page, err := cl.LeasePage(t.Context(), after, limit)
				noError(t, err)
				if want := min(limit, count-len(got)); len(page.Leases) != want || want == 0 {
					t.Fatalf("limit %d: got a page of %d leases, want %d and no empty page", limit, len(page.Leases), want)
				}
				for _, l := range page.Leases {
					got = append(got, l.ID)
				}
				after = page.Next
			}
			if !slices.Equal(got, ids) {
				t.Errorf("limit %d: the pages have %d leases, want all %d in order", limit, len(got), count)
			}
		}

		for query, wantPages := range map[string]int{"": 1, "?limit=800": 3} {
			var got []uint64
			pages := 0
			for token := ""; pages == 0 || token != ""; pages++ {
				target := "n1:" + HTTPPort + "/v1/leases" + query
				if token != "" {
					target += "&token=" + token
				}
				var page jsonapi.Leases
				noError(t, json.Unmarshal([]byte(requestPort(t, c, http.MethodGet, target, "")), &page))
				for _, l := range page.Leases {
					id, err := jsonapi.ParseLease(l.Lease.Lease)
					noError(t, err)
					got = append(got, id)
				}
				token = page.NextToken
			}
			if pages != wantPages || !slices.Equal(got, ids) {
				t.Errorf("%q: got %d leases in %d pages, want all %d in order in %d", query, len(got), pages, count, wantPages)
			}
		}
	})
}
