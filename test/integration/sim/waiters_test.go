package sim

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-zookeeper/zk"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// This file has progress tests for the table of waiters in docs/internals/transactions.md.

// busyKeys are keys on shard 2 that always have an intent and a queue. Each writer coordinates on shard 1.
type busyKeys struct {
	*txnFleet
	t       *testing.T
	cl      *client.Client // waits for the keys
	hot     []string
	writers int
	commits atomic.Int64
}

// load starts the writers, and waits until each has committed. A writer's transaction is extended by extend, if that is set.
func (b *busyKeys) load(extend func(*client.Txn)) {
	cl := b.Connect("writers", client.Config{Timeout: time.Minute})
	b.repeat(b.ctx, b.writers, func(i int) {
		txn := client.Txn{Then: []client.Op{
			client.OpPut(b.keyOn(1, fmt.Sprint("item", i, "-")), nil),
			client.OpPut(b.hot[i%len(b.hot)], []byte("0")),
		}}
		if extend != nil {
			extend(&txn)
		}
		if _, err := cl.Txn(b.ctx, txn); err == nil {
			b.commits.Add(1)
		}
		time.Sleep(rand.N(10 * time.Millisecond))
	})
	b.awaitCommits(b.writers)
}

func (b *busyKeys) awaitCommits(n int) {
	for want, end := b.commits.Load()+int64(n), time.Now().Add(time.Minute); b.commits.Load() < want; time.Sleep(10 * time.Millisecond) {
		if time.Now().After(end) {
			b.t.Fatalf("got %d commits of the writers, want %d", b.commits.Load(), want)
		}
	}
}

// busyLeaseTTL outlasts the start of the writers.
const busyLeaseTTL = 8 * time.Second

// holdLock acquires a lock on shard 2, and starts writers that are fenced by it.
func (b *busyKeys) holdLock() (name string, grant client.LockGrant, due time.Time) {
	name = b.keyOn(2, "leader")
	grant, err := b.cl.AcquireLock(b.ctx, name, client.LockRequest{TTL: busyLeaseTTL})
	noError(b.t, err)
	due = time.Now().Add(busyLeaseTTL)
	b.load(func(txn *client.Txn) { txn.Fences = []client.Fence{{Lock: name, Token: grant.Token}} })
	return name, grant, due
}

// compareKey writes a key on shard 2, and starts writers that compare it.
func (b *busyKeys) compareKey(option client.PutOption) (key string) {
	key = b.keyOn(2, "session")
	_, err := b.cl.Put(b.ctx, key, nil, option)
	noError(b.t, err)
	b.load(func(txn *client.Txn) { txn.If = []client.Compare{client.IfVersion(key, client.Less, 2)} })
	return key
}

// pushJobs starts writers that push to a queue on shard 2.
func (b *busyKeys) pushJobs(q *concurrency.Queue) {
	b.load(func(txn *client.Txn) {
		if ops, err := q.PushOps(b.ctx, nil); err == nil {
			txn.Then = append(txn.Then, ops...)
		}
	})
}

// untilGone repeats a read until it fails with the given error.
func untilGone(gone error, read func(context.Context) error) func(context.Context) error {
	return func(ctx context.Context) error {
		for {
			if err := read(ctx); errors.Is(err, gone) {
				return nil
			} else if err != nil {
				return err
			}
			time.Sleep(10 * time.Millisecond)
		}
	}
}

func (b *busyKeys) untilDeleted(key string) func(context.Context) error {
	return untilGone(client.ErrNotFound, func(ctx context.Context) error { return errorOf(b.cl.Get(ctx, key)) })
}

// awaitEventFromNow watches the hot keys without a start revision, as released clients do.
func awaitEventFromNow(ctx context.Context, b *busyKeys) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	create := &kvdpb.WatchCreate{Start: []byte(b.hotPrefix()), End: slot.EndOfPrefix([]byte(b.hotPrefix()))}
	for _, node := range b.Names() {
		stream, err := b.KV(node).Watch(ctx)
		if err != nil {
			return err
		}
		err = stream.Send(&kvdpb.WatchRequest{Header: &kvdpb.Header{Shard: 2}, Request: &kvdpb.WatchRequest_Create{Create: create}})

		var resp *kvdpb.WatchResponse
		for err == nil && len(resp.GetEvents())+len(resp.GetEnded()) == 0 {
			resp, err = stream.Recv()
		}
		if err != nil || len(resp.Events) > 0 {
			return err
		}
	}
	return errors.New("no node leads shard 2")
}

func errorOf[T any](_ T, err error) error { return err }

// keyWaiter is something that takes a latch or waits for an intent.
type keyWaiter struct {
	// queues is set if it waits behind older requests. All others wait only for the attempts that are running.
	queues bool
	// prepare starts the writers, and returns the wait.
	prepare func(b *busyKeys) func(context.Context) error
}

// request is a keyWaiter that needs no preparation.
func request(queues bool, do func(ctx context.Context, b *busyKeys) error) keyWaiter {
	return keyWaiter{queues, func(b *busyKeys) func(context.Context) error {
		b.load(nil)
		return func(ctx context.Context) error { return do(ctx, b) }
	}}
}

var keyWaiters = map[string]keyWaiter{
	"put":       request(true, func(ctx context.Context, b *busyKeys) error { return errorOf(b.cl.Put(ctx, b.hot[0], nil)) }),
	"delete":    request(true, func(ctx context.Context, b *busyKeys) error { return errorOf(b.cl.Delete(ctx, b.hot[0])) }),
	"increment": request(true, func(ctx context.Context, b *busyKeys) error { return errorOf(b.cl.Increment(ctx, b.hot[0], 1)) }),
	"range delete": request(true, func(ctx context.Context, b *busyKeys) error {
		return errorOf(b.cl.DeletePrefix(ctx, b.hotPrefix()))
	}),
	"txn on one shard": request(true, func(ctx context.Context, b *busyKeys) error {
		return errorOf(b.cl.Txn(ctx, client.Txn{Then: []client.Op{client.OpPut(b.hot[0], nil), client.OpPut(b.hot[1], nil)}}))
	}),
	"cross-shard txn": request(true, func(ctx context.Context, b *busyKeys) error {
		return errorOf(b.cl.Txn(ctx, client.Txn{Then: []client.Op{client.OpPut(b.keyOn(3, "own"), nil), client.OpPut(b.hot[0], nil)}}))
	}),
	"transact": request(true, func(ctx context.Context, b *busyKeys) error { return addOne(ctx, b.cl, 0, b.hot[0], b.keyOn(3, "own")) }),
	"read-only transact": request(true, func(ctx context.Context, b *busyKeys) error {
		return errorOf(b.cl.Transact(ctx, func(tx *client.Tx) error {
			return errors.Join(errorOf(tx.Get(b.hot[0])), errorOf(tx.Get(b.keyOn(1, "item0-"))), errorOf(tx.Get(b.hot[1])))
		}))
	}),
	"transaction over HTTP": request(true, func(ctx context.Context, b *busyKeys) error {
		return errorOf(b.httpCaller("caller", "n3").increment(ctx, b.keyOn(2, "own"), b.keyOn(1, "item0-")))
	}),
	"cross-shard GetMany": request(true, func(ctx context.Context, b *busyKeys) error {
		return errorOf(b.cl.GetMany(ctx, append(slices.Clone(b.hot), b.keyOn(1, "item0-"))))
	}),
	"cross-shard range": request(true, func(ctx context.Context, b *busyKeys) error { return errorOf(b.cl.RangePage(ctx)) }),

	"get":                  request(false, func(ctx context.Context, b *busyKeys) error { return errorOf(b.cl.Get(ctx, b.hot[0])) }),
	"GetMany on one shard": request(false, func(ctx context.Context, b *busyKeys) error { return errorOf(b.cl.GetMany(ctx, b.hot)) }),
	"range on one shard": request(false, func(ctx context.Context, b *busyKeys) error {
		return errorOf(b.cl.RangePage(ctx, client.Prefix(b.hotPrefix())))
	}),
	"read-only txn": request(false, func(ctx context.Context, b *busyKeys) error {
		return errorOf(b.cl.Txn(ctx, client.Txn{Then: []client.Op{client.OpGet(b.hot[0]), client.OpGet(b.hot[1]), client.OpGet(b.hot[2])}}))
	}),
	"watch": request(false, func(ctx context.Context, b *busyKeys) error {
		for update, err := range b.cl.Watch(ctx, client.Prefix(b.hotPrefix())) {
			if err != nil || len(update.Events) > 0 {
				return err
			}
		}
		return ctx.Err()
	}),
	"watch that lets the node choose its start": request(false, awaitEventFromNow),
	"compaction": request(false, func(ctx context.Context, b *busyKeys) error {
		return errorOf(b.cl.Admin().Compact(ctx, client.Compaction{Keep: time.Second}))
	}),
	"backup": request(false, func(ctx context.Context, b *busyKeys) error {
		hold, err := b.cl.Admin().HoldHistory(ctx)
		if err != nil {
			return err
		}
		return hold.Close(ctx)
	}),
	"quota": {queues: true, prepare: func(b *busyKeys) func(context.Context) error {
		noError(b.t, errorOf(b.cl.Admin().SetQuota(b.ctx, client.QuotaChange{Prefix: b.hotPrefix(), Keys: new(uint64(len(b.hot)))})))
		time.Sleep(10 * time.Second) // the nodes find it full
		b.load(nil)
		return func(ctx context.Context) error { return errorOf(b.cl.Put(ctx, b.hot[0], []byte("1"))) }
	}},

	"pop": {prepare: func(b *busyKeys) func(context.Context) error {
		q := b.queueOn(b.t, b.cl, 2)
		b.pushJobs(q)
		return func(ctx context.Context) error { return errorOf(q.Pop(ctx)) }
	}},
	"delayed message": {prepare: func(b *busyKeys) func(context.Context) error {
		q := b.queueOn(b.t, b.cl, 2)
		noError(b.t, q.PushWith(b.ctx, nil, concurrency.PushDelay(time.Second)))
		b.load(func(txn *client.Txn) {
			txn.If = []client.Compare{client.IfNoneNewer(1<<52, client.Prefix(concurrency.QueuePrefix(q.Name())))}
		})
		time.Sleep(time.Second)
		return func(ctx context.Context) error { return errorOf(q.Pop(ctx)) }
	}, queues: true},
	"lock release": {queues: true, prepare: func(b *busyKeys) func(context.Context) error {
		name, grant, _ := b.holdLock()
		return func(ctx context.Context) error { return b.cl.ReleaseLock(ctx, name, grant.Token) }
	}},
	"lease revocation": {prepare: func(b *busyKeys) func(context.Context) error {
		_, grant, _ := b.holdLock()
		return func(ctx context.Context) error { return b.cl.Revoke(ctx, grant.Lease) }
	}},
	"lease expiry": {prepare: func(b *busyKeys) func(context.Context) error {
		name, grant, due := b.holdLock()
		time.Sleep(time.Until(due))
		return func(ctx context.Context) error { return b.cl.AwaitLockEnd(ctx, name, grant.Token) }
	}},
	"keys of a lease": {prepare: func(b *busyKeys) func(context.Context) error {
		lease, err := b.cl.Grant(b.ctx, time.Minute)
		noError(b.t, err)
		b.compareKey(client.WithLease(lease))
		return func(ctx context.Context) error {
			return errors.Join(errorOf(b.cl.LeaseState(ctx, lease)), b.cl.Revoke(ctx, lease))
		}
	}},
	"key expiry": {prepare: func(b *busyKeys) func(context.Context) error {
		due := time.Now().Add(busyLeaseTTL)
		key := b.compareKey(client.WithTTL(busyLeaseTTL))
		time.Sleep(time.Until(due))
		return b.untilDeleted(key)
	}},
}

func (b *busyKeys) hotPrefix() string { return "{" + b.keyOn(2, "hot") + "}" }

// TestEveryWaiterIsServed counts the commits of busy writers that pass a waiter. Between regions, their queue is 3 s long.
// With slow disks, a single attempt takes over a second.
func TestEveryWaiterIsServed(t *testing.T) {
	for _, profile := range []struct {
		name          string
		latency, sync time.Duration
		writers       int
	}{
		{"regions", 15 * time.Millisecond, 3 * time.Millisecond, 60},
		{"slow disks", 15 * time.Millisecond, 250 * time.Millisecond, 6},
	} {
		for name, waiter := range keyWaiters {
			t.Run(profile.name+"/"+name, func(t *testing.T) {
				withTxnFleet(t, Config{Nodes: 3, Shards: 3}, 1, func(t *testing.T, f *txnFleet) {
					f.Net.SetDefaultLatency(profile.latency)
					f.setSyncDelays(profile.sync)
					b := &busyKeys{txnFleet: f, t: t, cl: f.clients[0], writers: profile.writers}
					for i := range 3 {
						b.hot = append(b.hot, fmt.Sprint(b.hotPrefix(), i))
						put(t, b.cl, b.hot[i], "0")
					}
					wait := waiter.prepare(b)
					_, _ = b.cl.Get(f.ctx, "other") // its age is now

					// Each hot key commits once per attempt, and a waiter needs a few round trips of its own.
					limit := int64(8 * len(b.hot))
					if waiter.queues {
						limit += int64(3 * profile.writers)
					}
					began, before := time.Now(), b.commits.Load()
					err := wait(timeoutContext(t, 30*time.Second))
					passed := b.commits.Load() - before
					t.Logf("%d commits in %v", passed, time.Since(began))
					if err != nil || passed > limit {
						t.Errorf("the request was not served in time: got error %v after %d other commits, want at most %d", err, passed, limit)
					}
				})
			})
		}
	}
}

// TestZooKeeperWritersTakeTurns: clients of all gateways get their writes of one znode through, on slow disks and links.
func TestZooKeeperWritersTakeTurns(t *testing.T) {
	withTxnFleet(t, Config{Nodes: 3, Shards: 1, ZooKeeper: true}, 0, func(t *testing.T, f *txnFleet) {
		f.Net.SetDefaultLatency(time.Millisecond)
		f.setSyncDelays(10 * time.Millisecond)
		writes := make([]atomic.Int64, len(f.Names()))
		for i, node := range f.Names() {
			lab := &latencyLab{t: t, cluster: f.Cluster, gateway: node}
			conn := lab.connectZooKeeper()
			defer conn.Close()
			_, _ = conn.Create("/hot", nil, 0, zk.WorldACL(zk.PermAll))
			f.repeat(f.ctx, 2, func(int) {
				if _, err := conn.Set("/hot", nil, -1); err == nil {
					writes[i].Add(1)
				}
			})
		}

		time.Sleep(3 * time.Second)
		for i, node := range f.Names() {
			if got := writes[i].Load(); got < 20 {
				t.Errorf("the request was not served in time: got %d writes through %s in 3s, want at least 20", got, node)
			}
		}
	})
}
