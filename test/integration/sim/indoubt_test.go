package sim

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/twophase"
)

// withWriteInDoubt runs a test while a blind transaction of shard 3 is in doubt for 5 s. Its only key on shard 2 is key(0), and
// all other key(i) are on shard 2 too.
func withWriteInDoubt(t *testing.T, test func(t *testing.T, f *txnFleet, key func(int) string)) {
	var stall atomic.Bool
	cfg := Config{Nodes: 3, Shards: 3, OnTxnStep: func(_ string, step shard.TxnStep) {
		if step == twophase.StepDecide && stall.CompareAndSwap(true, false) {
			time.Sleep(5 * time.Second)
		}
	}}
	withTxnFleet(t, cfg, 6, func(t *testing.T, f *txnFleet) {
		anchorKey := f.keysApart(1, uniformKey, 1, 2)[0]
		tag := f.keysApart(1, uniformKey, 1, 3)[0]
		key := func(i int) string { return fmt.Sprintf("{%s}/%d", tag, i) }

		var load sync.WaitGroup
		stall.Store(true)
		load.Go(func() { _ = f.putAll(f.clients[0], false /* conditional */, anchorKey, key(0)) })
		defer load.Wait()
		time.Sleep(20 * time.Millisecond)
		test(t, f, key)
	})
}

// A single-shard transaction that meets a transaction in doubt does not delay its client's puts of other keys.
func TestPutPassesBlockedTxn(t *testing.T) {
	withWriteInDoubt(t, func(t *testing.T, f *txnFleet, key func(int) string) {
		cl := f.clients[1]
		f.running.Go(func() { _, _ = cl.Txn(f.ctx, client.Txn{Then: []client.Op{client.OpPut(key(0), nil)}}) })
		time.Sleep(50 * time.Millisecond)

		began := time.Now()
		_, err := cl.Put(f.ctx, key(1000), nil)
		if took := time.Since(began); err != nil || took > 50*time.Millisecond {
			t.Errorf("the put of an unrelated key took %v (%v), want at most 50ms", took, err)
		}
	})
}

// A transaction in doubt locks its own keys, but not the keys of transactions that have given up on it.
func TestDoubtDoesNotSpread(t *testing.T) {
	withWriteInDoubt(t, func(t *testing.T, f *txnFleet, key func(int) string) {
		const steps = 30
		began := time.Now()
		for i := range steps {
			ctx, cancel := context.WithTimeout(f.ctx, 100*time.Millisecond)
			_, _ = f.clients[1].Txn(ctx, client.Txn{Then: []client.Op{client.OpPut(key(i), nil), client.OpPut(key(i+1), nil)}})
			<-ctx.Done()
			cancel()
		}

		wrote := time.Since(began)
		intents := f.Metric(f.leaderOfShard(2), "kvd_txn_prepared", "")
		_, err := f.clients[2].Get(timeoutContext(t, 500*time.Millisecond), key(steps))
		if err != nil {
			t.Errorf("a key that was first written %v after the transaction in doubt is unreadable, with %v intents: %v", wrote, intents, err)
		}
	})
}

// TestResultsDelayNoOtherTxn: a transaction whose results depend on one in doubt does not hold up its client's other transactions.
func TestResultsDelayNoOtherTxn(t *testing.T) {
	withWriteInDoubt(t, func(t *testing.T, f *txnFleet, key func(int) string) {
		tag := f.keysApart(1, uniformKey, 2, 3)[0] // on shard 1
		other := func(i int) string { return fmt.Sprintf("{%s}/%d", tag, i) }
		cl := f.clients[1]

		var callers sync.WaitGroup
		defer callers.Wait()
		for i := range 20 {
			f.running.Go(func() {
				_, _ = cl.Txn(f.ctx, client.Txn{Then: []client.Op{client.OpDelete(key(0)), client.OpPut(other(i), nil)}})
			})
			callers.Go(func() {
				began := time.Now()
				err := f.putAll(cl, false /* conditional */, key(100+i), other(100+i))
				if took := time.Since(began); err != nil || took > 250*time.Millisecond {
					t.Errorf("a transaction on unused keys took %v: %v", took, err)
				}
			})
			time.Sleep(5 * time.Millisecond)
		}
	})
}
