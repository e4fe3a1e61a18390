package sim

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/shard/twophase"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// These tests check that requests for hot keys get their turns.

// withZonedFleet is withTxnFleet with round trips of 2 ms and syncs of 5 ms. Node n1 leads shard 1, and so on.
func withZonedFleet(t *testing.T, clients int, test func(t *testing.T, f *txnFleet)) {
	withTxnFleet(t, Config{Nodes: 3, Shards: 3}, clients, func(t *testing.T, f *txnFleet) {
		f.Net.SetDefaultLatency(time.Millisecond)
		f.setSyncDelays(5 * time.Millisecond)
		test(t, f)
	})
}

// updateSlowly returns a load that reads and writes the keys in a Transact whose function also works for some time.
func updateSlowly(work time.Duration, keys ...string) txnLoad {
	return func(f *txnFleet, cl *client.Client) error {
		_, err := cl.Transact(f.ctx, func(tx *client.Tx) error {
			for _, key := range keys {
				if _, err := tx.Get(key); err != nil && !errors.Is(err, client.ErrNotFound) {
					return err
				}
				if err := tx.Put(key, nil); err != nil {
					return err
				}
			}
			time.Sleep(work)
			return nil
		})
		return err
	}
}

func putBlindly(keys ...string) txnLoad {
	return func(f *txnFleet, cl *client.Client) error { return f.putAll(cl, false /* conditional */, keys...) }
}

// wantServed runs an operation of the first client.
func (f *txnFleet) wantServed(limit time.Duration, op txnLoad) {
	began := time.Now()
	err := op(f, f.clients[0])
	if took := time.Since(began); err != nil || took > limit {
		f.t.Errorf("the request was not served in time: got %v after %v, want success within %v", err, took, limit)
	}
}

// A transaction that may have been executed, because its coordinator has crashed, gets a key for which client latches queue.
func TestResentTxnGetsItsTurn(t *testing.T) {
	withZonedFleet(t, 5, func(t *testing.T, f *txnFleet) {
		hot, own := f.keyOn(1, "stock"), f.keyOn(2, "order")
		f.start(f.clients[1:], 0, updateSlowly(10*time.Millisecond, hot))
		time.Sleep(500 * time.Millisecond)
		f.wantServed(time.Second, putBlindly(own, hot))

		var resent sync.WaitGroup
		resent.Go(func() { f.wantServed(3*time.Second, putBlindly(own, hot)) })
		time.Sleep(500 * time.Microsecond)
		f.Crash(f.leaderOfShard(2))
		resent.Wait()
	})
}

// The commit of a Transact is resent after a crash of its coordinator, so its client cannot take a latch for it.
func TestResentCommitGetsItsTurn(t *testing.T) {
	for _, unary := range []bool{false, true} {
		withZonedFleet(t, 5, func(t *testing.T, f *txnFleet) {
			hot, own := f.keyOn(1, "stock"), f.keyOn(2, "order")
			f.clients[0] = f.Connect("resender", client.Config{Unary: unary})
			put(t, f.clients[0], own, "")
			f.start(f.clients[1:], 0, updateSlowly(10*time.Millisecond, hot))
			time.Sleep(500 * time.Millisecond)

			commits := make(chan struct{})
			signal := sync.OnceFunc(func() { close(commits) })
			var resent sync.WaitGroup
			resent.Go(func() {
				f.wantServed(3*time.Second, func(f *txnFleet, cl *client.Client) error {
					_, err := cl.Transact(f.ctx, func(tx *client.Tx) error {
						defer signal()
						_, err := tx.Get(own)
						return errors.Join(err, tx.Put(own, nil), tx.Put(hot, nil))
					})
					return err
				})
			})
			<-commits
			time.Sleep(500 * time.Microsecond)
			f.Crash(f.leaderOfShard(2))
			resent.Wait()
		})
	}
}

// A put keeps its place in a queue of about 8 s, although its client resends it meanwhile.
func TestPutGetsThroughLongQueue(t *testing.T) {
	withTxnFleet(t, Config{Nodes: 3, Shards: 1}, 81, func(t *testing.T, f *txnFleet) {
		f.start(f.clients[1:], 0, updateSlowly(100*time.Millisecond, "stock"))
		time.Sleep(6 * time.Second)
		put(t, f.clients[0], "other", "") // its age is now
		f.wantServed(12*time.Second, func(_ *txnFleet, cl *client.Client) error {
			_, err := cl.Put(timeoutContext(t, 20*time.Second), "stock", nil)
			return err
		})
	})
}

// A transaction gets two keys, although its latch on the first expires during the wait for the second.
func TestTxnGetsThroughTwoQueues(t *testing.T) {
	const work = 10 * time.Millisecond
	withZonedFleet(t, 83, func(t *testing.T, f *txnFleet) {
		low, high := f.keyOn(1, "account"), f.keyOn(2, "stock")
		f.start(f.clients[1:3], 0, updateSlowly(work, low))
		f.start(f.clients[3:], 0, updateSlowly(2*work, high))
		time.Sleep(3 * time.Second)
		put(t, f.clients[0], "other", "") // its age is now
		f.wantServed(6*time.Second, updateSlowly(work, low, high))
		f.wantServed(6*time.Second, putBlindly(low, high))
	})
}

// The writers of hot keys return to their rate after a node has paused, and after a restart.
func TestHotWritersRecover(t *testing.T) {
	withZonedFleet(t, 50, func(t *testing.T, f *txnFleet) {
		load := f.start(f.clients, 0, putHotKeys)
		time.Sleep(500 * time.Millisecond)
		before := len(load.measure(t, time.Second))
		wantRecovery := func(event string) {
			time.Sleep(time.Second)
			if after := len(load.measure(t, time.Second)); after < before/2 {
				t.Errorf("got %d transactions per second after a %s, want at least half of %d", after, event, before)
			}
		}

		f.Net.SetPaused("n1", true)
		time.Sleep(200 * time.Millisecond)
		f.Net.SetPaused("n1", false)
		wantRecovery("pause")

		f.StopNode("n1")
		f.StartNode("n1")
		wantRecovery("restart")
	})
}

// The turns of a coordinator that hangs do not each hold the key until they expire.
func TestLostCoordinatorLeavesQueue(t *testing.T) {
	withZonedFleet(t, 41, func(t *testing.T, f *txnFleet) {
		hot := f.keyOn(1, "hot")
		for i := range 40 {
			f.start(f.clients[1+i:2+i], 0, putBlindly(f.keyOn(2, fmt.Sprint("own", i)), hot))
		}
		time.Sleep(time.Second)
		put(t, f.clients[0], "other", "") // its age is now

		f.Net.SetPaused("n2", true)
		defer f.Net.SetPaused("n2", false)
		f.wantServed(4*time.Second, putBlindly(f.keyOn(3, "own"), hot))
	})
}

// More transactions wait for a key in doubt than a peer has handlers. Those on other keys still get their turns.
func TestWaitersLeaveHandlers(t *testing.T) {
	withSlowAnchor(t, 12, func(t *testing.T, f *txnFleet, key func(uint32, int) string) {
		ctx, cancel := context.WithCancel(f.ctx)
		defer cancel()
		waiters := &txnFleet{Cluster: f.Cluster, ctx: ctx}
		for i := range 1100 {
			f.running.Go(func() { _ = putBlindly(key(1, 100+i), key(2, 0))(waiters, f.clients[1+i%11]) })
		}
		time.Sleep(200 * time.Millisecond)

		var others sync.WaitGroup
		for i := range 4 {
			others.Go(func() { f.wantServed(250*time.Millisecond, putBlindly(key(1, i), key(2, 1))) })
		}
		others.Wait()
	})
}

// A client whose map does not show a handover yet also latches its keys on the destination.
func TestLatchFollowsHandover(t *testing.T) {
	var lastStep atomic.Value
	cfg := Config{Nodes: 3, Shards: 1, OnTxnStep: func(_ string, step shard.TxnStep) {
		if step == replica.StepCopied || step == twophase.StepDecide {
			lastStep.Store(string(step))
			time.Sleep(500 * time.Millisecond)
		}
	}}
	withTxnFleet(t, cfg, 1, func(t *testing.T, f *txnFleet) {
		_, _, err := f.clients[0].Admin().Reshard(f.ctx, client.ShardChange{Add: 1}, false)
		noError(t, err)
		poll.Eventually(t, time.Minute, time.Millisecond, poll.True("the copy", func() bool { return lastStep.Load() != nil }))
		time.Sleep(400 * time.Millisecond)
		cl := f.Connect("late", client.Config{})
		put(t, cl, "key", "")

		poll.Eventually(t, time.Minute, time.Millisecond, poll.True("the handover", func() bool { return lastStep.Load() == twophase.StepDecide }))
		held, _, err := cl.Internal().LatchKeys(f.ctx, time.Second, "key")
		noError(t, err)
		defer func() { _ = cl.Internal().ReleaseLatch(f.ctx, held) }()
		time.Sleep(time.Second)
		if got := f.Metric(f.leaderOfShard(2), "kvd_txn_latches", "2"); got != 1 {
			t.Errorf("got %v latches on the destination, want 1", got)
		}
	})
}

// A write reports the version that it has replaced, while other transactions share its key.
func TestResultsOnSharedKey(t *testing.T) {
	withTxnFleet(t, Config{Nodes: 3, Shards: 2}, 8, func(t *testing.T, f *txnFleet) {
		var replaced sync.Map // revisions of the shared key
		took := f.start(f.clients, 0, func(f *txnFleet, cl *client.Client) error {
			txn := client.Txn{Then: []client.Op{client.OpPut(f.keyOn(1, "hot"), nil, client.WithPrev())}}
			if rand.N(4) > 0 {
				txn.Then = append(txn.Then, client.OpPut(f.keyOn(2, fmt.Sprint(uniformKey())), nil))
			}
			res, err := cl.Txn(f.ctx, txn)
			if err != nil || res.Results[0].KV == nil {
				return err
			}
			if other, known := replaced.LoadOrStore(res.Results[0].KV.ModRevision, res.Revision); known {
				return fmt.Errorf("the writes at %d and %d have both replaced %+v", other, res.Revision, res.Results[0].KV)
			}
			return nil
		}).measure(t, 200*time.Millisecond)
		if len(took) < 200 {
			t.Errorf("got %d writes, want at least 200", len(took))
		}
	})
}

// The first key that a Transact writes chooses its anchor.
func TestTransactAnchorsAtFirstWrite(t *testing.T) {
	withTxnFleet(t, Config{Nodes: 3, Shards: 3}, 1, func(t *testing.T, f *txnFleet) {
		const count = 50
		for range count {
			noError(t, f.transact(f.clients[0], true /* writes */, f.keyOn(2, "b"), f.keyOn(1, "a"), f.keyOn(3, "c")))
		}
		if got := f.Metric(f.leaderOfShard(2), "kvd_txn_attempts_total", "executed"); got < count {
			t.Errorf("the shard of the first key has coordinated %v transactions, want %d", got, count)
		}
	})
}

// Under load, a shard goes down for good. Transactions without a key on it do not notice.
func TestUnrelatedShardLosesQuorum(t *testing.T) {
	withTxnFleet(t, Config{Nodes: 9, Shards: 3}, 24, func(t *testing.T, f *txnFleet) {
		victims := f.replicasByShard()[1]
		hot := f.start(f.clients[:8], 0, putBlindly(f.keyOn(2, "hot"), f.keyOn(3, "hot")))
		cold := f.start(f.clients[8:], 0, func(f *txnFleet, cl *client.Client) error {
			return f.putAll(cl, true /* conditional */, f.keysApart(2, uniformKey, 1)...)
		})
		time.Sleep(100 * time.Millisecond)

		hot.measuring.Store(true)
		for _, node := range victims {
			f.Net.Crash(node)
		}
		took := slices.Concat(cold.measure(t, 300*time.Millisecond), hot.measure(t, 0))
		if slowest := slices.Max(took); slowest > 100*time.Millisecond {
			t.Errorf("a transaction took %v, want at most 100ms", slowest)
		}
	})
}
