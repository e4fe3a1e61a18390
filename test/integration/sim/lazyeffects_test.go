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
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/twophase"
)

// The keys of a lease include those that an acknowledged cross-shard transaction has attached.
func TestLeaseKeysAfterTxn(t *testing.T) {
	withTxnFleet(t, Config{Nodes: 3, Shards: 2}, 1, func(t *testing.T, f *txnFleet) {
		cl := f.clients[0]
		keys := f.keysApart(2, uniformKey)
		lease, err := cl.Grant(f.ctx, time.Minute)
		noError(t, err)
		_, err = cl.Txn(f.ctx, client.Txn{Then: []client.Op{
			client.OpPut(keys[0], nil, client.WithLease(lease)),
			client.OpPut(keys[1], nil, client.WithLease(lease)),
		}})
		noError(t, err)

		time.Sleep(50 * time.Millisecond)
		info, err := cl.LeaseState(f.ctx, lease)
		noError(t, err)
		slices.Sort(keys)
		if !slices.Equal(info.Keys, keys) {
			t.Errorf("50ms after the commit, the lease has the keys %q, want %q", info.Keys, keys)
		}
	})
}

// A waiting consumer gets a message as soon as the cross-shard transaction that pushes it has committed.
func TestConsumerWakesAfterTxn(t *testing.T) {
	withTxnFleet(t, Config{Nodes: 3, Shards: 2}, 2, func(t *testing.T, f *txnFleet) {
		producer, consumer := openSession(t, f.clients[0]), openSession(t, f.clients[1])
		defer producer.Close(f.ctx)
		defer consumer.Close(f.ctx)
		popped := make(chan error, 1)
		f.running.Go(func() {
			_, err := consumer.Queue("jobs").Pop(f.ctx)
			popped <- err
		})
		time.Sleep(200 * time.Millisecond)

		push, err := producer.Queue("jobs").PushOps(f.ctx, []byte("job"))
		noError(t, err)
		order := f.keysApart(1, uniformKey, f.shardOf("queue/{jobs}/"))[0]
		_, err = f.clients[0].Txn(f.ctx, client.Txn{Then: append([]client.Op{client.OpPut(order, nil)}, push...)})
		noError(t, err)

		committed := time.Now()
		noError(t, <-popped)
		if took := time.Since(committed); took > 10*time.Millisecond {
			t.Errorf("the consumer got the message %v after the commit, want at most 10ms", took)
		}
	})
}

// Compact drops the versions that an acknowledged cross-shard transaction has replaced.
func TestCompactAfterTxn(t *testing.T) {
	withTxnFleet(t, Config{Nodes: 3, Shards: 2}, 1, func(t *testing.T, f *txnFleet) {
		cl := f.clients[0]
		keys := f.keysApart(2, uniformKey)
		_, err := cl.Put(f.ctx, keys[1], []byte("old"))
		noError(t, err)
		res, err := cl.Txn(f.ctx, client.Txn{Then: []client.Op{client.OpPut(keys[0], nil), client.OpPut(keys[1], nil)}})
		noError(t, err)

		time.Sleep(50 * time.Millisecond)
		oldest, err := cl.Admin().Compact(f.ctx, client.Compaction{Before: res.Revision})
		noError(t, err)
		time.Sleep(time.Second)
		if kv, err := cl.Get(f.ctx, keys[1], client.AtRevision(oldest-1)); !errors.Is(err, client.ErrCompacted) {
			t.Errorf("below the oldest revision that Compact has returned, got %q (%v), want %v", kv.Value, err, client.ErrCompacted)
		}
	})
}

// A key stays available while a transaction that does not have it is in doubt.
func TestDoubtSparesOtherKeys(t *testing.T) {
	withWriteInDoubt(t, func(t *testing.T, f *txnFleet, key func(int) string) {
		both := client.Txn{Then: []client.Op{client.OpPut(key(0), nil), client.OpPut(key(1), nil)}}
		_, _ = f.clients[1].Txn(timeoutContext(t, 100*time.Millisecond), both)
		time.Sleep(300 * time.Millisecond)

		began := time.Now()
		noError(t, f.putAll(f.clients[2], false /* conditional */, key(1), key(2)))
		if took := time.Since(began); took > 250*time.Millisecond {
			t.Errorf("a transaction without a key of the one in doubt took %v, want at most 250ms", took)
		}
	})
}

// A transaction in doubt does not slow down the blind writes of unrelated hot keys.
func TestDoubtSparesHotKeys(t *testing.T) {
	for _, hasFollower := range []bool{false, true} {
		t.Run(fmt.Sprint("follower=", hasFollower), func(t *testing.T) {
			withWriteInDoubt(t, func(t *testing.T, f *txnFleet, key func(int) string) {
				if hasFollower {
					f.running.Go(func() { _ = f.putAll(f.clients[1], false /* conditional */, key(0)) })
				}
				time.Sleep(300 * time.Millisecond)

				hotKeys := []string{key(100), f.keysApart(1, uniformKey, 2, 3)[0]}
				ctx, stop := context.WithCancel(f.ctx)
				load := &txnFleet{Cluster: f.Cluster, ctx: ctx, owners: f.owners}
				defer load.running.Wait()
				defer stop()
				hot := load.start(slices.Repeat(f.clients[2:], 4), 0, func(f *txnFleet, cl *client.Client) error {
					return f.putAll(cl, false /* conditional */, hotKeys...)
				})
				time.Sleep(100 * time.Millisecond)
				took := hot.measure(t, 600*time.Millisecond)
				t.Logf("%d transactions, median %v, slowest %v", len(took), took[len(took)/2], took[len(took)-1])
				if slowest := took[len(took)-1]; slowest > 250*time.Millisecond {
					t.Errorf("a transaction on unrelated keys took %v, want at most 250ms", slowest)
				}
			})
		})
	}
}

// A cluster is empty for a restore once an acknowledged cross-shard transaction has deleted its last keys.
func TestRestoreAfterTxn(t *testing.T) {
	withTxnFleet(t, Config{Nodes: 3, Shards: 2}, 1, func(t *testing.T, f *txnFleet) {
		cl := f.clients[0]
		keys := f.keysApart(2, uniformKey)
		noError(t, f.putAll(cl, false /* conditional */, keys...))
		_, err := cl.Transact(f.ctx, func(tx *client.Tx) error { return errors.Join(tx.Delete(keys[0]), tx.Delete(keys[1])) })
		noError(t, err)

		time.Sleep(50 * time.Millisecond)
		noError(t, cl.Admin().BeginRestore(f.ctx, 1 /* above */))
	})
}

// A lease can be inspected while a transaction on one of its keys is in doubt.
func TestLeaseStateInDoubt(t *testing.T) {
	var stall atomic.Bool
	cfg := Config{Nodes: 3, Shards: 2, OnTxnStep: func(_ string, step shard.TxnStep) {
		if step == twophase.StepDecide && stall.CompareAndSwap(true, false) {
			time.Sleep(5 * time.Second)
		}
	}}
	withTxnFleet(t, cfg, 2, func(t *testing.T, f *txnFleet) {
		cl := f.clients[0]
		keys := f.keysApart(2, uniformKey)
		lease, err := cl.Grant(f.ctx, time.Minute)
		noError(t, err)
		_, err = cl.Put(f.ctx, keys[1], nil, client.WithLease(lease))
		noError(t, err)

		var load sync.WaitGroup
		defer load.Wait()
		stall.Store(true)
		load.Go(func() { _ = f.putAll(cl, false /* conditional */, keys...) })
		time.Sleep(20 * time.Millisecond)

		began := time.Now()
		_, err = f.clients[1].LeaseState(timeoutContext(t, 2*time.Second), lease)
		if err != nil {
			t.Errorf("LeaseState failed after %v: %v", time.Since(began), err)
		}
	})
}

// The TTL of a key ends with the acknowledged transaction that overwrites the key, also after a renewal has made it a lease.
func TestKeyTTLAfterTxn(t *testing.T) {
	withTxnFleet(t, Config{Nodes: 3, Shards: 2}, 1, func(t *testing.T, f *txnFleet) {
		cl := f.clients[0]
		keys := f.keysApart(2, uniformKey)
		state := func(id uint64) error { _, err := cl.LeaseState(f.ctx, id); return err }
		renew := func(id uint64) error { _, err := cl.KeepAlive(f.ctx, id); return err }

		for name, test := range map[string]struct{ before, after func(uint64) error }{
			"state of a TTL":     {state, state},
			"renewal of a TTL":   {state, renew},
			"state of a lease":   {renew, state},
			"renewal of a lease": {renew, renew},
		} {
			_, err := cl.Put(f.ctx, keys[1], nil, client.WithTTL(time.Minute))
			noError(t, err)
			kv, err := cl.Get(f.ctx, keys[1])
			noError(t, err)
			noError(t, test.before(kv.Lease))
			time.Sleep(time.Second)
			_, err = cl.Txn(f.ctx, client.Txn{Then: []client.Op{client.OpPut(keys[0], nil), client.OpPut(keys[1], nil)}})
			noError(t, err)

			time.Sleep(50 * time.Millisecond)
			if err := test.after(kv.Lease); !errors.Is(err, client.ErrLeaseNotFound) {
				t.Errorf("%s: got %v 50ms after the commit, want ErrLeaseNotFound", name, err)
			}
		}
	})
}
