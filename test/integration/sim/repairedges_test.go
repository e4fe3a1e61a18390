package sim

import (
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/twophase"
	"github.com/kvd-io/kvd/test/harness/check"
	"github.com/kvd-io/kvd/test/harness/corrupt"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// A follower can serve a read at a revision that it has applied, but not before its file is verified.
func TestUnverifiedFollowerDoesNotServeRevisions(t *testing.T) {
	gate := new(verifyGate)
	withRepairTest(t, Config{VerifyAtStartBytes: -1, OnTxnStep: gate.onStep}, func(rt *repairTest) {
		defer gate.held.Clear()
		last, err := rt.client.Get(rt.t.Context(), rt.key(repairKeys-1))
		noError(rt.t, err)

		follower := rt.NamesExcept(rt.leaderOfShard(1))[0]
		rt.Crash(follower)
		rt.emptyPage(follower)
		gate.held.Store(follower, true)
		rt.StartNode(follower)
		rt.WaitReady(5*time.Second, follower)

		for i := range repairKeys {
			read := &kvdpb.GetRequest{Op: &kvdpb.GetOp{Key: []byte(rt.key(i)), Revision: last.ModRevision}}
			if resp, err := rt.KV(follower).Get(rt.t.Context(), read); err == nil && resp.Kv == nil {
				rt.t.Fatalf("%s: the unverified replica serves %v", rt.key(i), resp)
			}
		}
	})
}

// Slots do not move away from a leader whose file is not verified. Keys that it misses would be lost on all replicas.
func TestUnverifiedLeaderDoesNotGiveSlots(t *testing.T) {
	gate := new(verifyGate)
	withRepairTest(t, Config{Shards: 2, VerifyAtStartBytes: -1, OnTxnStep: gate.onStep}, func(rt *repairTest) {
		defer gate.held.Clear()
		// Without history, the move scans the keys instead of looking each one up, which would reveal that it is missing.
		time.Sleep(2 * time.Minute)
		_, err := rt.client.Admin().Compact(timeoutContext(rt.t, repairTimeout), client.Compaction{})
		noError(rt.t, err)
		time.Sleep(3 * time.Second)

		leader := rt.leaderOfShard(1)
		others := rt.NamesExcept(leader)
		rt.Crash(others[0])
		put(rt.t, rt.client, rt.tags[1]+"longer", "log")
		rt.Crash(others[1])
		rt.Crash(leader)
		rt.emptyPage(leader)

		// The corrupt replica has the longer log, so it leads.
		for _, node := range []string{leader, others[0]} {
			gate.held.Store(node, true)
			rt.StartNode(node)
		}
		rt.WaitReady(repairTimeout, leader, others[0])
		if got := rt.leaderOfShard(1); got != leader {
			rt.t.Fatalf("%q leads, want %s, or the test proves nothing", got, leader)
		}

		gate.held.Store(others[1], true)
		rt.StartNode(others[1])
		rt.WaitReady(repairTimeout, rt.Names()...)
		_, _, err = rt.client.Admin().Reshard(timeoutContext(rt.t, repairTimeout), client.ShardChange{Remove: []uint32{1}}, false)
		noError(rt.t, err)
		time.Sleep(repairTimeout)

		gate.held.Clear()
		noError(rt.t, check.AwaitShards(timeoutContext(rt.t, 2*time.Minute), rt.client, 2))
		rt.checkAllKeys()
	})
}

// Corruption is recorded on disk at once, even while the node copies the file of another shard. Otherwise a crash would
// forget it.
func TestCorruptionIsRecordedDuringRepair(t *testing.T) {
	withRepairTest(t, Config{ScrubInterval: time.Second}, func(rt *repairTest) {
		// A repair takes four round trips.
		for _, peer := range rt.NamesExcept("n1") {
			rt.Net.SetLatency(peer, "n1", 800*time.Millisecond)
		}

		for _, id := range []uint32{1, 2} {
			noError(rt.t, corrupt.FlipUnusedBit(rt.dataFile("n1", id)))
			poll.Eventually(rt.t, 1500*time.Millisecond, 10*time.Millisecond, func() error {
				if len(rt.corruptFiles("n1", id)) == 0 {
					return fmt.Errorf("the file of shard %d is still in place, want it moved aside", id)
				}
				return nil
			})
		}

		for _, peer := range rt.NamesExcept("n1") {
			rt.Net.SetLatency(peer, "n1", time.Millisecond)
		}
		rt.awaitRepair(1, 1, "n1")
		rt.awaitRepair(2, 1, "n1")
	})
}

// The meta shard is repaired on a founder whose replica is no longer the one of the initial plan.
func TestRepairMetaShardAfterRecovery(t *testing.T) {
	withRepairTest(t, Config{Nodes: 5, Joiners: 2}, func(rt *repairTest) {
		for _, node := range []string{"n2", "n3"} {
			rt.Crash(node)
			delete(rt.peers, node)
		}
		time.Sleep(quietTime)
		admin := rt.Connect("operator", client.Config{}).Admin()
		plan, err := admin.PlanRecovery(timeoutContext(rt.t, recoverTimeout))
		noError(rt.t, err)
		noError(rt.t, admin.Recover(timeoutContext(rt.t, recoverTimeout), plan))
		rt.StartNode("n4")
		rt.StartNode("n5")
		rt.WaitReady(time.Minute, "n1", "n4", "n5")
		time.Sleep(time.Minute)

		rt.Crash("n1")
		noError(rt.t, corrupt.FlipUnusedBit(rt.dataFile("n1", shard.MetaShard)))
		rt.StartNode("n1")
		rt.awaitRepair(shard.MetaShard, 1, "n1")
	})
}

// A node whose initial cluster is that node alone has lost its map, and starts before its peers. It must not claim that
// the data has to be restored from a backup.
func TestCorruptMetaShardBeforePeersStart(t *testing.T) {
	withRepairTest(t, Config{Joiners: 2}, func(rt *repairTest) {
		rt.StartNode("n2")
		rt.StartNode("n3")
		rt.WaitReady(time.Minute, rt.Names()...)
		time.Sleep(time.Minute)

		for _, node := range rt.Names() {
			rt.Crash(node)
		}
		for _, id := range []uint32{shard.MetaShard, 1} {
			noError(rt.t, corrupt.FlipUnusedBit(rt.dataFile("n1", id)))
		}
		rt.StartNode("n1")
		rt.awaitWarning("n1", "start the other nodes")

		for _, node := range rt.NamesExcept("n1") {
			rt.StartNode(node)
		}
		rt.awaitRepair(shard.MetaShard, 1, "n1")
		rt.awaitRepair(1, 1, "n1")
	})
}

// A read that waits for a prepared transaction is told to retry when its replica is found corrupt, although the node stays up.
func TestWaitForIntentEndsWithRepair(t *testing.T) {
	const undecided = 15 * time.Second // longer than the scrub needs
	var delayDecision atomic.Bool
	cfg := Config{ScrubInterval: 10 * time.Second, OnTxnStep: func(_ string, step shard.TxnStep) {
		if step == twophase.StepDecide && delayDecision.CompareAndSwap(true, false) {
			time.Sleep(undecided)
		}
	}}
	withRepairTest(t, cfg, func(rt *repairTest) {
		leader := rt.leaderOfShard(1)
		var txn sync.WaitGroup
		defer txn.Wait()
		delayDecision.Store(true)
		txn.Go(func() {
			ops := []client.Op{client.OpPut(rt.tags[2], nil), client.OpPut(rt.tags[1], nil), client.OpDeleteRange(client.Prefix(rt.tags[1] + "/"))}
			if _, err := rt.client.Txn(timeoutContext(rt.t, 2*time.Minute), client.Txn{Then: ops}); err != nil {
				rt.t.Errorf("transaction: %v", err)
			}
		})
		time.Sleep(100 * time.Millisecond)
		if rt.Metric(leader, "kvd_txn_prepared", "1") != 1 {
			rt.t.Fatal("shard 1 has not prepared the transaction")
		}

		noError(rt.t, corrupt.FlipUnusedBit(rt.dataFile(leader, 1)))
		began := time.Now()
		_, err := rt.KV(leader).Get(timeoutContext(rt.t, 2*time.Minute), &kvdpb.GetRequest{Op: &kvdpb.GetOp{Key: []byte(rt.tags[1])}})
		if took := time.Since(began); status.Code(err) != codes.Unavailable || took >= undecided {
			rt.t.Errorf("got %v after %v, want Unavailable once the scrub has run", err, took)
		}
		rt.awaitRepair(1, 1, leader)
	})
}
