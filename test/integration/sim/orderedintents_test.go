package sim

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
)

// orderingAnchor plays a coordinator of release 1.2 on shard 3, whose ordered writes have their keys on shard 2. The real shard 3
// is down, so they stay in doubt until the test resolves them.
type orderingAnchor struct {
	*txnFleet
	lastSeq uint64
}

func withOrderingAnchor(t *testing.T, test func(t *testing.T, a *orderingAnchor)) {
	withTxnFleet(t, Config{Nodes: 9, Shards: 3}, 1, func(t *testing.T, f *txnFleet) {
		for _, node := range f.replicasByShard()[3] {
			f.Crash(node)
		}
		time.Sleep(2 * time.Second)
		test(t, &orderingAnchor{txnFleet: f})
	})
}

func (a *orderingAnchor) send(req *peerpb.ShardRequest) *peerpb.ShardReply {
	r, _ := shardNodeOf(a.Node(a.leaderOfShard(2))).Replica(2)
	reply, err := r.Txns().Serve(a.ctx, req)
	if err != nil {
		a.t.Fatal(err)
	}
	return reply
}

// prepare sends count writes of the keys in one round. It returns the commit of the first, which must get prepared.
func (a *orderingAnchor) prepare(count int, keys ...string) *logpb.Resolve {
	part := new(logpb.Txn)
	for _, key := range keys {
		part.Then = append(part.Then, &logpb.Write{Op: &logpb.Write_Put{Put: &logpb.Put{Key: []byte(key)}}})
	}
	var group logpb.Group
	for range count {
		a.lastSeq++
		prepare := &logpb.Prepare{Id: fsm.TxnID{AnchorShard: 3, Term: 1, Seq: a.lastSeq}.PB(), Age: new(logpb.Age), Txn: part, Order: 7}
		group.Commands = append(group.Commands, &logpb.Command{Op: &logpb.Command_Prepare{Prepare: prepare}})
	}
	prepares, err := group.MarshalVT()
	if err != nil {
		a.t.Fatal(err)
	}

	round := &peerpb.RoundRequest{Prepares: prepares, PrepareLatches: make([]uint64, count)}
	first := a.send(&peerpb.ShardRequest{Op: &peerpb.ShardRequest_Round{Round: round}}).GetRound().Prepares[0]
	if fsm.Code(first.Code) != fsm.OK {
		a.t.Fatalf("got %v for an ordered prepare, want it to succeed", first)
	}
	return &logpb.Resolve{Id: group.Commands[0].GetPrepare().Id, Committed: true, Revision: first.Revision + 1}
}

func (a *orderingAnchor) resolve(op *logpb.Resolve) {
	a.send(&peerpb.ShardRequest{Op: &peerpb.ShardRequest_Resolve{Resolve: &peerpb.ResolveRequest{Resolves: []*logpb.Resolve{op}}}})
}

// TestFollowersLeaveRoom: the transactions that share a key with one in doubt do not use up the intents of their shard.
func TestFollowersLeaveRoom(t *testing.T) {
	withOrderingAnchor(t, func(t *testing.T, a *orderingAnchor) {
		const keys = 32
		for i := range keys {
			a.prepare(fsm.MaxIntents/keys, a.keyOn(2, fmt.Sprint("hot", i)))
		}
		txn := client.Txn{Then: []client.Op{client.OpPut(a.keyOn(1, "cold"), nil), client.OpPut(a.keyOn(2, "cold"), nil)}}
		if _, err := a.clients[0].Txn(timeoutContext(t, 250*time.Millisecond), txn); err != nil {
			t.Errorf("a transaction on unused keys has failed: %v", err)
		}
	})
}

// TestNewLeaderLatchesNoWaitingCommit: a committed transaction waits for two in doubt, on one key each, when its shard's leader
// crashes. Once one of them is resolved, the new leader accepts transactions on that key.
func TestNewLeaderLatchesNoWaitingCommit(t *testing.T) {
	withOrderingAnchor(t, func(t *testing.T, a *orderingAnchor) {
		stuck, freed := a.keyOn(2, "stuck"), a.keyOn(2, "freed")
		a.prepare(1, stuck)
		second := a.prepare(1, freed)
		a.resolve(a.prepare(1, stuck, freed))

		a.Crash(a.leaderOfShard(2))
		time.Sleep(3 * time.Second)
		a.resolve(second)
		began := time.Now()
		err := a.putAll(a.clients[0], true /* conditional */, a.keyOn(1, "cold"), freed)
		if took := time.Since(began); err != nil || took > time.Second {
			t.Errorf("a transaction on a key without intents took %v: %v", took, err)
		}
	})
}

// TestWaitingCommitIsListed: an operator sees that a write which waits for a transaction in doubt is committed.
func TestWaitingCommitIsListed(t *testing.T) {
	withOrderingAnchor(t, func(t *testing.T, a *orderingAnchor) {
		a.prepare(1, a.keyOn(2, "hot"))
		a.resolve(a.prepare(1, a.keyOn(2, "hot")))

		// The errors name the shard that is down.
		admin := a.clients[0].Admin()
		txns, err := admin.PendingTxns(a.ctx)
		txns = slices.DeleteFunc(txns, func(txn client.TxnInfo) bool { return txn.State != "decided" })
		if len(txns) != 1 {
			t.Fatalf("got %+v and %v, want one decided transaction", txns, err)
		}
		if resolved, err := admin.ResolveTxns(a.ctx, txns[0].ID); len(resolved) != 1 || !resolved[0].Committed {
			t.Errorf("resolving it returns %+v and %v, want it committed", resolved, err)
		}
	})
}
