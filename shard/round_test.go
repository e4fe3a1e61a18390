package shard

import (
	"context"
	"testing"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/shard/twophase"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// A shard that does not know yet which slots it owns after a recovery prepares nothing from a round.
func TestRoundDuringRecovery(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.startWithNewShard()
		left := c.loseNewShard()
		r := c.leader(2)
		kept := c.keyInShard(2, 0)
		moved := c.keyInShard(3, 0)
		slotID := c.nodes[left[0]].Map().AnySlotOf(2)
		txn := &twophase.Txn{
			Group: &logpb.Group{},
			Slot:  uint16(slotID),
			Parts: map[uint32]*logpb.Txn{
				2: {Then: newPutWrites(kept), Slot: &slotID}, 3: {Then: newPutWrites(moved)},
			},
		}

		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		done := make(chan twophase.Result, 1)
		key := r.Txns().BatchKeyOf(txn.Parts)
		go func() { done <- r.Txns().ExecuteBatch(ctx, key, []*twophase.Txn{txn})[0] }()
		net.SetDefaultLatency(100 * time.Millisecond) // prolongs the recovery
		c.recoverWith(left...)
		net.SetDefaultLatency(100 * time.Microsecond)
		res := <-done

		c.waitUntil(time.Minute, c.checkSettled)
		a, b := c.get(2, kept), c.get(c.nodes[left[0]].Map().ShardOfKey(moved), moved)
		if a != b || (res.Err == nil && res.Outcome.Code == fsm.OK && a == "") {
			t.Errorf("the transaction returned %v, and wrote %q to one shard and %q to the other", res.Err, a, b)
		}
	})
}

// A round to a removed shard declines its prepares.
func TestRoundToRemovedShard(t *testing.T) {
	reply, err := responseOfRemovedShard(3, &peerpb.ShardRequest{Op: &peerpb.ShardRequest_Round{Round: &peerpb.RoundRequest{PrepareLatches: []uint64{0}}}})
	if err != nil || reply.GetRound() == nil || len(reply.GetRound().Prepares) != 0 {
		t.Errorf("got %v and error %v, want a reply without prepares", reply, err)
	}
}

// A request to a shard's leader counts toward its user's fair share, from whichever node it comes.
func TestShardRequestKeepsUser(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		inner := c.configure
		c.configure = func(cfg *Config) {
			inner(cfg)
			cfg.HandleQueryLeader = func(ctx context.Context, _ *Replica, _ *peerpb.TxnResultsRequest) (*peerpb.TxnResultsReply, error) {
				if got := replica.CallOf(ctx).User; got != "alice" {
					t.Errorf("got user %q, want alice", got)
				}
				return &peerpb.TxnResultsReply{}, nil
			}
		}
		c.start()
		c.awaitReady()

		for _, n := range c.nodes {
			if _, err := n.QueryLeader(replica.WithCall(t.Context(), &replica.Call{User: "alice"}), 1, &peerpb.TxnResultsRequest{}); err != nil {
				t.Error(err)
			}
		}
	})
}
