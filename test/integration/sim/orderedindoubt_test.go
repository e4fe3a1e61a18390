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

// contend lets all clients write two keys, so that the shards of both order their next blind transactions.
func contend(t *testing.T, f *txnFleet, a, b string) {
	var load sync.WaitGroup
	for _, cl := range f.clients {
		load.Go(func() {
			keys := []string{a, b}
			for range 20 {
				slices.Reverse(keys)
				if err := f.putAll(cl, false /* conditional */, keys...); err != nil {
					t.Error(err)
				}
			}
		})
	}
	load.Wait()
	time.Sleep(300 * time.Millisecond)
}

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

		if ordered {
			contend(t, f, anchorKey, key(0))
		}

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
	for _, ordered := range []bool{false, true} {
		t.Run(fmt.Sprint("ordered=", ordered), func(t *testing.T) {
			withWriteInDoubt(t, ordered, func(t *testing.T, f *txnFleet, key func(int) string) {
				cl := f.clients[1]
				f.running.Go(func() { _, _ = cl.Txn(f.ctx, client.Txn{Then: []client.Op{client.OpPut(key(0), nil)}}) })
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

// A transaction in doubt locks its own keys, and at most the keys of transactions that follow within 250 ms.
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

// TestFollowersLeaveRoom: the transactions that share a key with one in doubt do not use up the intents of their shard.
func TestFollowersLeaveRoom(t *testing.T) {
	withWriteInDoubt(t, true /* ordered */, func(t *testing.T, f *txnFleet, key func(int) string) {
		tag := f.keysApart(1, uniformKey, 2, 3)[0] // on shard 1
		ctx := timeoutContext(t, 260*time.Millisecond)
		var callers sync.WaitGroup
		for i := range 128 {
			txn := client.Txn{Then: []client.Op{client.OpPut(key(0), nil), client.OpPut(fmt.Sprintf("{%s}/%d", tag, i), nil)}}
			callers.Go(func() {
				for ctx.Err() == nil {
					_, _ = f.clients[1+i%4].Txn(ctx, txn) // it fails once it may no longer follow
				}
			})
		}
		callers.Wait()
		time.Sleep(500 * time.Millisecond)

		txn := client.Txn{Then: []client.Op{client.OpPut(fmt.Sprintf("{%s}/cold", tag), nil), client.OpPut(key(9999), nil)}}
		if _, err := f.clients[5].Txn(timeoutContext(t, 250*time.Millisecond), txn); err != nil {
			t.Errorf("a transaction on unused keys has failed: %v", err)
		}
	})
}

// TestResultsDelayNoOtherTxn: a transaction whose results depend on one in doubt does not hold up its client's other transactions.
func TestResultsDelayNoOtherTxn(t *testing.T) {
	withWriteInDoubt(t, true /* ordered */, func(t *testing.T, f *txnFleet, key func(int) string) {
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

// TestNewLeaderLatchesNoWaitingCommit: a committed transaction waits for two in doubt, on one key each, when its shard's leader
// crashes. Once one of them is resolved, the new leader accepts transactions on that key.
func TestNewLeaderLatchesNoWaitingCommit(t *testing.T) {
	var stall atomic.Int64
	cfg := Config{Nodes: 3, Shards: 3, OnTxnStep: func(_ string, step shard.TxnStep) {
		if step == twophase.StepDecide {
			time.Sleep(time.Duration(stall.Swap(0)))
		}
	}}
	withTxnFleet(t, cfg, 6, func(t *testing.T, f *txnFleet) {
		anchor, tag := f.keysApart(1, uniformKey, 1, 2)[0], f.keysApart(1, uniformKey, 1, 3)[0]
		stuck, freed := "{"+tag+"}/stuck", "{"+tag+"}/freed"
		contend(t, f, anchor, stuck)

		var inDoubt sync.WaitGroup
		defer inDoubt.Wait()
		for i, key := range []string{stuck, freed} {
			stall.Store(int64(9*time.Second) / int64(1+2*i))
			inDoubt.Go(func() { _ = f.putAll(f.clients[i], false /* conditional */, fmt.Sprintf("{%s}/%d", anchor, i), key) })
			time.Sleep(20 * time.Millisecond)
		}
		noError(t, f.putAll(f.clients[2], false /* conditional */, "{"+anchor+"}/follower", stuck, freed))
		time.Sleep(200 * time.Millisecond)

		f.Crash(f.leaderOfShard(2))
		time.Sleep(3500 * time.Millisecond)
		began := time.Now()
		err := f.putAll(f.clients[3], true /* conditional */, f.keysApart(1, uniformKey, 2, 3)[0], freed)
		if took := time.Since(began); err != nil || took > time.Second {
			t.Errorf("a transaction on a key without intents took %v: %v", took, err)
		}
	})
}

// TestWaitingCommitIsListed: an operator sees that a write which waits for a transaction in doubt is committed.
func TestWaitingCommitIsListed(t *testing.T) {
	withWriteInDoubt(t, true /* ordered */, func(t *testing.T, f *txnFleet, key func(int) string) {
		noError(t, f.putAll(f.clients[1], false /* conditional */, f.keysApart(1, uniformKey, 2, 3)[0], key(0)))
		time.Sleep(time.Second)

		admin := f.clients[2].Admin()
		txns, err := admin.PendingTxns(f.ctx)
		noError(t, err)
		txns = slices.DeleteFunc(txns, func(txn client.TxnInfo) bool { return txn.Anchor != 1 })
		if len(txns) != 1 || txns[0].State.String() != "decided" {
			t.Fatalf("got %+v, want one decided transaction", txns)
		}
		if resolved, err := admin.ResolveTxns(f.ctx, txns[0].ID); len(resolved) != 1 || !resolved[0].Committed {
			t.Errorf("resolving it returns %+v and %v, want it committed", resolved, err)
		}
	})
}
