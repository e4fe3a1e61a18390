package sim

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/twophase"
)

// These tests check that a transaction does not wait for a shard that only other callers of its client use.

func (f *txnFleet) keyOn(shard uint32, name string) string {
	for i := 0; ; i++ {
		if key := fmt.Sprint(name, "/", i); f.shardOf(key) == shard {
			return key
		}
	}
}

func (f *txnFleet) replicasByShard() map[uint32][]string {
	m, err := f.clients[0].Admin().ClusterMap(f.ctx)
	if err != nil {
		f.t.Fatal(err)
	}
	replicas := make(map[uint32][]string)
	for _, sh := range m.Shards {
		replicas[sh.ID] = sh.Replicas
	}
	return replicas
}

// neighborShards returns two shards with the same leader. The second one has a follower that the first one lacks.
func (f *txnFleet) neighborShards(crashed string) (first, second uint32) {
	replicas := f.replicasByShard()
	for second = 1; replicas[second] != nil; second++ {
		for first = 1; first < second; first++ {
			isOwnFollower := func(node string) bool { return node != crashed && !slices.Contains(replicas[second], node) }
			if f.leaderOfShard(int(first)) == f.leaderOfShard(int(second)) && slices.ContainsFunc(replicas[first], isOwnFollower) {
				return first, second
			}
		}
	}
	f.t.Fatalf("no such shards: %v", replicas)
	return 0, 0
}

// TestTransactPassesSlowShard: a Transact is not delayed by the reads of a slow shard on the same node.
func TestTransactPassesSlowShard(t *testing.T) {
	// After a write, the next Transact uses no marks, so a read-only one ends with a validation.
	for _, test := range []struct{ previousWrites, writes bool }{{false, true}, {true, false}} {
		t.Run(fmt.Sprintf("%+v", test), func(t *testing.T) {
			withTxnFleet(t, Config{Nodes: 5, Shards: 10}, 1, func(t *testing.T, f *txnFleet) {
				f.Crash("n1") // now nodes lead shards with different followers
				time.Sleep(5 * time.Second)
				healthy, slow := f.neighborShards("n1")

				cl, a, b := f.clients[0], f.keyOn(healthy, "a"), f.keyOn(healthy, "b")
				others := []string{f.keyOn(healthy, "other1"), f.keyOn(slow, "other2")}
				noError(t, f.transact(cl, test.previousWrites, a, b))
				_, err := cl.GetMany(f.ctx, others)
				noError(t, err)

				for _, node := range f.replicasByShard()[slow] {
					if node != f.leaderOfShard(int(slow)) && node != "n1" {
						f.Disk(node).SetSyncDelay(1500 * time.Millisecond)
					}
				}
				defer f.setSyncDelays(0)
				time.Sleep(2 * time.Second)
				put(t, cl, a, "") // the slow shard has not closed this revision
				for range 80 {    // more than the messages of reads that can overlap
					f.running.Go(func() { _, _ = cl.GetMany(f.ctx, others) })
					time.Sleep(5 * time.Millisecond)
				}

				began := time.Now()
				noError(t, f.transact(cl, test.writes, a, b))
				if took := time.Since(began); took > 250*time.Millisecond {
					t.Errorf("the Transact took %v, want at most 250ms", took)
				}
			})
		})
	}
}

// TestTxnPassesDownShard: transactions are not delayed by those with the same anchor and a key or lease on a shard that is down,
// even if these fill the client's window.
func TestTxnPassesDownShard(t *testing.T) {
	withTxnFleet(t, Config{Nodes: 9, Shards: 3}, 1, func(t *testing.T, f *txnFleet) {
		const healthy, down = 2, 3
		var lease uint64
		for lease == 0 || f.owners[slot.OfLease(lease)] != down {
			var err error
			lease, err = f.Connect(fmt.Sprint("granter", lease), client.Config{}).Grant(f.ctx, time.Hour)
			noError(t, err)
		}
		for _, node := range f.replicasByShard()[down] {
			f.Crash(node)
		}
		time.Sleep(time.Second)

		var callers sync.WaitGroup
		defer callers.Wait()
		for i := range 200 {
			participant, name := uint32(healthy+i%2), fmt.Sprint("k", i)
			txn := client.Txn{Then: []client.Op{client.OpPut(f.keyOn(1, name), nil), client.OpPut(f.keyOn(participant, name), nil)}}
			if i%4 == 3 {
				txn.Then[1] = client.OpPut(f.keyOn(healthy, name), nil, client.WithLease(lease))
			}
			callers.Go(func() {
				began := time.Now()
				_, err := f.clients[0].Txn(timeoutContext(t, 3*time.Second), txn)
				if took := time.Since(began); participant == healthy && (err != nil || took > 250*time.Millisecond) {
					t.Errorf("a transaction on healthy shards took %v, want at most 250ms (error: %v)", took, err)
				}
			})
			if i%4 == 3 {
				time.Sleep(time.Millisecond)
			}
		}
	})
}

// withSlowAnchor runs a test while a transaction of shard 3 is in doubt on the key number 0 of shard 2, for 5 s. Before that
// transaction begins, the last client has been idle.
func withSlowAnchor(t *testing.T, clients int, test func(t *testing.T, f *txnFleet, key func(shard uint32, number int) string)) {
	var stall atomic.Bool
	cfg := Config{Nodes: 3, Shards: 3, OnTxnStep: func(_ string, step shard.TxnStep) {
		if step == twophase.StepDecide && stall.CompareAndSwap(true, false) {
			time.Sleep(5 * time.Second)
		}
	}}
	withTxnFleet(t, cfg, 1+clients, func(t *testing.T, f *txnFleet) {
		tags := []string{1: f.keyOn(1, "tag"), 2: f.keyOn(2, "tag"), 3: f.keyOn(3, "tag")}
		key := func(shard uint32, number int) string { return fmt.Sprintf("{%s}%d", tags[shard], number) }
		doubter := f.clients[0]
		f.clients = f.clients[1:]
		put(t, doubter, key(3, 1), "") // so that its transaction is the youngest

		var inDoubt sync.WaitGroup
		defer inDoubt.Wait()
		stall.Store(true)
		inDoubt.Go(func() { _ = f.putAll(doubter, false /* conditional */, key(3, 0), key(2, 0)) })
		time.Sleep(300 * time.Millisecond)
		test(t, f, key)
	})
}

// TestDoubtSparesColdKeysOfClient: a client's transactions on unused keys do not wait for its blind writes to hot keys, of which
// one is in doubt.
func TestDoubtSparesColdKeysOfClient(t *testing.T) {
	withSlowAnchor(t, 1, func(t *testing.T, f *txnFleet, key func(uint32, int) string) {
		ctx, stop := context.WithCancel(f.ctx)
		load := &txnFleet{Cluster: f.Cluster, ctx: ctx, owners: f.owners}
		defer load.running.Wait()
		defer stop()
		for range 64 {
			load.running.Go(func() {
				for sleepFor(ctx, rand.N(20*time.Millisecond)) {
					txnCtx, cancel := context.WithTimeout(ctx, time.Second)
					txn := client.Txn{Then: []client.Op{client.OpPut(key(1, rand.N(8)), nil), client.OpPut(key(2, rand.N(8)), nil)}}
					_, _ = f.clients[0].Txn(txnCtx, txn)
					cancel()
				}
			})
		}

		var used atomic.Int64
		cold := load.start(slices.Repeat(f.clients, 4), 200, func(f *txnFleet, cl *client.Client) error {
			number := 100 + int(used.Add(1))
			return f.putAll(cl, false /* conditional */, key(1, number), key(2, number))
		})
		if slowest := slices.Max(cold.measure(t, 2*time.Second)); slowest > 250*time.Millisecond {
			t.Errorf("a transaction on unused keys took %v, want at most 250ms", slowest)
		}
	})
}

// TestOlderTxnDelaysNoOthers: a transaction that is older than the one in doubt on its key does not keep its message waiting.
func TestOlderTxnDelaysNoOthers(t *testing.T) {
	t.Run("blind", func(t *testing.T) { testOlderTxn(t, false /* conditional */) })
	t.Run("conditional", func(t *testing.T) { testOlderTxn(t, true /* conditional */) })
}

func testOlderTxn(t *testing.T, conditional bool) {
	withSlowAnchor(t, 1, func(t *testing.T, f *txnFleet, key func(uint32, int) string) {
		var callers sync.WaitGroup
		defer callers.Wait()
		for i := range 60 {
			number := i * (i % 2) // every other one has the key in doubt
			callers.Go(func() {
				began := time.Now()
				noError(t, f.putAll(f.clients[0], conditional, key(1, i), key(2, number)))
				if took := time.Since(began); number != 0 && took > 250*time.Millisecond {
					t.Errorf("a transaction on unused keys took %v, want at most 250ms", took)
				}
			})
		}
	})
}

// TestLatchQueueDrains: transactions queue for their anchor's hot key while it is in doubt, and share it again afterward.
func TestLatchQueueDrains(t *testing.T) {
	withSlowAnchor(t, 24, func(t *testing.T, f *txnFleet, key func(uint32, int) string) {
		time.Sleep(3700 * time.Millisecond)
		hot := f.start(f.clients, 0, func(f *txnFleet, cl *client.Client) error {
			return f.putAll(cl, false /* conditional */, key(2, 0), key(1, uniformKey()))
		})

		time.Sleep(2 * time.Second)
		took := hot.measure(t, 200*time.Millisecond)
		if median := took[len(took)/2]; median > 20*time.Millisecond {
			t.Errorf("got a median of %v a second after the doubt, want at most 20ms", median)
		}
	})
}

// TestBlockedGetsDelayNoTransact: a Transact that reads its own client's last commit does not queue behind gets of a key in doubt.
func TestBlockedGetsDelayNoTransact(t *testing.T) {
	withSlowAnchor(t, 1, func(t *testing.T, f *txnFleet, key func(uint32, int) string) {
		cl := f.clients[0]
		for range 200 {
			f.running.Go(func() { _, _ = cl.Get(f.ctx, key(2, 0)) })
		}
		time.Sleep(100 * time.Millisecond)

		noError(t, f.putAll(cl, false /* conditional */, key(1, 7), key(2, 7)))
		time.Sleep(20 * time.Millisecond)
		began := time.Now()
		noError(t, f.transact(cl, true /* writes */, key(2, 7), key(1, 7)))
		if took := time.Since(began); took > 250*time.Millisecond {
			t.Errorf("the Transact took %v, want at most 250ms", took)
		}
	})
}

// TestStuckTxnsLeaveStreamOpen: transactions that wait for a down shard, with many different participants, do not block gets.
func TestStuckTxnsLeaveStreamOpen(t *testing.T) {
	// Each set of participants gets two messages, and the node stops reading the stream at 384.
	const shards = 13
	withTxnFleet(t, Config{Nodes: 5, Shards: shards}, 1, func(t *testing.T, f *txnFleet) {
		var up, down uint32
		for id, replicas := range f.replicasByShard() {
			if slices.Contains(replicas, "n4") && slices.Contains(replicas, "n5") {
				down = max(down, id)
			} else {
				up = max(up, id)
			}
		}
		f.Crash("n4")
		f.Crash("n5")
		time.Sleep(3 * time.Second)
		cl, key := f.clients[0], f.keyOn(up, "key")
		put(t, cl, key, "")

		for i := range 600 {
			name := fmt.Sprint("k", i)
			txn := client.Txn{Then: []client.Op{client.OpPut(f.keyOn(up, name), nil), client.OpPut(f.keyOn(down, name), nil)}}
			for _, other := range rand.Perm(shards)[:4] {
				txn.Then = append(txn.Then, client.OpPut(f.keyOn(uint32(other+1), name+"x"), nil))
			}
			f.running.Go(func() { _, _ = cl.Txn(f.ctx, txn) })
			time.Sleep(200 * time.Microsecond)
		}

		if _, err := cl.Get(timeoutContext(t, 250*time.Millisecond), key); err != nil {
			t.Errorf("a get on a healthy shard took more than 250ms: %v", err)
		}
	})
}

// TestOldestTxnOnSlowDisks: the transaction of a plain gRPC client, which never queues for a latch, is not starved by younger ones.
func TestOldestTxnOnSlowDisks(t *testing.T) {
	withTxnFleet(t, Config{Nodes: 3, Shards: 3}, 1, func(t *testing.T, f *txnFleet) {
		f.setSyncDelays(200 * time.Millisecond)
		defer f.setSyncDelays(0)
		leaders := []kvdpb.KVClient{1: f.KV(f.leaderOfShard(1)), 2: f.KV(f.leaderOfShard(2)), 3: f.KV(f.leaderOfShard(3))}
		swap := func(ctx context.Context, keys ...string) error {
			req := new(kvdpb.TxnRequest)
			for _, key := range keys {
				req.Then = append(req.Then, &kvdpb.TxnOp{Op: &kvdpb.TxnOp_Put{Put: &kvdpb.PutOp{Key: []byte(key), Prev: true}}})
			}
			_, err := leaders[f.shardOf(keys[0])].Txn(ctx, req)
			return err
		}

		for writer := range uint32(9) {
			shard := 1 + writer%3
			f.running.Go(func() {
				for i := 0; sleepFor(f.ctx, rand.N(5*time.Millisecond)); i++ {
					_ = swap(f.ctx, f.keyOn(shard, "hot"), f.keyOn(1+shard%3, fmt.Sprint("cold", writer, "/", i)))
				}
			})
			time.Sleep(130 * time.Millisecond)
		}
		for range 3 {
			time.Sleep(time.Second)
			noError(t, swap(timeoutContext(t, 10*time.Second), f.keyOn(1, "hot"), f.keyOn(2, "hot"), f.keyOn(3, "hot")))
		}
	})
}

// TestSlowShardSparesColdKeys: a client's transactions on unused keys do not wait for its blind writes to a hot key, which another
// client writes together with a slow shard.
func TestSlowShardSparesColdKeys(t *testing.T) {
	withTxnFleet(t, Config{Nodes: 9, Shards: 3}, 2, func(t *testing.T, f *txnFleet) {
		for _, node := range f.replicasByShard()[3] {
			f.Disk(node).SetSyncDelay(60 * time.Millisecond)
		}
		defer f.setSyncDelays(0)

		ctx, stop := context.WithCancel(f.ctx)
		load := &txnFleet{Cluster: f.Cluster, ctx: ctx, owners: f.owners}
		defer load.running.Wait()
		defer stop()
		writeHotKey := func(cl *client.Client, otherShard uint32) {
			for sleepFor(ctx, rand.N(40*time.Millisecond)) {
				_ = load.putAll(cl, false /* conditional */, f.keyOn(1, "hot"), f.keyOn(otherShard, "hot"))
			}
		}
		load.running.Go(func() { writeHotKey(f.clients[1], 3) })
		for range 16 {
			load.running.Go(func() { writeHotKey(f.clients[0], 2) })
		}

		var used atomic.Int64
		cold := load.start(slices.Repeat(f.clients[:1], 8), 100, func(f *txnFleet, cl *client.Client) error {
			name := fmt.Sprint("cold", used.Add(1))
			return f.putAll(cl, false /* conditional */, f.keyOn(1, name), f.keyOn(2, name))
		})
		if slowest := slices.Max(cold.measure(t, 3*time.Second)); slowest > 250*time.Millisecond {
			t.Errorf("a transaction on unused keys took %v, want at most 250ms", slowest)
		}
	})
}

// TestSlowLinkOfUnrelatedShard: transactions on shards 2 and 3 are not delayed by a slow link between shards 1 and 3.
func TestSlowLinkOfUnrelatedShard(t *testing.T) {
	withTxnFleet(t, Config{Nodes: 9, Shards: 3}, 24, func(t *testing.T, f *txnFleet) {
		unrelated, participant := f.leaderOfShard(1), f.leaderOfShard(3)
		f.Net.SetLatency(unrelated, participant, 20*time.Millisecond)
		f.Net.SetLatency(participant, unrelated, 20*time.Millisecond)

		var used atomic.Int64
		writeTo := func(anchor, other uint32) txnLoad {
			return func(f *txnFleet, cl *client.Client) error {
				name := fmt.Sprint("k", used.Add(1))
				return f.putAll(cl, true /* conditional */, f.keyOn(anchor, name), f.keyOn(other, name))
			}
		}
		load := f.start(f.clients[:12], 0, writeTo(2, 3))
		f.start(f.clients[12:], 0, writeTo(3, 2))
		time.Sleep(300 * time.Millisecond)

		took := load.measure(t, 300*time.Millisecond)
		if median := took[len(took)/2]; median > 20*time.Millisecond {
			t.Errorf("got a median of %v, want at most 20ms", median)
		}
	})
}

// TestHotBurstSparesColdKeys: a writer that needs a down shard keeps the keys of some transactions locked. Those on unused keys share
// messages with them.
func TestHotBurstSparesColdKeys(t *testing.T) {
	withTxnFleet(t, Config{Nodes: 9, Shards: 3}, 2, func(t *testing.T, f *txnFleet) {
		f.setSyncDelays(5 * time.Millisecond)
		for _, node := range f.replicasByShard()[3] {
			f.Crash(node)
		}
		time.Sleep(2 * time.Second)
		f.running.Go(func() {
			for sleepFor(f.ctx, 5*time.Millisecond) {
				_ = f.putAll(f.clients[1], false /* conditional */, f.keyOn(1, "hot"), f.keyOn(2, "hot"), f.keyOn(3, "hot"))
			}
		})

		cl := f.clients[0]
		cold := new(latencies)
		for burst := range 10 {
			time.Sleep(200 * time.Millisecond)
			put(t, cl, f.keyOn(2, "fresh"), "")
			ctx, cancel := context.WithCancel(f.ctx)
			blocked := &txnFleet{Cluster: f.Cluster, ctx: ctx, owners: f.owners}
			send := func(group *sync.WaitGroup, call func()) {
				group.Go(call)
				time.Sleep(100 * time.Microsecond)
			}

			// The first ones fill the client's window.
			var measured sync.WaitGroup
			for n := range 16 {
				name := fmt.Sprint("stuck", burst, "/", n)
				send(&f.running, func() { _ = blocked.putAll(cl, false /* conditional */, f.keyOn(1, name), f.keyOn(3, name)) })
			}
			for n := range 30 {
				send(&f.running, func() { _ = blocked.putAll(cl, false /* conditional */, f.keyOn(1, "hot"), f.keyOn(2, "hot")) })
				if n < 20 {
					continue
				}
				send(&measured, func() {
					name, began := fmt.Sprint("cold", burst, "/", n), time.Now()
					if err := f.putAll(cl, false /* conditional */, f.keyOn(1, name), f.keyOn(2, name)); err != nil {
						t.Error(err)
					}
					cold.mu.Lock()
					defer cold.mu.Unlock()
					cold.took = append(cold.took, time.Since(began))
				})
			}
			measured.Wait()
			cancel()
		}

		took := cold.measure(t, 0)
		t.Logf("median %v, slowest %v", took[len(took)/2], slices.Max(took))
		if median := took[len(took)/2]; median > 125*time.Millisecond {
			t.Errorf("got a median of %v, want at most 125ms", median)
		}
	})
}
