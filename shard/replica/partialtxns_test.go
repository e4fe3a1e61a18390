package replica

import (
	"fmt"
	"slices"
	"testing"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/shard/meta"
)

// The anchor's log ends with unapplied entries that commit a transaction, and the other shard has lost its part. The search has
// to report the transaction as torn, or its decision as open. The anchor's own Resolve does not end the decision.
func TestUnappliedDecisionStaysOpen(t *testing.T) {
	for _, ordered := range []bool{false, true} {
		t.Run(fmt.Sprint("ordered=", ordered), func(t *testing.T) {
			id := fsm.TxnID{AnchorShard: 1, Term: 1, Seq: 1}
			writes := []*logpb.Write{{Op: &logpb.Write_Put{Put: &logpb.Put{Key: []byte("a")}}}}
			commands := []*logpb.Command{
				{Op: &logpb.Command_Txn{Txn: &logpb.Txn{Then: writes, Decide: &logpb.Decide{Id: id.PB(), Participants: []uint32{2}}}}},
			}
			if ordered {
				commands = []*logpb.Command{
					{Op: &logpb.Command_Prepare{Prepare: &logpb.Prepare{Id: id.PB(), Txn: &logpb.Txn{Then: writes}, Order: 7}}},
					{Op: &logpb.Command_Txn{Txn: &logpb.Txn{Decide: &logpb.Decide{Id: id.PB(), Participants: []uint32{1, 2}, Revision: 105}}}},
					{Op: &logpb.Command_Resolve{Resolve: &logpb.Resolve{Id: id.PB(), Committed: true, Revision: 105}}},
				}
			}

			search := &partialTxns{
				recovering:      map[uint32]*kvdpb.LostShard{1: {Shard: 1, Executed: 120}, 2: {Shard: 2, Executed: 90}},
				wanted:          make(map[fsm.TxnID]*kvdpb.OpenTxn),
				appliedRevision: 90,
				resolvedInLog:   make(map[fsm.TxnID]bool),
				forgottenInLog:  make(map[fsm.TxnID]bool),
			}
			for i, c := range slices.Backward(commands) {
				search.addEntry(&logpb.Entry{BaseRevision: 100 + 10*uint64(i), Groups: []*logpb.Group{{Commands: []*logpb.Command{c}}}})
			}

			isDecision := func(txn *kvdpb.OpenTxn) bool { return len(txn.Participants) > 0 }
			if len(search.found) == 0 && !slices.ContainsFunc(search.openedInLog, isDecision) {
				t.Errorf("got the open transactions %v and no torn one, want the transaction to be reported", search.openedInLog)
			}
		})
	}
}

// Decisions must not hide a prepared part from the recovery plan. Without it in LostShard.Prepared, lostPart takes the part
// for executed, and no shard reports the torn transaction.
func TestDecisionsHideNoIntent(t *testing.T) {
	r := openOnlyReplica(t)
	id := fsm.TxnID{AnchorShard: 2, Term: 1, Seq: 1}
	g := &logpb.Group{Commands: []*logpb.Command{
		{Op: &logpb.Command_Prepare{Prepare: &logpb.Prepare{Id: id.PB(), Floor: 1, Age: fsm.Age{}.PB(), Txn: &logpb.Txn{Then: newPutWrites([]byte("a"))}}}},
	}}
	for i := range uint64(meta.MaxOpenTxns) {
		own := fsm.TxnID{AnchorShard: 1, Term: r.Leadership().Term(), Seq: 1 + i}
		decide := &logpb.Decide{Id: own.PB(), Participants: []uint32{3}}
		g.Commands = append(g.Commands, &logpb.Command{Op: &logpb.Command_Txn{Txn: &logpb.Txn{Then: newPutWrites([]byte("b")), Decide: decide}}})
	}
	if _, err := r.Propose(t.Context(), g); err != nil {
		t.Fatal(err)
	}
	if intents := r.fsm.Intents(); intents.Count() != 1 || len(intents.Decisions()) != meta.MaxOpenTxns {
		t.Fatalf("got %d intents and %d decisions", intents.Count(), len(intents.Decisions()))
	}

	remains := r.Inspect(new(kvdpb.RecoveryPlan))
	if !slices.ContainsFunc(remains.Txns, func(txn *kvdpb.OpenTxn) bool { return txn.Id == id.String() }) {
		t.Errorf("the only intent is not among the %d open transactions, and MoreTorn is %d", len(remains.Txns), remains.MoreTorn)
	}
}
