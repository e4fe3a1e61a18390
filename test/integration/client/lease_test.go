package client_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// grantLease grants a lease, or fails the test.
func grantLease(t *testing.T, cl *client.Client, ttl time.Duration, opts ...client.GrantOption) uint64 {
	t.Helper()
	lease, err := cl.Grant(timeoutContext(t, 20*time.Second), ttl, opts...)
	if err != nil {
		t.Fatal(err)
	}
	return lease
}

// putLeasedKeys puts n keys that are attached to a lease. Each is in another slot.
func putLeasedKeys(t *testing.T, cl *client.Client, lease uint64, prefix string, n int) (keys []string) {
	t.Helper()
	for i := range n {
		key := fmt.Sprintf("%s%02d", prefix, i)
		if _, err := cl.Put(timeoutContext(t, 20*time.Second), key, []byte("v"), client.WithLease(lease)); err != nil {
			t.Fatal(err)
		}
		keys = append(keys, key)
	}
	return keys
}

// keysWithPrefix returns the keys with a prefix.
func keysWithPrefix(t *testing.T, cl *client.Client, prefix string) (keys []string) {
	t.Helper()
	for kv, err := range cl.Range(timeoutContext(t, 20*time.Second), client.Prefix(prefix)) {
		if err != nil {
			t.Fatal(err)
		}
		keys = append(keys, kv.Key)
	}
	return keys
}

func TestLease(t *testing.T) {
	for _, unary := range []bool{false, true} {
		t.Run(fmt.Sprintf("unary=%t", unary), func(t *testing.T) {
			runInCluster(t, sim.Config{Shards: 4}, func(t *testing.T, c *sim.Cluster) {
				cl, done := connect(t, c, client.Config{Unary: unary})
				defer done()
				testLeaseExpiry(t, cl)
				testLeaseRevoke(t, cl)
				testLeaseErrors(t, cl)
			})
		})
	}
}

// testLeaseExpiry checks that keys exist as long as their lease is renewed, and are deleted soon after it has expired.
func testLeaseExpiry(t *testing.T, cl *client.Client) {
	lease := grantLease(t, cl, 10*time.Second)
	keys := putLeasedKeys(t, cl, lease, "lives/", 12)
	for range 10 {
		time.Sleep(7 * time.Second)
		if ttl, err := cl.KeepAlive(t.Context(), lease); err != nil || ttl != 10*time.Second {
			t.Fatalf("kept alive for %v, %v", ttl, err)
		}
	}

	before := appliedEntries(t, cl)
	for range 100 {
		if _, err := cl.KeepAlive(t.Context(), lease); err != nil {
			t.Fatal(err)
		}
	}
	if n := appliedEntries(t, cl) - before; n > 10 {
		t.Errorf("renewing a lease 100 times took %d log entries", n)
	}

	if got := keysWithPrefix(t, cl, "lives/"); !slices.Equal(got, keys) {
		t.Fatalf("the keys are %q, want %q", got, keys)
	}
	info, err := cl.LeaseState(t.Context(), lease)
	if err != nil || !slices.Equal(info.Keys, keys) || info.Left > 10*time.Second || info.Left < 9*time.Second {
		t.Fatalf("lease is %+v, %v", info, err)
	}

	// A key leaves its lease if it is put without the lease, or deleted.
	if _, err := cl.Put(t.Context(), keys[0], nil); err != nil {
		t.Fatal(err)
	}
	if _, err := cl.Delete(t.Context(), keys[1]); err != nil {
		t.Fatal(err)
	}
	if info, err := cl.LeaseState(t.Context(), lease); err != nil || !slices.Equal(info.Keys, keys[2:]) {
		t.Fatalf("lease has %q, %v", info.Keys, err)
	}

	time.Sleep(9 * time.Second)
	if got := keysWithPrefix(t, cl, "lives/"); len(got) != 11 {
		t.Fatalf("before the lease expired, the keys are %q", got)
	}
	time.Sleep(2 * time.Second)
	if got := keysWithPrefix(t, cl, "lives/"); !slices.Equal(got, keys[:1]) {
		t.Fatalf("after the lease expired, the keys are %q", got)
	}

	if _, err := cl.KeepAlive(t.Context(), lease); !errors.Is(err, client.ErrLeaseNotFound) {
		t.Fatalf("kept alive after its end: %v", err)
	}
	if _, err := cl.LeaseState(t.Context(), lease); !errors.Is(err, client.ErrLeaseNotFound) {
		t.Fatalf("lease after its end: %v", err)
	}
	if _, err := cl.Put(t.Context(), "late", nil, client.WithLease(lease)); !errors.Is(err, client.ErrLeaseNotFound) {
		t.Fatalf("attached after its end: %v", err)
	}
	if _, err := cl.Put(t.Context(), keys[5], nil, client.WithLease(lease)); !errors.Is(err, client.ErrLeaseNotFound) {
		t.Fatalf("attached a key again after the end of the lease: %v", err)
	}
}

func testLeaseRevoke(t *testing.T, cl *client.Client) {
	lease := grantLease(t, cl, time.Hour)
	other := grantLease(t, cl, time.Hour)
	putLeasedKeys(t, cl, lease, "revoked/", 20)
	putLeasedKeys(t, cl, other, "revoked/1", 1)
	res, err := cl.Txn(t.Context(), client.Txn{
		If: []client.Compare{client.IfMissing("revoked/x")},
		Then: []client.Op{
			client.OpPut("revoked/x", nil, client.WithLease(lease)), client.OpPut("revoked/y", nil, client.WithLease(lease)),
			client.OpPut("kept", nil),
		},
	})
	if err != nil || !res.Succeeded {
		t.Fatalf("transaction: %+v, %v", res, err)
	}

	if leases, err := cl.Leases(t.Context()); err != nil || len(leases) != 2 {
		t.Fatalf("leases are %+v, %v", leases, err)
	}

	if err := cl.Revoke(t.Context(), lease); err != nil {
		t.Fatal(err)
	}
	if got := keysWithPrefix(t, cl, "revoked/"); !slices.Equal(got, []string{"revoked/100"}) {
		t.Fatalf("after the end of the lease, the keys are %q", got)
	}
	if err := cl.Revoke(t.Context(), lease); !errors.Is(err, client.ErrLeaseNotFound) {
		t.Fatalf("revoked twice: %v", err)
	}

	if _, err := cl.Txn(t.Context(), client.Txn{Then: []client.Op{
		client.OpPut("aborted/1", nil), client.OpPut("aborted/2", nil, client.WithLease(lease)), client.OpPut("aborted/3", nil, client.WithLease(lease)),
	}}); !errors.Is(err, client.ErrLeaseNotFound) {
		t.Fatalf("transaction with a lease that has ended: %v", err)
	}
	if got := keysWithPrefix(t, cl, "aborted/"); len(got) != 0 {
		t.Fatalf("a part of the rejected transaction was executed: %q", got)
	}
	if err := cl.Revoke(t.Context(), other); err != nil {
		t.Fatal(err)
	}
}

func testLeaseErrors(t *testing.T, cl *client.Client) {
	for _, ttl := range []time.Duration{0, 999 * time.Millisecond, client.MaxLeaseTTL + time.Second} {
		if _, err := cl.Grant(t.Context(), ttl); !errors.Is(err, client.ErrInvalid) {
			t.Errorf("lease of %v: %v", ttl, err)
		}
	}
	for _, lease := range []uint64{1, 1 << 50, 1 << 63, 1<<64 - 1} {
		if _, err := cl.Put(t.Context(), "k", nil, client.WithLease(lease)); !errors.Is(err, client.ErrLeaseNotFound) {
			t.Errorf("attached to lease %d: %v", lease, err)
		}
		if err := cl.Revoke(t.Context(), lease); !errors.Is(err, client.ErrLeaseNotFound) {
			t.Errorf("revoked lease %d: %v", lease, err)
		}
		if _, err := cl.KeepAlive(t.Context(), lease); !errors.Is(err, client.ErrLeaseNotFound) {
			t.Errorf("kept alive lease %d: %v", lease, err)
		}
	}
}

// TestLeaseOverLeaders: leases and their keys survive crashes of their leaders. A new leader gives each lease its full
// TTL again.
func TestLeaseOverLeaders(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 4}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{}, c.Names()...)
		defer done()
		lease := grantLease(t, cl, 10*time.Second, client.ForLock("owner"))
		keys := putLeasedKeys(t, cl, lease, "k", 10)

		for range 3 {
			time.Sleep(8 * time.Second)
			name := leaderOf(t, cl, "owner")
			c.Crash(name)
			time.Sleep(time.Second)
			c.StartNode(name)
			c.WaitReady(30*time.Second, c.Names()...)
		}

		time.Sleep(5 * time.Second)
		if got := keysWithPrefix(t, cl, "k"); !slices.Equal(got, keys) {
			t.Fatalf("the new leader did not renew the lease: the keys are %q", got)
		}
		time.Sleep(25 * time.Second)
		if got := keysWithPrefix(t, cl, "k"); len(got) != 0 {
			t.Fatalf("after the end of the lease, the keys are %q", got)
		}
		if leases, err := cl.Leases(t.Context()); err != nil || len(leases) != 0 {
			t.Fatalf("leases are %+v, %v", leases, err)
		}
	})
}

// TestAttachDuringExpiry: goroutines keep attaching keys in all slots to a lease while it expires or is revoked, and
// while leaders crash. When the lease is gone, none of its keys may be left.
func TestAttachDuringExpiry(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 4, Latency: time.Millisecond}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{}, c.Names()...)
		defer done()

		for round := range 6 {
			ttl := time.Second
			lease := grantLease(t, cl, ttl)
			ctx, cancel := context.WithTimeout(t.Context(), 40*time.Second)

			var attaching sync.WaitGroup
			for w := range 8 {
				attaching.Go(func() {
					for i := 0; ctx.Err() == nil; i++ {
						key := fmt.Sprintf("race/%d/%d/%d", round, w, i)
						_, err := cl.Put(ctx, key, nil, client.WithLease(lease))
						if errors.Is(err, client.ErrLeaseNotFound) {
							return
						}
						if err != nil {
							t.Errorf("put: %v", err)
						}
					}
				})
			}

			switch round % 3 {
			case 1:
				time.Sleep(ttl - 200*time.Millisecond + time.Duration(round)*60*time.Millisecond)
				victim := c.Names()[round%len(c.Names())]
				c.Crash(victim)
				time.Sleep(time.Second)
				c.StartNode(victim)
			case 2:
				time.Sleep(time.Duration(round) * 100 * time.Millisecond)
				if err := cl.Revoke(ctx, lease); err != nil {
					t.Error(err)
				}
			}

			attaching.Wait()
			cancel()
			c.WaitReady(30*time.Second, c.Names()...)
			for deadline := time.Now().Add(20 * time.Second); ; time.Sleep(100 * time.Millisecond) {
				_, err := cl.LeaseState(t.Context(), lease)
				if errors.Is(err, client.ErrLeaseNotFound) {
					break
				}
				if time.Now().After(deadline) {
					t.Fatalf("round %d: the lease still exists: %v", round, err)
				}
			}

			if left := keysWithPrefix(t, cl, "race/"); len(left) > 0 {
				t.Fatalf("round %d: keys have outlived their lease: %q", round, left)
			}
		}
	})
}

// TestAttachBlocksNoOthers: a key cannot be attached while the shard with the lease's owner slot has no quorum.
// Meanwhile, the same client's puts of other keys on the key's shard are not delayed.
func TestAttachBlocksNoOthers(t *testing.T) {
	runInCluster(t, sim.Config{Nodes: 5, Shards: 5}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{}, c.Names()...)
		defer done()
		keys := keyPerShard(t, cl)
		lease := grantLease(t, cl, time.Hour, client.ForLock(keys[1]))
		if _, err := cl.Put(t.Context(), keys[3], nil); err != nil {
			t.Fatal(err)
		}

		c.Crash("n1") // shard 1 is on n1, n2 and n3, and shard 3 on n3, n4 and n5
		c.Crash("n2")
		time.Sleep(5 * time.Second)

		var attaching sync.WaitGroup
		defer attaching.Wait()
		attaching.Go(func() {
			if _, err := cl.Put(timeoutContext(t, time.Minute), keys[3], nil, client.WithLease(lease)); err != nil {
				t.Error(err)
			}
		})

		for range 50 {
			began := time.Now()
			if _, err := cl.Put(t.Context(), "{"+keys[3]+"}other", nil); err != nil || time.Since(began) > 50*time.Millisecond {
				t.Errorf("put in %v, %v", time.Since(began), err)
			}
			time.Sleep(100 * time.Millisecond)
		}

		c.StartNode("n1")
		c.StartNode("n2")
	})
}

// appliedEntries returns how many log entries all shards have applied.
func appliedEntries(t *testing.T, cl *client.Client) (n uint64) {
	t.Helper()
	status, err := cl.Admin().Status(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	for _, sh := range status.Shards {
		n += sh.Applied
	}
	return n
}

// keyPerShard returns one key of each shard, by shard.
func keyPerShard(t *testing.T, cl *client.Client) map[uint32]string {
	t.Helper()
	m, err := cl.Admin().ClusterMap(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	keys := make(map[uint32]string)
	for i := 0; len(keys) < len(m.Shards); i++ {
		key := fmt.Sprint("k", i)
		keys[m.Owners[slot.Of([]byte(key))]] = key
	}
	return keys
}

// TestLocksWithoutQuorum: a shard without a quorum grants and releases no locks, and lets none expire. Locks on other
// shards work as usual.
func TestLocksWithoutQuorum(t *testing.T) {
	runInCluster(t, sim.Config{Nodes: 5, Shards: 5}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{}, c.Names()...)
		defer done()

		names := keyPerShard(t, cl)
		short, long := client.LockRequest{TTL: 20 * time.Second}, client.LockRequest{TTL: time.Hour}
		held, next := requestLock(t, cl, names[1], short), requestLock(t, cl, names[1], long)
		other := "{" + names[1] + "}other"
		otherHeld := requestLock(t, cl, other, long)

		c.Crash("n1") // shard 1 is on n1, n2 and n3, and shard 3 on n3, n4 and n5
		c.Crash("n2")
		time.Sleep(time.Minute)
		if _, err := cl.AcquireLock(timeoutContext(t, 5*time.Second), "{"+names[1]+"}free", long); err == nil {
			t.Error("a lock was granted")
		}
		if err := cl.ReleaseLock(timeoutContext(t, 5*time.Second), other, otherHeld.Token); err == nil {
			t.Error("a lock was released")
		}
		releaseLock(t, cl, names[3], requestLock(t, cl, names[3], short).Token)

		c.StartNode("n1")
		c.StartNode("n2")
		c.WaitReady(30*time.Second, c.Names()...)
		if s, err := cl.LockState(t.Context(), names[1]); err != nil || len(s.Queue) == 0 || s.Queue[0].Token != held.Token {
			t.Errorf("the lock has expired without a quorum: %+v, %v", s, err)
		}
		if err := cl.AwaitLock(timeoutContext(t, time.Minute), names[1], next.Token); err != nil {
			t.Error(err)
		}
	})
}
