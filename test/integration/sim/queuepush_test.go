package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// queueOn returns a client's handle for a queue on the given shard.
func (f *txnFleet) queueOn(t *testing.T, cl *client.Client, shard uint32) *concurrency.Queue {
	session, err := concurrency.NewSession(cl)
	noError(t, err)
	f.running.Go(func() {
		<-f.ctx.Done()
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		_ = session.Close(ctx)
	})

	for i := 0; ; i++ {
		if name := fmt.Sprint("jobs", i); f.shardOf(concurrency.QueuePrefix(name)) == shard {
			return session.Queue(name)
		}
	}
}

// TestStuckPushDelaysNoOthers: one producer waits for a shard that is down. Others have to latch their keys now and then, so that
// the consumers need a latch too.
func TestStuckPushDelaysNoOthers(t *testing.T) {
	withTxnFleet(t, Config{Nodes: 9, Shards: 3}, 6, func(t *testing.T, f *txnFleet) {
		producers, consumers, stuck := f.clients[:3], f.clients[3:5], f.clients[5]
		queues := make(map[*client.Client]*concurrency.Queue)
		for _, cl := range f.clients {
			queues[cl] = f.queueOn(t, cl, 2)
		}
		for _, node := range f.replicasByShard()[3] {
			f.Crash(node)
		}

		for _, cl := range consumers {
			f.running.Go(func() {
				for f.ctx.Err() == nil {
					if m, err := queues[cl].Pop(f.ctx); err == nil {
						_ = queues[cl].Ack(f.ctx, m.ID)
					}
				}
			})
		}
		ops, err := queues[stuck].PushOps(f.ctx, nil)
		noError(t, err)
		ops = append(ops, client.OpPut(f.keyOn(3, "order"), nil))
		f.running.Go(func() { _, _ = stuck.Txn(timeoutContext(t, 2*time.Second), client.Txn{Then: ops}) })

		load := f.start(producers, 100 /* perSecond */, func(f *txnFleet, cl *client.Client) error {
			_, err := cl.Transact(f.ctx, func(tx *client.Tx) error {
				stock := f.keyOn(1, "stock")
				if _, err := tx.Get(stock); err != nil && !errors.Is(err, client.ErrNotFound) {
					return err
				}
				return errors.Join(tx.Put(stock, nil), queues[cl].PushTx(tx, nil))
			})
			return err
		})
		took := load.measure(t, 2500*time.Millisecond)
		if got := slices.Max(took); got > 250*time.Millisecond {
			t.Errorf("the slowest push took %v, want at most 250ms", got)
		}
	})
}
