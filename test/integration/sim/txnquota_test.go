package sim

import (
	"errors"
	"fmt"
	"strings"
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

// TestLeaseLimitSeesAcknowledgedTxn: a transaction has taken the last space for leased keys, and is not resolved yet.
func TestLeaseLimitSeesAcknowledgedTxn(t *testing.T) {
	withTxnFleet(t, Config{Nodes: 1, Shards: 2}, 1, func(t *testing.T, f *txnFleet) {
		cl := f.clients[0]
		lease, err := cl.Grant(f.ctx, time.Hour)
		noError(t, err)
		key := func(shard uint32, i int) string { return f.quotaKey(shard, 10000+i) + strings.Repeat("k", 3900) }
		attach := func(key string) error {
			_, err := cl.Put(f.ctx, key, nil, client.WithLease(lease))
			return err
		}
		noError(t, attach(key(2, 0)))

		shrinkBudgets(f.Cluster)
		attached := 0
		for range 3 { // the usage is counted in the background
			for err = attach(key(1, attached)); err == nil; err = attach(key(1, attached)) {
				attached++
			}
			time.Sleep(2 * time.Second)
		}
		if !errors.Is(err, client.ErrLeaseLimit) {
			t.Fatalf("got %v, want ErrLeaseLimit", err)
		}
		_, err = cl.Delete(f.ctx, key(1, 0))
		noError(t, err)
		time.Sleep(time.Second)

		ops := []client.Op{client.OpPut(f.keyOn(1, "anchor"), nil), client.OpPut(key(2, 1), nil, client.WithLease(lease))}
		_, err = cl.Txn(f.ctx, client.Txn{Then: ops})
		noError(t, err)
		time.Sleep(10 * time.Millisecond)
		_ = attach(key(1, 0)) // takes the space too, if it is not counted yet
		time.Sleep(5 * time.Millisecond)
		if err := attach(key(2, 1)); err != nil {
			t.Errorf("overwrite the attached key: %.60v", err)
		}

		// A write that is admitted anyway does not wait for the intents on other keys.
		noError(t, f.putAll(cl, false /* conditional */, f.keyOn(1, "anchor"), f.keyOn(2, "other")))
		waits := f.samples("kvd_txn_wait_seconds")
		noError(t, attach(key(2, 1)))
		if got := f.samples("kvd_txn_wait_seconds") - waits; got > 0 {
			t.Errorf("an overwrite has waited for intents %v times, want 0", got)
		}
	})
}

// TestQuotaOfKeyInDoubt: checking the quota for a key that is in doubt does not delay the same client's other writes.
func TestQuotaOfKeyInDoubt(t *testing.T) {
	var stallsDecision atomic.Bool
	cfg := Config{Nodes: 9, Shards: 3, OnTxnStep: func(_ string, step shard.TxnStep) {
		if step == twophase.StepDecide && stallsDecision.CompareAndSwap(true, false) {
			time.Sleep(50 * time.Millisecond)
		}
	}}
	withTxnFleet(t, cfg, 2, func(t *testing.T, f *txnFleet) {
		cl, inDoubt := f.clients[1], f.quotaKey(2, 0)
		noError(t, f.putAll(cl, false /* conditional */, f.quotaKey(1, 0), inDoubt, f.quotaKey(2, 1), f.quotaKey(3, 0)))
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
			for range 2 { // enough to fill the client's slots for blocked calls
				callers.Go(func() { _, _ = cl.Put(timeoutContext(t, 3*time.Second), inDoubt, nil) })
			}
			callers.Go(func() {
				if _, err := cl.Put(timeoutContext(t, 250*time.Millisecond), f.quotaKey(2, 1), nil); err != nil {
					t.Errorf("overwrite another key: %v", err)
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
