package sim

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/check"
)

// TestTxnWithOldMapTakesItsTurn: a client sends a transaction for one shard, but a slot move has made it span two. Others latch
// one of its keys without a gap, so it only gets through if it queues up too.
func TestTxnWithOldMapTakesItsTurn(t *testing.T) {
	withSettledCluster(t, Config{Shards: 2}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		home, moved := check.KeyPerShard(m, "home")[1], check.KeyPerShard(m, "moved")[1]
		put(t, cl, home, "old")
		c.MoveSlots(slot.SetOf(slot.Of([]byte(moved))), 2)
		defer keepLatching(t, c, moved, 2 /* clients */, 50*time.Millisecond)()

		txn := client.Txn{Then: []client.Op{client.OpPut(home, nil), client.OpPut(moved, nil)}}
		if _, err := cl.Txn(timeoutContext(t, time.Second), txn); err != nil {
			t.Errorf("the transaction starves: %v", err)
		}
	})
}

// keepLatching has several clients latch a key in turns, without a gap, until stop is called.
func keepLatching(t *testing.T, c *Cluster, key string, clients int, turn time.Duration) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	var holders sync.WaitGroup
	for i := range clients {
		other := c.Connect(fmt.Sprint("holder", i), client.Config{})
		holders.Go(func() {
			for ctx.Err() == nil {
				latch, _ := other.Latch(ctx, turn, key) // nil after an error
				time.Sleep(turn)
				latch.Release(ctx)
			}
		})
	}
	time.Sleep(100 * time.Millisecond)

	return func() {
		cancel()
		holders.Wait()
	}
}

// TestLatchRequestedAgain: a latch lasts its whole time although its client has released an earlier one with the same ID, as it
// does to wait for a lower shard.
func TestLatchRequestedAgain(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		hold := func(keys ...[]byte) {
			req := &kvdpb.HoldRequest{Header: &kvdpb.Header{Shard: 1}, Hold: 7, Keys: keys, Exclusive: true, ForMs: 2000}
			_, err := c.KV("n1").Hold(t.Context(), req)
			noError(t, err)
		}
		hold([]byte("key"))
		hold() // releases the latch
		time.Sleep(time.Second)

		began := time.Now()
		hold([]byte("key"))
		put(t, cl, "key", "")
		if took := time.Since(began).Round(100 * time.Millisecond); took != 2*time.Second {
			t.Errorf("the latch delayed a put for %v, want 2s", took)
		}
	})
}

// TestTransactWhileKeyLeasesExpire: one retry is enough for a transaction over a range in which keys keep expiring, although their
// TTLs are leases. All of them are deleted in the end.
func TestTransactWhileKeyLeasesExpire(t *testing.T) {
	const leases, ttl, interval = 200, 5 * time.Second, 20 * time.Millisecond
	cfg := Config{Shards: 2, BootstrapLevel: new(uint32(level.KeyTTL))}
	withSettledCluster(t, cfg, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		began := time.Now()
		for i := range leases {
			_, err := cl.Put(t.Context(), fmt.Sprint("members/", i), nil, client.WithTTL(ttl))
			noError(t, err)
			time.Sleep(time.Until(began.Add(time.Duration(i+1) * interval)))
		}
		time.Sleep(time.Until(began.Add(ttl + time.Second)))

		runs := 0
		_, err := cl.Transact(t.Context(), func(tx *client.Tx) error {
			runs++
			noError(t, readPrefixIn(tx, "members/"))
			time.Sleep(300 * time.Millisecond)
			return tx.Put("assignment", nil)
		})
		noError(t, err)
		if runs != 2 {
			t.Errorf("got %d runs, want 2", runs)
		}

		time.Sleep(time.Until(began.Add(ttl + leases*interval + time.Second)))
		wantKeys(t, cl, nil, "members/")
	})
}

// TestRevokeAmongLatches: the key of a revoked key lease gets its turn in a long queue of latches, and the keys of other leases do not
// wait for it.
func TestRevokeAmongLatches(t *testing.T) {
	const clients, turn = 6, time.Second
	withSettledCluster(t, Config{Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		latched, free := putWithKeyLease(t, cl, "k/latched"), putWithKeyLease(t, cl, "k/free")
		defer keepLatching(t, c, "k/latched", clients, turn)()

		revoked := make(chan error, 1)
		go func() { revoked <- cl.Revoke(timeoutContext(t, clients*turn+turn/2), latched) }()
		time.Sleep(100 * time.Millisecond)
		noError(t, cl.Revoke(timeoutContext(t, 100*time.Millisecond), free))
		wantKeys(t, cl, []string{"k/latched"}, "k/")

		noError(t, <-revoked)
		wantKeys(t, cl, nil, "k/")
	})
}

// TestLatchDoesNotExtendLease: a granted lease ends on all shards in time, although its keys are latched.
func TestLatchDoesNotExtendLease(t *testing.T) {
	const ttl = 3 * time.Second
	withSettledCluster(t, Config{Shards: 2}, func(t *testing.T, _ *Cluster, cl *client.Client, m *client.Map) {
		keys := []string{tagOnShard(m, 1), tagOnShard(m, 2)}
		lease, err := cl.Grant(t.Context(), ttl)
		noError(t, err)
		for _, key := range keys {
			_, err := cl.Put(t.Context(), key, nil, client.WithLease(lease))
			noError(t, err)
		}

		time.Sleep(ttl - 500*time.Millisecond)
		for _, key := range keys {
			_, err := cl.Latch(t.Context(), time.Second, key) // expires after 2 s
			noError(t, err)
		}
		time.Sleep(time.Second)

		for _, key := range keys {
			if _, err := cl.Put(t.Context(), key+"late", nil, client.WithLease(lease)); !errors.Is(err, client.ErrLeaseNotFound) {
				t.Errorf("got %v for a put with the expired lease, want ErrLeaseNotFound", err)
			}
			wantKeys(t, cl, nil, key)
		}
	})
}

// TestRevokeOfLatchedKeyDuringMove: a revocation succeeds although its slot moves while the key waits for a latch.
func TestRevokeOfLatchedKeyDuringMove(t *testing.T) {
	const clients, turn = 8, time.Second
	withSettledCluster(t, Config{Shards: 2}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		key := tagOnShard(m, 1)
		lease := putWithKeyLease(t, cl, key)
		defer keepLatching(t, c, key, clients, turn)()

		// Only the handover, which evicts the latches, lets it finish in time.
		revoked := make(chan error, 1)
		go func() { revoked <- cl.Revoke(timeoutContext(t, clients*turn/2), lease) }()
		time.Sleep(100 * time.Millisecond)
		wantKeys(t, cl, []string{key}, key)
		_, _, err := cl.Admin().Reshard(t.Context(), client.ShardChange{Remove: []uint32{1}}, false /* dryRun */)
		noError(t, err)

		noError(t, <-revoked)
		wantKeys(t, cl, nil, key)
	})
}

// TestSharedKeyLeaseIgnoresLatches: the keys of a key lease are deleted together, although one of them is latched.
func TestSharedKeyLeaseIgnoresLatches(t *testing.T) {
	withSettledCluster(t, Config{Shards: 1}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		for _, prefix := range []string{"k/", "{tag}"} {
			lease := putWithKeyLease(t, cl, prefix+"a")
			_, err := cl.Put(t.Context(), prefix+"b", nil, client.WithLease(lease))
			noError(t, err)
			_, err = cl.Latch(t.Context(), time.Second, prefix+"a")
			noError(t, err)

			noError(t, cl.Revoke(timeoutContext(t, 100*time.Millisecond), lease))
			wantKeys(t, cl, nil, prefix)
		}
	})
}

// putWithKeyLease puts a key with a TTL, and turns that into a lease.
func putWithKeyLease(t *testing.T, cl *client.Client, key string) (lease uint64) {
	_, err := cl.Put(t.Context(), key, nil, client.WithTTL(time.Hour))
	noError(t, err)
	kv, err := cl.Get(t.Context(), key)
	noError(t, err)
	_, err = cl.KeepAlive(t.Context(), kv.Lease)
	noError(t, err)
	return kv.Lease
}
