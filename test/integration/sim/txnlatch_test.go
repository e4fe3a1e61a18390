package sim

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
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
		defer keepLatching(t, c, moved, 50*time.Millisecond)()

		txn := client.Txn{Then: []client.Op{client.OpPut(home, nil), client.OpPut(moved, nil)}}
		if _, err := cl.Txn(timeoutContext(t, time.Second), txn); err != nil {
			t.Errorf("the transaction starves: %v", err)
		}
	})
}

// keepLatching has two clients latch a key in turns, without a gap, until stop is called.
func keepLatching(t *testing.T, c *Cluster, key string, turn time.Duration) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	var holders sync.WaitGroup
	for _, host := range []string{"a", "b"} {
		other := c.Connect(host, client.Config{})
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

// TestTransactWhileLeasesExpire: one retry is enough for a transaction over a range in which leases keep expiring, and all their
// keys are deleted in the end.
func TestTransactWhileLeasesExpire(t *testing.T) {
	const leases, ttl, interval = 200, 5 * time.Second, 20 * time.Millisecond
	withSettledCluster(t, Config{Shards: 2}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		began := time.Now()
		for i := range leases {
			lease, err := cl.Grant(t.Context(), ttl)
			noError(t, err)
			_, err = cl.Put(t.Context(), fmt.Sprint("members/", i), nil, client.WithLease(lease))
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

// TestRevokeAmongLatches: the key of a revoked lease gets its turn among latches, and the keys of other leases do not wait for it.
func TestRevokeAmongLatches(t *testing.T) {
	const turn = time.Second
	withSettledCluster(t, Config{Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		leases := make(map[string]uint64)
		for _, key := range []string{"k/latched", "k/free"} {
			lease, err := cl.Grant(t.Context(), time.Hour)
			noError(t, err)
			_, err = cl.Put(t.Context(), key, nil, client.WithLease(lease))
			noError(t, err)
			leases[key] = lease
		}
		defer keepLatching(t, c, "k/latched", turn)()

		revoked := make(chan error, 1)
		go func() { revoked <- cl.Revoke(timeoutContext(t, 2*turn+turn/2), leases["k/latched"]) }()
		time.Sleep(100 * time.Millisecond)
		noError(t, cl.Revoke(timeoutContext(t, 100*time.Millisecond), leases["k/free"]))
		wantKeys(t, cl, []string{"k/latched"}, "k/")

		noError(t, <-revoked)
		wantKeys(t, cl, nil, "k/")
	})
}
