package sim

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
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

// TestLatchOutlastsWaitForOtherShard: a retry succeeds although its client has spent most of the latch's time on the first shard
// waiting for the second.
func TestLatchOutlastsWaitForOtherShard(t *testing.T) {
	withSettledCluster(t, Config{Shards: 2}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		hot, busy := tagOnShard(m, 1), tagOnShard(m, 2)
		defer keepPutting(t, c, hot)()
		other := c.Connect("other", client.Config{})

		runs := 0
		_, err := cl.Transact(t.Context(), func(tx *client.Tx) error {
			runs++
			noError(t, readPrefixIn(tx, hot))
			time.Sleep(200 * time.Millisecond) // so the next latch lasts 0.8 s

			if runs == 1 {
				_, err := other.Latch(t.Context(), 190*time.Millisecond, busy) // expires after 0.76 s
				noError(t, err)
			}
			return tx.Put(busy, nil)
		})

		noError(t, err)
		if runs != 2 {
			t.Errorf("got %d runs, want 2", runs)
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
		leases := make(map[string]uint64)
		for _, key := range []string{"k/latched", "k/free"} {
			_, err := cl.Put(t.Context(), key, nil, client.WithTTL(time.Hour))
			noError(t, err)
			kv, err := cl.Get(t.Context(), key)
			noError(t, err)
			_, err = cl.KeepAlive(t.Context(), kv.Lease) // turns the TTL into a lease
			noError(t, err)
			leases[key] = kv.Lease
		}
		defer keepLatching(t, c, "k/latched", clients, turn)()

		revoked := make(chan error, 1)
		go func() { revoked <- cl.Revoke(timeoutContext(t, clients*turn+turn/2), leases["k/latched"]) }()
		time.Sleep(100 * time.Millisecond)
		noError(t, cl.Revoke(timeoutContext(t, 100*time.Millisecond), leases["k/free"]))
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
