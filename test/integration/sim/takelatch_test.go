package sim

import (
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/twophase"
)

// queueNameOn returns the name of a queue on the given shard.
func (f *txnFleet) queueNameOn(shard uint32) string {
	for i := 0; ; i++ {
		if name := fmt.Sprint("jobs", i); f.shardOf(concurrency.QueuePrefix(name)) == shard {
			return name
		}
	}
}

// queueOn returns a client's handle for a queue on the given shard.
func (f *txnFleet) queueOn(t *testing.T, cl *client.Client, shard uint32, opts ...concurrency.QueueOption) *concurrency.Queue {
	session, err := concurrency.NewSession(cl)
	noError(t, err)
	f.running.Go(func() {
		<-f.ctx.Done()
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		_ = session.Close(ctx)
	})
	return session.Queue(f.queueNameOn(shard), opts...)
}

// pushMessages pushes to the queue on a shard, and returns the keys of its waiting messages.
func (f *txnFleet) pushMessages(t *testing.T, shard uint32, count int) (keys []string) {
	q := f.queueOn(t, f.clients[0], shard)
	for range count {
		noError(t, q.Push(f.ctx, nil))
	}

	for kv, err := range f.clients[0].Range(f.ctx, client.Prefix(queue.PrefixOf(f.queueNameOn(shard)).Key(queue.Waiting, ""))) {
		noError(t, err)
		keys = append(keys, kv.Key)
	}
	return keys
}

// TestTakeAmongTxns: the second of the messages that a take needs always has an intent.
func TestTakeAmongTxns(t *testing.T) {
	for _, access := range []string{"compare", "overwrite"} {
		t.Run(access, func(t *testing.T) {
			withTxnFleet(t, Config{Nodes: 3, Shards: 2}, 7, func(t *testing.T, f *txnFleet) {
				f.setSyncDelays(3 * time.Millisecond)
				message := f.pushMessages(t, 2, 3)[1]
				f.start(f.clients[1:], 0, func(f *txnFleet, cl *client.Client) error {
					time.Sleep(rand.N(5 * time.Millisecond))
					txn := client.Txn{Then: []client.Op{client.OpPut(f.keyOn(1, fmt.Sprint(rand.Int())), nil)}}
					if access == "compare" {
						txn.If = []client.Compare{client.IfExists(message)}
					} else {
						txn.Then = append(txn.Then, client.OpPut(message, queue.Encode(0, nil), client.AllowReserved()))
					}
					_, err := cl.Txn(f.ctx, txn)
					return err
				})
				time.Sleep(100 * time.Millisecond)

				req := &kvdpb.QueueTakeRequest{Queue: []byte(f.queueNameOn(2)), Count: 2, HideMs: 60_000}
				resp, err := f.clients[0].Internal().Take(timeoutContext(t, 250*time.Millisecond), req)
				if got := resp.GetMessages(); len(got) != 2 {
					t.Errorf("got %d messages, want 2 (error: %v)", len(got), err)
				}
			})
		})
	}
}

// TestStuckTxnDelaysNoQueue: a transaction uses keys of a queue that no pop needs, and waits for a shard that is down. Another one counts
// the messages in flight, so that pops need a latch now and then.
func TestStuckTxnDelaysNoQueue(t *testing.T) {
	for _, stuckOp := range []string{"push", "count-dead", "compare-last"} {
		t.Run(stuckOp, func(t *testing.T) {
			withTxnFleet(t, Config{Nodes: 9, Shards: 3}, 7, func(t *testing.T, f *txnFleet) {
				producers, consumers, counter, stuck := f.clients[:3], f.clients[3:5], f.clients[5:6], f.clients[6]
				queues := make(map[*client.Client]*concurrency.Queue)
				for _, cl := range f.clients {
					queues[cl] = f.queueOn(t, cl, 2, concurrency.MaxAttempts(5))
				}
				count := func(part string) client.Op {
					return client.OpCount(client.Prefix(queue.PrefixOf(f.queueNameOn(2)).Key(part, "")))
				}

				report, order := client.OpPut(f.keyOn(1, "report"), nil), client.OpPut(f.keyOn(3, "order"), nil)
				var txn client.Txn
				switch stuckOp {
				case "push":
					push, err := queues[stuck].PushOps(f.ctx, nil)
					noError(t, err)
					txn.Then = append(push, order)
				case "count-dead":
					txn.Then = []client.Op{count(queue.Dead), report, order}
				case "compare-last":
					last := queue.PrefixOf(f.queueNameOn(2)).Key(queue.Waiting, queue.Position(0, math.MaxInt64, 0))
					txn = client.Txn{If: []client.Compare{client.IfMissing(last)}, Then: []client.Op{report, order}}
				}
				for _, node := range f.replicasByShard()[3] {
					f.Crash(node)
				}
				f.running.Go(func() { _, _ = stuck.Txn(timeoutContext(t, 2*time.Second), txn) })

				f.start(counter, 20 /* perSecond */, func(f *txnFleet, cl *client.Client) error {
					_, err := cl.Txn(f.ctx, client.Txn{Then: []client.Op{client.OpPut(f.keyOn(1, "gauge"), nil), count(queue.Taken)}})
					return err
				})
				load := f.start(slices.Concat(producers, consumers), 200 /* perSecond */, func(f *txnFleet, cl *client.Client) error {
					if slices.Contains(consumers, cl) {
						return popAndAck(f.ctx, queues[cl])
					}
					_, err := cl.Transact(f.ctx, func(tx *client.Tx) error {
						stock := f.keyOn(1, "stock")
						if _, err := tx.Get(stock); err != nil && !errors.Is(err, client.ErrNotFound) {
							return err
						}
						return errors.Join(tx.Put(stock, nil), queues[cl].PushTx(tx, nil))
					})
					return err
				})
				if got := slices.Max(load.measure(t, 2500*time.Millisecond)); got > 250*time.Millisecond {
					t.Errorf("the slowest push or pop took %v, want at most 250ms", got)
				}
			})
		})
	}
}

// popAndAck consumes a message, if there is one.
func popAndAck(ctx context.Context, q *concurrency.Queue) error {
	m, err := q.TryPop(ctx)
	switch {
	case errors.Is(err, concurrency.ErrQueueEmpty):
		return nil
	case err != nil:
		return err
	}
	return q.Ack(ctx, m.ID)
}

// TestTakeCausesNoDeadlock: a push arrives while a take waits for its latch. The push needs a key of a transaction that counts the messages
// in flight, and so waits for the take.
func TestTakeCausesNoDeadlock(t *testing.T) {
	var stallsDecision atomic.Bool
	cfg := Config{Nodes: 3, Shards: 3, OnTxnStep: func(_ string, step shard.TxnStep) {
		if step == twophase.StepDecide && stallsDecision.CompareAndSwap(true, false) {
			time.Sleep(30 * time.Millisecond)
		}
	}}
	withTxnFleet(t, cfg, 4, func(t *testing.T, f *txnFleet) {
		pusher, counter, checker := f.clients[0], f.clients[1], f.clients[2]
		head := f.pushMessages(t, 2, 3)[1]
		q := f.queueOn(t, f.clients[3], 2)
		_, err := q.TryPop(f.ctx)
		noError(t, err)
		push, err := q.PushOps(f.ctx, nil)
		noError(t, err)
		for _, cl := range []*client.Client{pusher, counter, checker} { // from the oldest to the youngest
			time.Sleep(10 * time.Millisecond)
			put(t, cl, f.keyOn(1, "age"), "")
		}

		var callers sync.WaitGroup
		defer callers.Wait()
		start := func(name string, call func() error) {
			callers.Go(func() {
				began := time.Now()
				err := call()
				if took := time.Since(began); err != nil || took > 250*time.Millisecond {
					t.Errorf("the %s took %v, want at most 250ms (error: %v)", name, took, err)
				}
			})
			time.Sleep(5 * time.Millisecond)
		}
		startTxn := func(name string, cl *client.Client, txn client.Txn) {
			start(name, func() error {
				_, err := cl.Txn(f.ctx, txn)
				return err
			})
		}

		shared := client.OpPut(f.keyOn(1, "shared"), make([]byte, 65<<10)) // too large for a batch, which limits waits
		countTaken := client.OpCount(client.Prefix(queue.PrefixOf(f.queueNameOn(2)).Key(queue.Taken, "")))
		stallsDecision.Store(true)
		startTxn("check", checker, client.Txn{If: []client.Compare{client.IfExists(head)}, Then: []client.Op{client.OpPut(f.keyOn(3, "k"), nil)}})
		start("pop", func() error {
			_, err := q.TryPop(f.ctx)
			return err
		})
		startTxn("count", counter, client.Txn{Then: []client.Op{shared, countTaken}})
		startTxn("push", pusher, client.Txn{Then: append([]client.Op{shared}, push...)})
	})
}
