package replica

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/shard/meta"
	"github.com/kvd-io/kvd/shard/twophase"
)

// Inspect returns the state of the replica. plan is the preliminary recovery plan, or nil if none is being made.
func (r *Replica) Inspect(plan *kvdpb.RecoveryPlan) *kvdpb.Remains {
	out := &kvdpb.Remains{Shard: r.id, Number: r.cfg.Number, Leads: r.IsLeader()}
	for _, id := range r.group.Voters() {
		out.Voters = append(out.Voters, &kvdpb.Member{Node: id.Node, Number: id.Number})
	}

	// An unreadable log is reported as empty.
	if index, term, err := r.log.LastRecoverableEntry(); err == nil {
		out.LastIndex = index
		out.LastTerm = term
		if appendedAt := r.log.AppendedAt(index, term); appendedAt > 0 {
			out.WrittenMs = uint64(time.Unix(0, appendedAt).UnixMilli())
		}
	}

	complete, _ := r.group.LastLedAt()
	if age, ok := r.staleness.age(); ok && time.Now().Add(-age).After(complete) {
		complete = time.Now().Add(-age)
	}
	if !complete.IsZero() {
		out.CompleteMs = uint64(complete.UnixMilli())
	}

	applied := r.store.Revision() // read first: transactions that end from now on have higher revisions
	// Intents and decisions have separate limits, so that neither hides the other. A committed intent depends on no other shard.
	listed := make(map[twophase.State]int)
	for _, t := range r.txns.Pending() {
		if t.IsCommittedIntent || listed[t.State] == meta.MaxOpenTxns {
			continue
		}
		listed[t.State]++
		open := &kvdpb.OpenTxn{Id: t.ID.String(), Anchor: t.ID.AnchorShard, Keys: t.Keys}
		if t.State == twophase.Decided {
			open.Participants = t.Others
		}
		if plan != nil {
			open.Revision = t.Revision
		}
		out.Txns = append(out.Txns, open)
	}

	if plan != nil {
		r.findPartialTxns(plan, applied, out)
	}
	return out
}

// partialTxnTimeout limits the search of a log. Clients give up on a node that does not respond within a second.
const partialTxnTimeout = 300 * time.Millisecond

// partialTxns searches a log for transactions that a recovery from quorum loss leaves partially committed: this shard has
// executed its part, but another shard has lost its own. Once all shards have executed a transaction, only their logs
// record it, so the search misses transactions whose entries were trimmed.
//
// A committed cross-shard transaction leaves two commands in each shard's log (see package twophase):
//
//	                                has the keys      shows that it committed
//	anchor (the deciding shard):    Txn with Decide   Forget
//	participant:                    Prepare           Resolve
//
// The search runs backward, so it meets the second command first, notes the id in wanted, and fills in the keys when it
// reaches the first. For example, a Resolve at revision 120 is reported if its anchor recovers from a replica whose log
// ends at revision 100.
type partialTxns struct {
	recovering    map[uint32]*kvdpb.LostShard // shards that may lose entries in the recovery
	executedByAll uint64                      // revision up to which all recovering shards have executed their parts
	// wanted holds the transactions that this shard has executed, and whose parts are in entries not yet visited.
	wanted    map[fsm.TxnID]*kvdpb.OpenTxn
	found     []*kvdpb.OpenTxn // the newest partially committed transactions
	moreFound uint64           // number of such transactions omitted from found

	// The log may end with unapplied entries. They will be applied if the shard is recovered from this replica.
	appliedRevision uint64             // last applied revision
	lastRevision    uint64             // revision of the last log entry
	resolvedInLog   map[fsm.TxnID]bool // intents that the unapplied entries end
	forgottenInLog  map[fsm.TxnID]bool // decisions that they remove
	openedInLog     []*kvdpb.OpenTxn   // transactions that the unapplied entries begin
}

// findPartialTxns adds to out the transactions that this shard has executed, and that other shards will lose by the
// plan. It also updates out.Txns to the transactions that are open after the last entry of the log.
//
// applied is a revision that the state had applied before out was filled.
func (r *Replica) findPartialTxns(plan *kvdpb.RecoveryPlan, applied uint64, out *kvdpb.Remains) {
	search := &partialTxns{
		recovering:      make(map[uint32]*kvdpb.LostShard),
		executedByAll:   math.MaxUint64,
		wanted:          make(map[fsm.TxnID]*kvdpb.OpenTxn),
		appliedRevision: applied,
		lastRevision:    applied,
		resolvedInLog:   make(map[fsm.TxnID]bool),
		forgottenInLog:  make(map[fsm.TxnID]bool),
	}

	for _, lost := range plan.Shards {
		if lost.Shard == meta.ShardID || lost.Executed == 0 {
			// An empty shard has lost everything, which the plan already states.
			continue
		}
		search.recovering[lost.Shard] = lost
		search.executedByAll = min(search.executedByAll, lost.Executed)
		for _, t := range lost.Prepared {
			search.executedByAll = min(search.executedByAll, t.Revision)
		}
	}

	for _, t := range out.Txns {
		id, err := fsm.ParseTxnID(t.Id)
		decided := len(t.Participants) > 0
		if err == nil && decided && len(plan.Shards) > 0 {
			search.wanted[id] = t // only to find its keys
		}
	}

	deadline := time.Now().Add(partialTxnTimeout)
	for data := range r.log.CommandsBackwards() {
		var e logpb.Entry
		if err := fsm.Decode(data, &e); err != nil || time.Now().After(deadline) {
			break
		}
		if e.BaseRevision <= min(search.appliedRevision, search.executedByAll) && len(search.wanted) == 0 {
			break
		}
		search.addEntry(&e)
	}

	stillOpen := slices.DeleteFunc(out.Txns, func(t *kvdpb.OpenTxn) bool {
		id, err := fsm.ParseTxnID(t.Id)
		if isDecision := len(t.Participants) > 0; isDecision {
			return err == nil && search.forgottenInLog[id]
		}
		return err == nil && search.resolvedInLog[id]
	})
	out.Txns = append(search.openedInLog, stillOpen...)
	out.Executed = search.lastRevision
	out.Torn = search.found
	out.MoreTorn = search.moreFound
}

// addEntry examines a log entry. The entries have to be added from the last one to the first.
func (s *partialTxns) addEntry(e *logpb.Entry) {
	var commands []*logpb.Command
	for _, g := range e.Groups {
		commands = append(commands, g.Commands...)
	}

	for i, c := range slices.Backward(commands) {
		revision := e.BaseRevision + uint64(i)
		notApplied := revision > s.appliedRevision
		s.lastRevision = max(s.lastRevision, revision)

		switch op := c.Op.(type) {
		case *logpb.Command_Forget: // all participants have executed their parts
			for _, pb := range op.Forget.Ids {
				id := fsm.TxnIDOf(pb)
				s.wanted[id] = new(kvdpb.OpenTxn)
				s.forgottenInLog[id] = notApplied
			}

		case *logpb.Command_Resolve:
			id := fsm.TxnIDOf(op.Resolve.Id)
			s.resolvedInLog[id] = s.resolvedInLog[id] || notApplied
			if op.Resolve.Committed && s.lostPart(id.AnchorShard, id, op.Resolve.Revision) {
				s.wanted[id] = new(kvdpb.OpenTxn)
			}

		case *logpb.Command_Prepare:
			if id := fsm.TxnIDOf(op.Prepare.Id); notApplied && !s.resolvedInLog[id] {
				s.addOpen(&kvdpb.OpenTxn{
					Id:       id.String(),
					Anchor:   id.AnchorShard,
					Revision: revision,
					Keys:     twophase.FirstKeys(op.Prepare.Txn),
				})
			}
			s.addPart(op.Prepare.Id, op.Prepare.Txn, true /* lost */)

		case *logpb.Command_Txn:
			decide := op.Txn.Decide
			if decide == nil {
				continue
			}
			id := fsm.TxnIDOf(decide.Id)
			if notApplied && !s.forgottenInLog[id] {
				s.addOpen(&kvdpb.OpenTxn{
					Id:           id.String(),
					Anchor:       id.AnchorShard,
					Participants: decide.Participants,
					Revision:     revision,
					Keys:         twophase.FirstKeys(op.Txn),
				})
			}
			commitRevision := cmp.Or(decide.Revision, revision)
			lost := slices.ContainsFunc(decide.Participants, func(shard uint32) bool { return s.lostPart(shard, id, commitRevision) })
			isOrdered, isOpen := decide.Revision != 0, s.wanted[id].GetId() != ""
			if isOrdered && (lost || isOpen) {
				continue // the anchor's keys are in its Prepare
			}
			s.addPart(decide.Id, op.Txn, lost)
		}
	}
}

// addOpen records a transaction that is open after the last entry.
func (s *partialTxns) addOpen(t *kvdpb.OpenTxn) {
	if len(s.openedInLog) < meta.MaxOpenTxns {
		s.openedInLog = append(s.openedInLog, t)
	}
}

// lostPart reports whether a shard has lost its part of a transaction that was executed at revision.
func (s *partialTxns) lostPart(shard uint32, id fsm.TxnID, revision uint64) bool {
	lost := s.recovering[shard]
	if lost == nil {
		return false
	}
	isTxn := func(t *kvdpb.OpenTxn) bool { return t.Id == id.String() }
	return revision > lost.Executed || slices.ContainsFunc(lost.Prepared, isTxn)
}

// addPart records this shard's part of a transaction if the transaction is wanted.
func (s *partialTxns) addPart(pb *logpb.TxnID, op *logpb.Txn, lost bool) {
	id := fsm.TxnIDOf(pb)
	t := s.wanted[id]
	delete(s.wanted, id)

	if alreadyReported := t.GetId() != ""; alreadyReported {
		t.Keys = twophase.FirstKeys(op)
		return
	}

	// A part without writes moves slots, or only reads on this shard.
	hasWrites := len(op.GetThen())+len(op.GetOtherwise()) > 0
	if t == nil || !lost || !hasWrites {
		return
	}
	if len(s.found) == meta.MaxOpenTxns {
		s.moreFound++
		return
	}

	t.Id = id.String()
	t.Anchor = id.AnchorShard
	t.Keys = twophase.FirstKeys(op)
	s.found = append(s.found, t)
}
