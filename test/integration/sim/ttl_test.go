package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/check"
)

// awaitExpiry returns the time from began until no key with a prefix is left, and fails if one is gone before ttl.
func awaitExpiry(t *testing.T, cl *client.Client, prefix string, keys uint64, began time.Time, ttl time.Duration) time.Duration {
	t.Helper()
	for ; ; time.Sleep(20 * time.Millisecond) {
		left, err := cl.Count(timeoutContext(t, time.Minute), client.Prefix(prefix))
		noError(t, err)
		age := time.Since(began)
		switch {
		case left.Count < keys && age < ttl:
			t.Fatalf("a key has expired after %v, want at least %v", age, ttl)
		case left.Count == 0:
			return age
		case age > ttl+time.Minute:
			t.Fatalf("%d keys have not expired after %v", left.Count, age)
		}
	}
}

func putWithTTL(t *testing.T, cl *client.Client, prefix string, keys int, ttl time.Duration) {
	t.Helper()
	for first := 0; first < keys; first += 5000 {
		var txn client.Txn
		for i := first; i < min(first+5000, keys); i++ {
			txn.Then = append(txn.Then, client.OpPut(fmt.Sprint(prefix, i), nil, client.WithTTL(ttl)))
		}
		_, err := cl.Txn(t.Context(), txn)
		noError(t, err)
	}
}

// TestExpiryKeepsPace: while 256 callers create keys as fast as the shard accepts them, a key and a lock expire on time.
func TestExpiryKeepsPace(t *testing.T) {
	const ttl, allowed = time.Second, 1500 * time.Millisecond
	cfg := Config{Shards: 1, Latency: 500 * time.Microsecond, SyncDelay: 5 * time.Millisecond}
	withSettledCluster(t, cfg, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		ctx := timeoutContext(t, time.Hour)
		load, stop := context.WithCancel(ctx)
		var created atomic.Int64
		var callers sync.WaitGroup
		defer callers.Wait()
		defer stop()
		for range 256 {
			callers.Go(func() {
				for load.Err() == nil {
					if _, err := cl.IncrementWith(ctx, fmt.Sprint("rate/", created.Add(1)), 1, client.WithTTL(ttl)); err != nil {
						t.Error(err)
						return
					}
				}
			})
		}
		time.Sleep(2 * time.Second)

		began := time.Now()
		putWithTTL(t, cl, "{alice}", 1, ttl)
		_, err := cl.AcquireLock(ctx, "job", client.LockRequest{TTL: ttl})
		noError(t, err)
		next, err := cl.AcquireLock(ctx, "job", client.LockRequest{TTL: time.Hour})
		noError(t, err)
		noError(t, cl.AwaitLock(ctx, "job", next.Token))

		if lived := awaitExpiry(t, cl, "{alice}", 1, began, ttl); lived > allowed {
			t.Errorf("the key and the lock were gone after %v, want at most %v", lived, allowed)
		}
	})
}

// TestExpiryOnSlowDisks: the batches grow with the commit latency, and a backlog of keys does not delay a lock's expiry.
func TestExpiryOnSlowDisks(t *testing.T) {
	const keys, ttl = 40_000, 5 * time.Second
	cfg := Config{Nodes: 1, Shards: 1, SyncDelay: 50 * time.Millisecond}
	withSettledCluster(t, cfg, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		putWithTTL(t, cl, "k/", keys, ttl)
		written := time.Now()
		_, err := cl.AcquireLock(t.Context(), "job", client.LockRequest{TTL: ttl})
		noError(t, err)
		next, err := cl.AcquireLock(t.Context(), "job", client.LockRequest{TTL: time.Hour})
		noError(t, err)

		noError(t, cl.AwaitLock(t.Context(), "job", next.Token))
		if late := time.Since(written) - ttl; late > 400*time.Millisecond {
			t.Errorf("the lock expired %v late", late)
		}
		if late := awaitExpiry(t, cl, "k/", 0, written, ttl) - ttl; late > time.Second {
			t.Errorf("the last key expired %v late, want at most 1s", late)
		}
	})
}

// TestShortTTLOverFailovers: a short TTL continues through leader crashes on an idle shard, whatever the wall clocks do.
func TestShortTTLOverFailovers(t *testing.T) {
	const ttl = 20 * time.Second
	withSettledCluster(t, Config{Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		began := time.Now()
		putWithTTL(t, cl, "k/", 1, ttl)
		for _, jump := range []time.Duration{time.Hour, -2 * time.Hour} {
			time.Sleep(6 * time.Second)
			leader := c.leaderOfShard(1)
			c.Crash(leader)
			for _, name := range c.Names() {
				c.JumpClock(name, jump)
			}
			time.Sleep(2 * time.Second)
			c.StartNode(leader)
		}

		if lived := awaitExpiry(t, cl, "k/", 1, began, ttl); lived > ttl+5*time.Second {
			t.Errorf("the key lived %v with a TTL of %v", lived, ttl)
		}
	})
}

// TestTTLMovesWithSlot: keys expire on time in a shard whose lease clock is behind, or ahead of, that of their old shard.
func TestTTLMovesWithSlot(t *testing.T) {
	const keys, ttl = 200, 40 * time.Second
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		time.Sleep(2 * time.Minute)
		for _, change := range []client.ShardChange{{Add: 1}, {Remove: []uint32{2}}} {
			began := time.Now()
			putWithTTL(t, cl, "k/", keys, ttl)
			time.Sleep(10 * time.Second)
			_, _, err := cl.Admin().Reshard(t.Context(), change, false)
			noError(t, err)
			time.Sleep(time.Second)
			noError(t, check.AwaitNoMoves(timeoutContext(t, 25*time.Second), cl))

			if lived := awaitExpiry(t, cl, "k/", keys, began, ttl); lived > ttl+time.Second {
				t.Errorf("after %+v, the keys lived %v with a TTL of %v", change, lived, ttl)
			}
		}
	})
}

// TestKeyExpiresDuringMove: a key that is due while it is being copied expires in its new shard.
func TestKeyExpiresDuringMove(t *testing.T) {
	cfg := Config{Nodes: 1, Shards: 1, SyncDelay: 100 * time.Millisecond}
	withSettledCluster(t, cfg, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		_, _, err := cl.Admin().Reshard(t.Context(), client.ShardChange{Add: 1}, false)
		noError(t, err)

		// Keys keep becoming due until the last handover, however long the mover pauses before it.
		moved := make(chan error, 1)
		ctx := timeoutContext(t, time.Minute)
		go func() { moved <- check.AwaitNoMoves(ctx, cl) }()
		for began := time.Now(); len(moved) == 0; {
			putWithTTL(t, cl, fmt.Sprint("k/", time.Since(began)), 50, time.Second)
		}
		noError(t, <-moved)

		awaitExpiry(t, cl, "k/", 0, time.Now(), 0)
	})
}

// TestExpiryBetweenTransactions: cross-shard transactions that keep reading a key do not keep it from expiring.
func TestExpiryBetweenTransactions(t *testing.T) {
	withSettledCluster(t, Config{Shards: 2, SyncDelay: 5 * time.Millisecond}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		began := time.Now()
		putWithTTL(t, cl, "k/", 1, time.Second)
		load, stop := context.WithCancel(t.Context())
		var callers sync.WaitGroup
		defer callers.Wait()
		defer stop()
		for i := range 16 {
			txn := client.Txn{Then: []client.Op{client.OpPut(fmt.Sprint("other/", i), nil), client.OpGet("k/0")}}
			callers.Go(func() {
				for load.Err() == nil {
					_, _ = cl.Txn(load, txn)
				}
			})
		}

		if lived := awaitExpiry(t, cl, "k/", 1, began, time.Second); lived > 2*time.Second {
			t.Errorf("the key lived %v with a TTL of 1s", lived)
		}
	})
}

// TestRangeDuringExpiry: a distant client can read a cross-shard range whose keys keep expiring, and they all expire in the end.
func TestRangeDuringExpiry(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 2, Latency: 150 * time.Millisecond}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		for part := range 4 {
			var txn client.Txn
			for i := range 8000 {
				txn.Then = append(txn.Then, client.OpPut(fmt.Sprint("k/", part, i), nil, client.WithTTL(5*time.Second+time.Duration(i)*time.Millisecond)))
			}
			_, err := cl.Txn(t.Context(), txn)
			noError(t, err)
		}

		time.Sleep(5 * time.Second)
		if left, err := cl.Count(timeoutContext(t, 4*time.Second), client.Prefix("k/")); err != nil || left.Count == 0 {
			t.Errorf("got %d keys and error %v, want a count while keys expire", left.Count, err)
		}
		time.Sleep(10 * time.Second)
		awaitExpiry(t, cl, "k/", 0, time.Now(), 0)
	})
}

// TestLeaseOfTTLKey: the lease ID of a TTL key works like that of a granted lease.
func TestLeaseOfTTLKey(t *testing.T) {
	const ttl = 10 * time.Second
	withSettledCluster(t, Config{Shards: 2}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		ctx, began := t.Context(), time.Now()
		kvs := make(map[string]client.KeyValue)
		for _, key := range []string{"plain", "renewed", "revoked", "shared", "locking"} {
			_, err := cl.Put(ctx, key, nil, client.WithTTL(ttl))
			noError(t, err)
			kvs[key], err = cl.Get(ctx, key)
			noError(t, err)
		}
		time.Sleep(4*time.Second - time.Since(began))

		state, err := cl.LeaseState(ctx, kvs["plain"].Lease)
		if err != nil || state.TTL != ttl || state.Left.Round(time.Second) != 6*time.Second || !slices.Equal(state.Keys, []string{"plain"}) {
			t.Errorf("got %+v, %v, want 6s of %v left, and the key", state, err, ttl)
		}
		if renewed, err := cl.KeepAlive(ctx, kvs["renewed"].Lease); err != nil || renewed != ttl {
			t.Errorf("got the renewal %v, %v, want %v", renewed, err, ttl)
		}
		noError(t, cl.Revoke(ctx, kvs["revoked"].Lease))
		for i := range 8 {
			_, err = cl.Put(ctx, fmt.Sprint("shared/", i), nil, client.WithLease(kvs["shared"].Lease))
			noError(t, err)
		}
		_, err = cl.AcquireLock(ctx, "locking", client.LockRequest{Lease: kvs["locking"].Lease})
		noError(t, err)

		renewed, err := cl.Get(ctx, "renewed")
		if err != nil || renewed.ModRevision != kvs["renewed"].ModRevision || renewed.Expiry.Left().Round(time.Second) != ttl {
			t.Errorf("got %+v, %v, want the same version with its full TTL", renewed, err)
		}
		for _, step := range []struct {
			at          time.Duration
			keys, locks int
		}{{9900 * time.Millisecond, 12, 1}, {10600 * time.Millisecond, 1, 0}, {13900 * time.Millisecond, 1, 0}, {15 * time.Second, 0, 0}} {
			time.Sleep(step.at - time.Since(began))
			keys, err := cl.Count(ctx, client.IncludeReserved())
			locks, locksErr := cl.Locks(ctx)
			noError(t, errors.Join(err, locksErr))
			if int(keys.Count) != step.keys || len(locks) != step.locks {
				t.Errorf("got %d keys and %d locks, want %+v", keys.Count, len(locks), step)
			}
		}

		for key := range kvs {
			for last, err := range cl.History(ctx, key) {
				if err != nil || !last.Deleted || last.Expired != (key != "revoked") {
					t.Errorf("%s: got %+v, %v, want expiry for all keys but the revoked one", key, last, err)
				}
				break
			}
		}
	})
}

// TestTTLOfOtherUser: only its owner and operators can use the lease ID of a key, and only backups see that owner.
func TestTTLOfOtherUser(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 2}, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		ctx := t.Context()
		root := c.EnableAccessControl(ctx)
		_, err := root.Admin().UpdateRole(ctx, client.RoleChange{
			Name:        "app",
			Grant:       []client.Permission{{Kind: "read"}, {Kind: "write"}, {Kind: "lock"}},
			RawPrefixes: true,
		})
		noError(t, err)
		connect := func(name string) *client.Client {
			user, err := root.Admin().UpdateUser(ctx, client.UserChange{Name: name, Create: true, AddRoles: []string{"app"}, Token: &client.NewToken{}})
			noError(t, err)
			return c.Connect(name, client.Config{Token: user.Token})
		}
		alice, bob := connect("alice"), connect("bob")

		for name, use := range map[string]func(cl *client.Client, kv client.KeyValue) error{
			"state": func(cl *client.Client, kv client.KeyValue) error { _, err := cl.LeaseState(ctx, kv.Lease); return err },
			"renew": func(cl *client.Client, kv client.KeyValue) error { _, err := cl.KeepAlive(ctx, kv.Lease); return err },
			"lock": func(cl *client.Client, kv client.KeyValue) error {
				_, err := cl.AcquireLock(ctx, kv.Key, client.LockRequest{Lease: kv.Lease})
				return err
			},
			"revoke": func(cl *client.Client, kv client.KeyValue) error { return cl.Revoke(ctx, kv.Lease) },
			"attach": func(cl *client.Client, kv client.KeyValue) (err error) {
				for i := range 8 {
					_, putErr := cl.Put(ctx, fmt.Sprint(kv.Key, i), nil, client.WithLease(kv.Lease))
					err = errors.Join(err, putErr)
				}
				return err
			},
		} {
			_, err := alice.Put(ctx, name, nil, client.WithTTL(time.Hour))
			noError(t, err)
			for cl, want := range map[*client.Client]string{root: "alice", bob: ""} {
				if kv, err := cl.Get(ctx, name); err != nil || kv.Expiry.Owner != want {
					t.Errorf("%s: got %+v, %v, want the owner %q", name, kv.Expiry, err, want)
				}
			}

			kv, err := bob.Get(ctx, name)
			noError(t, err)
			if err := use(bob, kv); !errors.Is(err, client.ErrLeaseNotFound) {
				t.Errorf("%s by another user: got %v, want ErrLeaseNotFound", name, err)
			}
			if err := use(alice, kv); err != nil {
				t.Errorf("%s by the owner: %v", name, err)
			}
		}
	})
}

// TestTTLKeysAtLeaseLimit: at a lease limit, keys with a TTL can still be written and changed, but cannot become leases.
func TestTTLKeysAtLeaseLimit(t *testing.T) {
	withSettledCluster(t, Config{}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		ctx := t.Context()
		shrinkBudgets(c)
		grantUntilLimit(t, cl)
		putWithTTL(t, cl, "k/", 1, time.Hour)
		_, err := cl.SetTTL(ctx, "k/0", 2*time.Hour)
		noError(t, err)
		kv, err := cl.Get(ctx, "k/0")
		noError(t, err)
		_, err = cl.Put(ctx, kv.Key, nil, client.WithLease(kv.Lease))
		noError(t, err)

		const limit = "memory for leases"
		wantLeaseLimit(t, "renewal", limit, func() error { _, err := cl.KeepAlive(ctx, kv.Lease); return err })
		wantLeaseLimit(t, "other key", limit, func() error { _, err := cl.Put(ctx, "other", nil, client.WithLease(kv.Lease)); return err })
		wantLeaseLimit(t, "lock", limit, func() error {
			_, err := cl.AcquireLock(ctx, kv.Key, client.LockRequest{Lease: kv.Lease})
			return err
		})

		noError(t, cl.Revoke(ctx, kv.Lease))
		if _, err := cl.KeepAlive(ctx, kv.Lease); !errors.Is(err, client.ErrLeaseNotFound) {
			t.Errorf("got %v, want ErrLeaseNotFound", err)
		}
	})
}

// TestExpiryLeavesMemory: keys that are due at once do not fill the memory for writes, which would throttle all clients.
func TestExpiryLeavesMemory(t *testing.T) {
	const keys, ttl = 60_000, time.Minute
	cfg := Config{Nodes: 1, Shards: 1, MaxMemory: 64 << 20, SyncDelay: time.Millisecond}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		putWithTTL(t, cl, "k/", keys, ttl)
		time.Sleep(ttl - 10*time.Second)

		var peak float64
		for deadline := time.Now().Add(ttl); c.Metric("n1", "kvd_store_keys", "") > 100; time.Sleep(5 * time.Millisecond) {
			if time.Now().After(deadline) {
				t.Fatal("the keys have not expired")
			}
			peak = max(peak, c.Metric("n1", "kvd_store_memtable_share", ""))
		}
		if peak > 0.6 {
			t.Errorf("expiry took %.0f%% of the memory for writes, want about half", 100*peak)
		}
	})
}
