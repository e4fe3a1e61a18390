package replica

import (
	"math"
	"slices"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/shard/meta"
	"github.com/kvd-io/kvd/shard/twophase"
)

// Inspect returns the state of the replica; plan is the preliminary plan of the recovery, if one is being made;
// otherwise nil.
func (r *Replica) Inspect(plan *kvdpb.RecoveryPlan) *kvdpb.Remains {
	out := &kvdpb.Remains{Shard: r.id, Number: r.cfg.Number, Leads: r.IsLeader()}
	for _, id := range r.group.Voters() {
		out.Voters = append(out.Voters, &kvdpb.Member{Node: id.Node, Number: id.Number})
	}

	if index, term, err := r.log.LastRecoverableEntry(); err == nil { // otherwise the log cannot be read
		out.LastIndex, out.LastTerm = index, term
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
	for _, t := range r.txns.Pending() {
		if len(out.Txns) == meta.MaxOpenTxns {
			break
		}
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

// partialTxns searches a log for transactions that a recovery from lost quorums leaves partially committed: this shard
// has executed its part, but another shard has lost its own. Once all shards have executed a transaction, only their
// logs have a record of it, so transactions are missed if the log was cut since.
type partialTxns struct {
	recovering    map[uint32]*kvdpb.LostShard // shards that go on with fewer entries than they had
	executedByAll uint64                      // revision up to which all recovering shards have executed their parts
	// wanted has transactions that this shard has executed, and whose parts are in earlier entries of the log.
	wanted    map[fsm.TxnID]*kvdpb.OpenTxn
	found     []*kvdpb.OpenTxn // the newest ones
	moreFound uint64           // number of further ones

	// The state may lack the last entries of the log. If the shard goes on with this replica, they will be applied.
	appliedRevision uint64             // revision up to which the state has the log
	lastRevision    uint64             // revision of the last log entry
	endedInLog      map[fsm.TxnID]bool // transactions that the missing entries end
	openedInLog     []*kvdpb.OpenTxn   // transactions that the missing entries begin
}

// findPartialTxns adds to out the transactions that this shard has executed, and that other shards will lose by the
// plan. It also updates out.Txns to the transactions that are open after the last entry of the log.
//
// applied is a revision that the state had applied before out was filled.
func (r *Replica) findPartialTxns(plan *kvdpb.RecoveryPlan, applied uint64, out *kvdpb.Remains) {
	s := &partialTxns{
		recovering:      make(map[uint32]*kvdpb.LostShard),
		executedByAll:   math.MaxUint64,
		wanted:          make(map[fsm.TxnID]*kvdpb.OpenTxn),
		appliedRevision: applied,
		lastRevision:    applied,
		endedInLog:      make(map[fsm.TxnID]bool),
	}

	for _, lost := range plan.Shards {
		if lost.Shard == meta.ShardID || lost.Executed == 0 {
			continue // an empty one has lost everything, as the plan says; and nodes of earlier releases do not report Executed
		}
		s.recovering[lost.Shard] = lost
		s.executedByAll = min(s.executedByAll, lost.Executed)
		for _, t := range lost.Prepared {
			s.executedByAll = min(s.executedByAll, t.Revision)
		}
	}

	for _, t := range out.Txns {
		if id, err := fsm.ParseTxnID(t.Id); err == nil && len(t.Participants) > 0 && len(plan.Shards) > 0 {
			s.wanted[id] = t // only to find its keys
		}
	}

	deadline := time.Now().Add(partialTxnTimeout)
	for data := range r.log.CommandsBackwards() {
		var e logpb.Entry
		if fsm.Decode(data, &e) != nil || time.Now().After(deadline) {
			break
		}
		if e.BaseRevision <= min(s.appliedRevision, s.executedByAll) && len(s.wanted) == 0 {
			break
		}
		s.addEntry(&e)
	}

	out.Txns = append(s.openedInLog, slices.DeleteFunc(out.Txns, func(t *kvdpb.OpenTxn) bool {
		id, err := fsm.ParseTxnID(t.Id)
		return err == nil && s.endedInLog[id]
	})...)
	out.Executed = s.lastRevision
	out.Torn = s.found
	out.MoreTorn = s.moreFound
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
				s.wanted[id], s.endedInLog[id] = new(kvdpb.OpenTxn), notApplied
			}

		case *logpb.Command_Resolve:
			id := fsm.TxnIDOf(op.Resolve.Id)
			s.endedInLog[id] = s.endedInLog[id] || notApplied
			if op.Resolve.Committed && s.lostPart(id.AnchorShard, id, op.Resolve.Revision) {
				s.wanted[id] = new(kvdpb.OpenTxn)
			}

		case *logpb.Command_Prepare:
			if id := fsm.TxnIDOf(op.Prepare.Id); notApplied && !s.endedInLog[id] {
				s.addOpen(&kvdpb.OpenTxn{Id: id.String(), Anchor: id.AnchorShard, Revision: revision, Keys: twophase.FirstKeys(op.Prepare.Txn)})
			}
			s.addPart(op.Prepare.Id, op.Prepare.Txn, true)

		case *logpb.Command_Txn:
			d := op.Txn.Decide
			if d == nil {
				continue
			}
			id := fsm.TxnIDOf(d.Id)
			if notApplied && !s.endedInLog[id] {
				s.addOpen(&kvdpb.OpenTxn{Id: id.String(), Anchor: id.AnchorShard, Participants: d.Participants, Revision: revision, Keys: twophase.FirstKeys(op.Txn)})
			}
			s.addPart(d.Id, op.Txn, slices.ContainsFunc(d.Participants, func(shard uint32) bool { return s.lostPart(shard, id, revision) }))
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
	return lost != nil && (revision > lost.Executed || slices.ContainsFunc(lost.Prepared, func(t *kvdpb.OpenTxn) bool { return t.Id == id.String() }))
}

// addPart records this shard's part of a transaction if the transaction is wanted.
func (s *partialTxns) addPart(pb *logpb.TxnID, op *logpb.Txn, lost bool) {
	id := fsm.TxnIDOf(pb)
	t := s.wanted[id]
	delete(s.wanted, id)
	switch open := t.GetId() != ""; {
	case open:
		t.Keys = twophase.FirstKeys(op)
	case t == nil, !lost, len(op.GetThen())+len(op.GetOtherwise()) == 0: // the last case: it moves slots, or only reads here
	case len(s.found) == meta.MaxOpenTxns:
		s.moreFound++
	default:
		t.Id = id.String()
		t.Anchor = id.AnchorShard
		t.Keys = twophase.FirstKeys(op)
		s.found = append(s.found, t)
	}
}
