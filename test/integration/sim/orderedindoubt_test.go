package sim

import (
	"context"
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

// withWriteInDoubt runs a test while a blind transaction of shard 3 is in doubt for 5 s. Its only key on shard 2 is key(0), and
// all other key(i) are on shard 2 too. If it is ordered, a short contended load has preceded it.
func withWriteInDoubt(t *testing.T, ordered bool, test func(t *testing.T, f *txnFleet, key func(int) string)) {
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
		for i := 0; ordered && i < len(f.clients); i++ {
			load.Go(func() {
				keys := []string{anchorKey, key(0)}
				for range 20 {
					slices.Reverse(keys)
					if err := f.putAll(f.clients[i], false /* conditional */, keys...); err != nil {
						t.Error(err)
					}
				}
			})
		}
		load.Wait()
		time.Sleep(300 * time.Millisecond)

		stall.Store(true)
		load.Go(func() { _ = f.putAll(f.clients[0], false /* conditional */, anchorKey, key(0)) })
		defer load.Wait()
		time.Sleep(20 * time.Millisecond)
		test(t, f, key)
	})
}

// A single-shard transaction that meets a transaction in doubt does not delay its client's puts of other keys.
func TestPutPassesBlockedTxn(t *testing.T) {
	for _, ordered := range []bool{false, true} {
		t.Run(fmt.Sprint("ordered=", ordered), func(t *testing.T) {
			withWriteInDoubt(t, ordered, func(t *testing.T, f *txnFleet, key func(int) string) {
				cl := f.clients[1]
				f.running.Go(func() { _, _ = cl.Txn(f.ctx, client.Txn{Then: []client.Op{client.OpDelete(key(0))}}) })
				time.Sleep(50 * time.Millisecond)

				began := time.Now()
				_, err := cl.Put(f.ctx, key(1000), nil)
				if took := time.Since(began); err != nil || took > 50*time.Millisecond {
					t.Errorf("the put of an unrelated key took %v (%v), want at most 50ms", took, err)
				}
			})
		})
	}
}

// A transaction in doubt locks its own keys, and at most those of the transactions that follow within 250 ms.
func TestDoubtDoesNotSpread(t *testing.T) {
	withWriteInDoubt(t, true /* ordered */, func(t *testing.T, f *txnFleet, key func(int) string) {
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
