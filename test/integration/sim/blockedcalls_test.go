package sim

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/slot"
)

// These tests check that calls that wait for a key in doubt do not delay transactions on other keys.

func checkPrompt(t *testing.T, what string, call func() error) {
	t.Helper()
	began := time.Now()
	noError(t, call())
	if took := time.Since(began); took > 250*time.Millisecond {
		t.Errorf("%s took %v, want at most 250ms", what, took)
	}
}

// keepWriting has each client write the keys in blind transactions for 400 ms, and returns halfway through.
func (f *txnFleet) keepWriting(clients []*client.Client, keys ...string) {
	ctx, stop := context.WithTimeout(f.ctx, 400*time.Millisecond)
	f.t.Cleanup(stop)
	load := &txnFleet{Cluster: f.Cluster, ctx: ctx, owners: f.owners}
	for _, cl := range clients {
		f.running.Go(func() {
			for ctx.Err() == nil {
				_ = load.putAll(cl, false /* conditional */, keys...)
			}
		})
	}
	time.Sleep(200 * time.Millisecond)
}

// TestBlockedPutsDelayNoTxn: a single-shard transaction that meets intents does not queue behind its client's puts of a key in doubt.
func TestBlockedPutsDelayNoTxn(t *testing.T) {
	for _, conditional := range []bool{false, true} {
		t.Run(fmt.Sprint("conditional=", conditional), func(t *testing.T) {
			withSlowAnchor(t, 9, func(t *testing.T, f *txnFleet, key func(uint32, int) string) {
				cl := f.clients[0]
				for range 400 {
					f.running.Go(func() { _, _ = cl.Put(f.ctx, key(2, 0), nil) })
				}
				f.keepWriting(f.clients[1:], key(1, 7), key(2, 7))

				for range 10 {
					checkPrompt(t, "the Txn", func() error { return f.putAll(cl, conditional, key(2, 7), key(2, 8)) })
					time.Sleep(20 * time.Millisecond)
				}
			})
		})
	}
}

// TestBlockedGetsDelayNoHotRead: a Transact that reads a key that always has an intent does not queue behind gets of a key in doubt.
func TestBlockedGetsDelayNoHotRead(t *testing.T) {
	reads := map[string]func(tx *client.Tx, hot, cold string) error{
		"first get": func(tx *client.Tx, hot, _ string) error {
			_, err := tx.Get(hot)
			return err
		},
		"later get": func(tx *client.Tx, hot, cold string) error {
			_, _ = tx.Get(cold)
			_, err := tx.Get(hot)
			return err
		},
		"range": func(tx *client.Tx, hot, _ string) (err error) {
			for _, err = range tx.Range(client.Prefix(hot)) {
			}
			return err
		},
	}
	for name, read := range reads {
		t.Run(name, func(t *testing.T) {
			withSlowAnchor(t, 9, func(t *testing.T, f *txnFleet, key func(uint32, int) string) {
				cl := f.clients[0]
				for range 200 {
					f.running.Go(func() { _, _ = cl.Get(f.ctx, key(2, 0)) })
				}
				f.keepWriting(f.clients[1:], key(1, 7), key(2, 7))

				checkPrompt(t, "the Transact", func() error {
					_, err := cl.Transact(f.ctx, func(tx *client.Tx) error { return read(tx, key(2, 7), key(1, 8)) })
					return err
				})
			})
		})
	}
}

// TestLatchedTxnDelaysNoOthers: the retry of a Transact has a latch, but also writes the key in doubt.
func TestLatchedTxnDelaysNoOthers(t *testing.T) {
	withSlowAnchor(t, 2, func(t *testing.T, f *txnFleet, key func(uint32, int) string) {
		cl := f.clients[0]
		together := time.Now().Add(20 * time.Millisecond)
		var callers sync.WaitGroup
		defer callers.Wait()

		for i := range 100 {
			other := uint32(1 + i%2) // every second transaction has only shard 2
			callers.Go(func() {
				time.Sleep(time.Until(together))
				checkPrompt(t, "a transaction on unused keys", func() error {
					return f.putAll(cl, false /* conditional */, key(2, 100+i), key(other, 200+i))
				})
			})
			callers.Go(func() {
				own := key(other, 1000+i)
				_, _ = cl.Transact(f.ctx, func(tx *client.Tx) error {
					if _, err := tx.Get(own); err != nil {
						put(t, f.clients[1], own, "conflict")
					} else {
						_ = tx.Put(key(2, 0), nil)
						time.Sleep(time.Until(together))
					}
					return tx.Put(own, nil)
				})
			})
		}
	})
}

// TestLeaseTxnDelaysNoOthers: a single-shard transaction attaches a lease of its shard to the key in doubt.
func TestLeaseTxnDelaysNoOthers(t *testing.T) {
	withSlowAnchor(t, 1, func(t *testing.T, f *txnFleet, key func(uint32, int) string) {
		var lease uint64
		for lease == 0 || f.owners[slot.OfLease(lease)] != 2 {
			var err error
			lease, err = f.Connect(fmt.Sprint("granter", lease), client.Config{}).Grant(f.ctx, time.Hour)
			noError(t, err)
		}

		cl := f.clients[0]
		var callers sync.WaitGroup
		defer callers.Wait()
		for i := range 20 {
			callers.Go(func() {
				if i%10 == 0 {
					_, err := cl.Txn(f.ctx, client.Txn{Then: []client.Op{client.OpPut(key(2, 0), nil, client.WithLease(lease))}})
					noError(t, err)
					return
				}
				checkPrompt(t, "a transaction on unused keys", func() error {
					return f.putAll(cl, false /* conditional */, key(2, 100+i), key(2, 200+i))
				})
			})
			if i == 0 {
				time.Sleep(10 * time.Millisecond) // the others follow in later messages
			}
		}
	})
}

// TestTxnsAmongBlockedCalls: transactions on a hot key are rejected in the same response as many calls for the key in doubt.
func TestTxnsAmongBlockedCalls(t *testing.T) {
	for _, writes := range []bool{false, true} {
		t.Run(fmt.Sprint("writes=", writes), func(t *testing.T) {
			withSlowAnchor(t, 9, func(t *testing.T, f *txnFleet, key func(uint32, int) string) {
				cl := f.clients[0]
				stuck := func() { _, _ = cl.Get(f.ctx, key(2, 0)) }
				txn := func() error { return f.transact(cl, false /* writes */, key(2, 7)) }
				if writes {
					stuck = func() { _, _ = cl.Put(f.ctx, key(2, 0), nil) }
					txn = func() error { return f.putAll(cl, false /* conditional */, key(2, 7), key(2, 8)) }
				}
				f.keepWriting(f.clients[1:], key(1, 7), key(2, 7))

				var callers sync.WaitGroup
				defer callers.Wait()
				for i := range 200 {
					f.running.Go(stuck)
					if i%40 == 20 {
						callers.Go(func() { checkPrompt(t, "the transaction", txn) })
					}
				}
			})
		})
	}
}

// TestBlockedGetsDelayNoGet: a get that meets the lazy intent of its client's last commit does not queue behind gets of a key in doubt.
func TestBlockedGetsDelayNoGet(t *testing.T) {
	withSlowAnchor(t, 1, func(t *testing.T, f *txnFleet, key func(uint32, int) string) {
		cl := f.clients[0]
		for range 200 {
			f.running.Go(func() { _, _ = cl.Get(f.ctx, key(2, 0)) })
		}
		time.Sleep(100 * time.Millisecond)

		noError(t, f.putAll(cl, false /* conditional */, key(1, 7), key(2, 7)))
		time.Sleep(30 * time.Millisecond)
		checkPrompt(t, "the Get", func() error {
			_, err := cl.Get(f.ctx, key(2, 7))
			return err
		})
	})
}

// TestBlockedPutsDelayNoResentTxn: a transaction that may have been executed does not queue behind puts of a key in doubt.
func TestBlockedPutsDelayNoResentTxn(t *testing.T) {
	withSlowAnchor(t, 2, func(t *testing.T, f *txnFleet, key func(uint32, int) string) {
		cl, leader := f.clients[0], f.leaderOfShard(2)
		for range 400 {
			f.running.Go(func() { _, _ = cl.Put(f.ctx, key(2, 0), nil) })
		}
		time.Sleep(50 * time.Millisecond)

		// The second attempt of this transaction latches the key for a moment.
		f.running.Go(func() {
			_, _ = f.clients[1].Transact(f.ctx, func(tx *client.Tx) error {
				if _, err := tx.Get(key(2, 7)); err != nil {
					put(t, f.clients[1], key(2, 7), "conflict")
				} else {
					time.Sleep(100 * time.Millisecond)
				}
				return tx.Put(key(2, 7), nil)
			})
		})
		time.Sleep(20 * time.Millisecond)

		f.Net.Block("app1", leader)
		time.AfterFunc(2*time.Millisecond, func() {
			f.Net.ResetConns("app1", leader)
			f.Net.Unblock("app1", leader)
		})
		began := time.Now()
		noError(t, f.putAll(cl, false /* conditional */, key(2, 7), key(1, 8)))
		if took := time.Since(began); took > time.Second {
			t.Errorf("the Txn took %v, want at most 1s", took)
		}
	})
}
