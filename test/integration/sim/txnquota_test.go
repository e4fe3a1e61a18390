package sim

import (
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/twophase"
)

// quotaKey returns a key on a shard, under the prefix that fillQuota limits.
func (f *txnFleet) quotaKey(shard uint32, number int) string {
	return fmt.Sprintf("q/{%s}%d", f.keyOn(shard, "tag"), number)
}

// fillQuota sets a quota of one key, and waits until the nodes have found it full.
func (f *txnFleet) fillQuota(t *testing.T) {
	cl := f.clients[0]
	_, err := cl.Admin().SetQuota(f.ctx, client.QuotaChange{Prefix: "q/", Keys: new(uint64(1))})
	noError(t, err)

	time.Sleep(10 * time.Second)
	if _, err := cl.Put(f.ctx, "q/new", nil); !errors.Is(err, client.ErrQuota) {
		t.Fatalf("got %v, want ErrQuota", err)
	}
}

// TestQuotaSeesAcknowledgedTxn: a transaction has renamed a key on its participant, which has not resolved it yet.
func TestQuotaSeesAcknowledgedTxn(t *testing.T) {
	withTxnFleet(t, Config{Nodes: 3, Shards: 2}, 1, func(t *testing.T, f *txnFleet) {
		cl := f.clients[0]
		put(t, cl, f.quotaKey(2, 0), "v")
		f.fillQuota(t)
		rename := func(from, to int) {
			_, err := cl.Transact(f.ctx, func(tx *client.Tx) error {
				return errors.Join(tx.Put(f.keyOn(1, "anchor"), nil), tx.Delete(f.quotaKey(2, from)), tx.Put(f.quotaKey(2, to), []byte("v")))
			})
			noError(t, err)
			time.Sleep(20 * time.Millisecond)
		}

		rename(0, 1)
		if _, err := cl.Put(f.ctx, f.quotaKey(2, 1), []byte("w")); err != nil {
			t.Errorf("overwrite the new key: %v", err)
		}

		rename(1, 2)
		if _, err := cl.Put(f.ctx, f.quotaKey(2, 1), []byte("w")); !errors.Is(err, client.ErrQuota) {
			t.Errorf("create the old key again: got %v, want ErrQuota", err)
		}
	})
}

// TestQuotaOfKeyInDoubt: checking the quota for a key that is in doubt does not delay the same client's other transactions.
func TestQuotaOfKeyInDoubt(t *testing.T) {
	var stallsDecision atomic.Bool
	cfg := Config{Nodes: 9, Shards: 3, OnTxnStep: func(_ string, step shard.TxnStep) {
		if step == twophase.StepDecide && stallsDecision.CompareAndSwap(true, false) {
			time.Sleep(50 * time.Millisecond)
		}
	}}
	withTxnFleet(t, cfg, 2, func(t *testing.T, f *txnFleet) {
		cl, inDoubt := f.clients[1], f.quotaKey(2, 0)
		noError(t, f.putAll(cl, false /* conditional */, f.quotaKey(1, 0), inDoubt, f.quotaKey(3, 0)))
		f.fillQuota(t)

		anchorNodes := f.replicasByShard()[3]
		stallsDecision.Store(true)
		f.running.Go(func() { _ = f.putAll(f.clients[0], false /* conditional */, f.quotaKey(3, 0), inDoubt) })
		time.Sleep(20 * time.Millisecond)
		for _, node := range anchorNodes {
			f.Net.Partition([]string{node}, f.NamesExcept(node))
		}
		defer f.Net.Heal()
		time.Sleep(500 * time.Millisecond)

		var callers sync.WaitGroup
		defer callers.Wait()
		putBoth := func(first, second string) error {
			_, err := cl.Txn(timeoutContext(t, 3*time.Second), client.Txn{Then: []client.Op{client.OpPut(first, nil), client.OpPut(second, nil)}})
			return err
		}
		for i := range 40 {
			callers.Go(func() {
				if putBoth(f.quotaKey(1, 0), inDoubt) == nil {
					t.Error("a transaction has written the key in doubt")
				}
			})
			callers.Go(func() {
				name, began := fmt.Sprint("cold", i), time.Now()
				err := putBoth(f.keyOn(1, name), f.keyOn(2, name))
				if took := time.Since(began); err != nil || took > 250*time.Millisecond {
					t.Errorf("a transaction on other keys took %v, want at most 250ms (error: %v)", took, err)
				}
			})
			time.Sleep(5 * time.Millisecond)
		}
	})
}
