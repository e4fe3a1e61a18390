package shard

import (
	"testing"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// mustExecute executes a command on a shard, and returns its revision.
func (c *cluster) mustExecute(shard uint32, command *logpb.Command) uint64 {
	c.t.Helper()
	outcomes, err := c.leader(shard).Propose(c.t.Context(), &logpb.Group{Commands: []*logpb.Command{command}})
	if err != nil || outcomes[0].Code != fsm.OK {
		c.t.Fatalf("got %v, %v, want OK", outcomes, err)
	}
	return outcomes[0].Revision
}

// prepareForShard3 prepares a part of a transaction whose anchor is not in the map, and returns the revision.
func (c *cluster) prepareForShard3(shard uint32, seq uint64, part *logpb.Prepare) uint64 {
	c.t.Helper()
	part.Id = fsm.TxnID{AnchorShard: 3, Term: 2, Seq: seq}.PB()
	part.Age = &logpb.Age{Revision: 1}
	part.Floor = 1
	return c.mustExecute(shard, &logpb.Command{Op: &logpb.Command_Prepare{Prepare: part}})
}

// TestRecoveryWithoutNewShard: the surviving map lacks a new shard that has prepared a transaction and a handover. The plan
// lists both, the recovery aborts them, and the shard's ID is not reused.
func TestRecoveryWithoutNewShard(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		time.Sleep(10 * time.Second)
		locked, moving := c.keyInShard(1, 0), c.keyInShard(2, 0)
		c.put(2, moving, []byte("kept"))
		lease := c.grantLease(c.leader(2), slot.Of(moving), time.Minute)
		time.Sleep(45 * time.Second)
		c.prepareForShard3(1, 1, &logpb.Prepare{Txn: &logpb.Txn{Then: newPutWrites(locked)}})
		c.prepareForShard3(2, 2, &logpb.Prepare{Txn: new(logpb.Txn), Slots: slot.SetOf(slot.Of(moving))[:]})
		time.Sleep(time.Second)
		c.crash("n2")
		c.crash("n3")
		time.Sleep(10 * time.Second)

		if plan := c.recoverWith("n1"); len(plan.Torn) != 2 {
			t.Errorf("got %v as partially committed, want both transactions", plan.Torn)
		}
		c.waitUntil(time.Minute, func() error { return c.checkOwnersMatchMap("n1") })
		if got := c.get(2, moving); got != "kept" {
			t.Errorf("got %q, want %q", got, "kept")
		}
		c.put(1, locked, nil)
		time.Sleep(40 * time.Second)
		if !c.leader(2).Leases().IsLive(lease) {
			t.Error("got an expired lease, want its full TTL: the lost shard may have renewed it")
		}

		added, _, err := c.nodes["n1"].SetShards(t.Context(), &peerpb.ShardChange{Add: 1})
		if err != nil || added[0] == 3 {
			t.Fatalf("got new shards %v, %v, want an unused ID", added, err)
		}
		time.Sleep(time.Minute)
		if got := c.nodes["n1"].Map().SlotsOf(added[0]).Len(); got == 0 {
			t.Error("got a new shard without slots, want it to take its share")
		}
	})
}
