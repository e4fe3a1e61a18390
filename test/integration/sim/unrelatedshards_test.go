package sim

import (
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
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
				for range 2 {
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

// TestTxnPassesDownShard: transactions are not delayed by those with the same anchor and a participant that is down, even if
// these fill the client's window.
func TestTxnPassesDownShard(t *testing.T) {
	withTxnFleet(t, Config{Nodes: 9, Shards: 3}, 1, func(t *testing.T, f *txnFleet) {
		const healthy, down = 2, 3
		for _, node := range f.replicasByShard()[down] {
			f.Net.Crash(node)
		}
		time.Sleep(time.Second)

		var callers sync.WaitGroup
		defer callers.Wait()
		for i := range 200 {
			participant, name := uint32(healthy+i%2), fmt.Sprint("k", i)
			txn := client.Txn{Then: []client.Op{client.OpPut(f.keyOn(1, name), nil), client.OpPut(f.keyOn(participant, name), nil)}}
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
