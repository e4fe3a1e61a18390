package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/twophase"
	"github.com/kvd-io/kvd/test/harness/check"
)

// TestTxnsOfLostShard partitions a majority of the replicas of the anchor, which is the shard that decides a transaction,
// while the transaction is prepared. Operators must still get what the other shard knows about the transaction, with an
// error that names the missing shard. When the majority is back, the transaction must be resolved.
func TestTxnsOfLostShard(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var lose atomic.Pointer[[]string]
		var c *Cluster
		c = Start(t, Config{Nodes: 4, OnTxnStep: func(_ string, step shard.TxnStep) {
			if lost := lose.Load(); step == twophase.StepDecide && lost != nil && lose.CompareAndSwap(lost, nil) {
				c.Net.Partition(*lost, []string{"n1", "n2", "n3", "n4", "reader", "app"})
			}
		}})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)

		reader := c.Connect("reader", client.Config{})
		m, err := reader.Admin().ClusterMap(timeoutContext(t, recoverTimeout))
		if err != nil {
			t.Fatal(err)
		}
		keyByShard := check.KeyPerShard(m, "key")
		keys := []string{keyByShard[1], keyByShard[2]} // shard 1 is the anchor
		if len(slices.Compact(slices.Sorted(slices.Values(slices.Concat(m.Shards[0].Replicas, m.Shards[1].Replicas))))) != 4 {
			t.Fatalf("the shards are on the same nodes: %v", m.Shards)
		}

		lost := majorityToLose(m.Shards[0].Replicas, m.Shards[1].Replicas)
		lose.Store(&lost)
		txnCtx, endTxn := context.WithTimeout(t.Context(), 10*time.Second)
		defer endTxn()
		if _, err := c.Connect("app", client.Config{}).Txn(txnCtx, client.Txn{Then: []client.Op{
			client.OpPut(keys[0], []byte("1")), client.OpPut(keys[1], []byte("1")),
		}}); err == nil {
			t.Error("a shard without a quorum has decided the transaction")
		}

		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		pending, err := reader.Admin().PendingTxns(ctx)
		if len(pending) != 1 || pending[0].State != "prepared" || pending[0].Shard != 2 || !slices.Equal(pending[0].Keys, keys[1:]) {
			t.Errorf("the transactions in progress are %+v", pending)
		}
		if err == nil || !strings.Contains(err.Error(), "shard 1: ") || strings.Contains(err.Error(), "shard 2: ") {
			t.Errorf("the error of the list is %v", err)
		}

		ctx, cancel = context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		resolved, err := reader.Admin().ResolveTxns(ctx)
		if len(resolved) != 1 || resolved[0].ID != pending[0].ID || !resolved[0].Silent || err == nil || strings.Contains(err.Error(), "shard 2: ") {
			t.Errorf("resolved: %+v, %v", resolved, err)
		}

		c.Net.Heal()
		awaitNoTxns(t, reader, time.Now())
	})
}

// majorityToLose returns a majority of a shard's replicas. It prefers nodes that are not in spared, so that another
// shard keeps its quorum.
func majorityToLose(replicas, spared []string) []string {
	lost := slices.Clone(replicas)
	slices.SortStableFunc(lost, func(a, b string) int {
		if slices.Contains(spared, a) == slices.Contains(spared, b) {
			return 0
		}
		if slices.Contains(spared, a) {
			return 1
		}
		return -1
	})
	return lost[:len(replicas)/2+1]
}

// TestStalenessOfTxns checks stale reads after a transaction. A transaction is acknowledged as soon as its anchor shard
// has decided, and the other shards execute it later. If a stale read still lacks the writes of the transaction, the
// reported staleness must reach back to before the acknowledgement.
func TestStalenessOfTxns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const late = 300 * time.Millisecond
		var slow atomic.Bool
		c := Start(t, Config{Latency: time.Millisecond, OnTxnStep: func(_ string, step shard.TxnStep) {
			if step == twophase.StepSendDecision && slow.Load() {
				time.Sleep(late)
			}
		}})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)

		cl := c.Connect("app", client.Config{})
		ctx := timeoutContext(t, recoverTimeout)
		m, err := cl.Admin().ClusterMap(ctx)
		if err != nil {
			t.Fatal(err)
		}
		keyByShard := check.KeyPerShard(m, "key")
		keys, others := []string{keyByShard[1], keyByShard[2]}, check.KeyPerShard(m, "other")
		time.Sleep(time.Second) // let all replicas catch up

		slow.Store(true)
		old := 0
		for i := range 5 {
			value := fmt.Sprint(i)
			if _, err := cl.Txn(ctx, client.Txn{Then: []client.Op{
				client.OpPut(keys[0], []byte(value)), client.OpPut(keys[1], []byte(value)),
			}}); err != nil {
				t.Fatal(err)
			}
			acked := time.Now()
			for time.Since(acked) < 2*late {
				for _, key := range others { // a linearizable read makes the replicas confirm that they are up to date
					if _, err := cl.Get(ctx, key); !errors.Is(err, client.ErrNotFound) {
						t.Fatal(err)
					}
				}

				called := time.Now()
				res, err := cl.GetMany(ctx, keys, client.Stale())
				if err != nil {
					t.Fatal(err)
				}
				for _, key := range keys {
					if string(res.KVs[key].Value) == value {
						continue
					}
					old++
					if since := called.Sub(acked); res.Staleness < since {
						t.Errorf("%q lacks a write that was acknowledged %v before the read, whose staleness is only %v", key, since, res.Staleness)
					}
				}
				time.Sleep(7 * time.Millisecond)
			}
		}

		if old == 0 {
			t.Error("no read came before the shards had executed the transaction")
		}
	})
}
