package fsm

import (
	"slices"

	"github.com/kvd-io/kvd/internal/invariant"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store"
)

// This file is the replicated side of two-phase commit. A cross-shard transaction is split into one part per shard. One
// shard, the anchor, decides the outcome, and the others are participants. Each step is a command in a Raft log:
//
//  1. Each participant evaluates the compares of its part and stores the result as an intent (prepare). It writes no
//     keys yet. The intent blocks conflicting writes, so the result is still true when the anchor acts on it.
//  2. The anchor executes its own part, and stores the chosen branch and the revision (recordDecision). This is the
//     commit point.
//  3. Each participant executes that branch at that revision, and deletes its intent (resolve). If the transaction
//     was aborted, it only deletes the intent.
//  4. Once all participants have resolved their parts, the anchor deletes the decision (forget).
//
// Transactions that only write can also take these steps while they share keys; see ordered.go.
//
// A TxnID identifies one attempt at these steps. A prepare that arrives after its attempt was resolved is rejected.
//
// Keys are hashed to slots, and slots move between shards by the same protocol. The old owner is a participant that
// stops serving the slots in step 1 (giveUpSlots), before the new owner starts, so they never have two owners.

// prepare is the first phase of a cross-shard transaction. It evaluates this shard's part, and blocks conflicting writes
// until resolve. A retried prepare returns the first outcome.
func (r *applier) prepare(op *logpb.Prepare, o *Outcome) error {
	intents := &r.fsm.intents
	id := TxnIDOf(op.Id)
	if in := intents.intentsByID[id]; in != nil && !in.resolved && in.commitRevision == 0 {
		*o = in.outcome()
		o.Repeated = true
		return nil
	}

	r.setPositions(op.Txn)
	switch {
	case !intents.admitAttempt(id, op.Floor):
		o.Code = AttemptEnded
		return nil
	case len(op.Slots) > 0:
		r.giveUpSlots(op, o)
		return nil
	case !validWrites(op.Txn.Then) || !validWrites(op.Txn.Otherwise):
		o.Code = Invalid
		return nil
	case !r.ownsAll(op.Txn) || r.layoutChanged(op.Txn.Layout):
		o.Code = WrongShard
		return nil
	case hasLeadingIncrement(op.Txn.Then):
		// The key's slot has just left the anchor, so the client must send the transaction here.
		o.Code = WrongShard
		return nil
	case op.Order != 0 && !isBlind(op.Txn):
		o.Code = Invalid
		return nil
	case intents.blocksPrepare(op, r.rev):
		// An earlier attempt of the same transaction may be the one that conflicts, and may still be executed. So check
		// this before anything that rejects the transaction permanently.
		o.Code = Blocked
		return nil
	}

	if !r.checkFences(op.Txn.Fences, o) {
		return nil
	}
	if !op.PerBranch {
		if ok, err := r.checkGuards(op.Txn, o); !ok {
			return err
		}
		writes := slices.Concat(op.Txn.Then, op.Txn.Otherwise)
		if ok, err := r.checkLeases(writes, o); !ok {
			return err
		}
		if _, ok, err := r.evaluateBranch(op.Txn, writes, o); !ok {
			return err
		}
	}

	pb := &logpb.Intent{Prepare: op, Revision: r.rev}
	ok, err := r.evaluatePart(op.Txn, pb)
	if err != nil {
		return err
	}
	if !ok {
		o.Code = TooManyKeys
		return nil
	}
	r.addIntent(pb, o)
	return nil
}

// addIntent stores an intent until it is resolved.
func (r *applier) addIntent(pb *logpb.Intent, o *Outcome) {
	intents := &r.fsm.intents
	id := TxnIDOf(pb.Prepare.Id)
	in := newIntent(pb, pb.SizeVT())
	if intents.exceedsLimits(in) {
		o.Code = LimitReached
		return
	}

	if invariant.Enabled {
		invariant.Check(intents.sharesOnlyWithinOrder(in), "T6, T8: intents share a key only if they name the same sequencer")
	}

	r.fsm.store.Records(store.Intents).PutMessage(id.recordKey(intentKeyPrefix), pb)
	intents.mu.Lock()
	intents.add(in)
	intents.mu.Unlock()
	r.fsm.cfg.OnPrepared()
	*o = in.outcome()
}

// evaluatePart evaluates the compares of this shard's part and records the results in the intent. Cross-shard counts are
// compared by the anchor. ok is false if the part accesses too many keys.
func (r *applier) evaluatePart(op *logpb.Txn, in *logpb.Intent) (ok bool, err error) {
	keysLeft := MaxTxnKeys
	for _, c := range op.Compares {
		u := c.GetUnchanged()
		isCrossShardCount := u != nil && u.Partial && u.Count != nil
		if !isCrossShardCount {
			held, err := ComparesHold(r.view(), r.fsm.slots.Has, []*logpb.Compare{c}, &keysLeft)
			if err != nil || keysLeft < 0 {
				return false, err
			}
			in.CompareFailed = in.CompareFailed || !held
			continue
		}

		versions, _, err := ownedVersions(r.view(), r.fsm.slots.Has, comparedRange(c.Key, u), &keysLeft)
		if err != nil || keysLeft < 0 {
			return false, err
		}
		for i := range versions {
			in.CompareFailed = in.CompareFailed || versions[i].ModRevision > u.Since
		}
		in.RangeCounts = append(in.RangeCounts, uint64(len(versions)))
	}

	if in.Prepare.PerBranch {
		in.Rejections, err = r.checkBranches(op, keysLeft)
		return true, err
	}
	for _, writes := range [][]*logpb.Write{op.Then, op.Otherwise} {
		if _, err := r.findRangeDeletes(writes, &keysLeft); err != nil || keysLeft < 0 {
			return false, err
		}
	}
	return true, nil
}

// outcome returns the outcome of the prepare.
func (in *intent) outcome() Outcome {
	o := Outcome{
		Code:        OK,
		Revision:    in.pb.Revision,
		RangeCounts: in.pb.RangeCounts,
		Rejections:  RejectionsOf(in.pb.Rejections),
	}
	if in.pb.CompareFailed {
		o.Code = ElseExecuted
	}
	return o
}

// recordDecision records that a transaction was executed, until all participants have resolved their parts.
func (r *applier) recordDecision(d *logpb.Decide, code Code, rev uint64) {
	if len(d.Participants) == 0 {
		return
	}
	id := TxnIDOf(d.Id)
	pb := &logpb.Decision{
		Id:           d.Id,
		Otherwise:    code == ElseExecuted,
		Revision:     rev,
		Participants: d.Participants,
	}
	r.fsm.store.Records(store.Decisions).PutMessage(id.recordKey(decisionKeyPrefix), pb)

	intents := &r.fsm.intents
	intents.mu.Lock()
	intents.decisions[id] = pb
	intents.mu.Unlock()
}

// giveUpSlots prepares the part of a transaction that moves slots away from this shard. From then on the shard does not own
// them. No other transaction may be prepared, because it could write keys that soon belong to the other shard.
func (r *applier) giveUpSlots(op *logpb.Prepare, o *Outcome) {
	if len(op.Slots) != slot.SetBytes || len(AccessesOf(op.Txn)) > 0 {
		o.Code = Invalid
		return
	}

	slots := (*slot.Set)(op.Slots)
	switch {
	case slots.Len() == 0:
		o.Code = Invalid
		return
	case r.fsm.intents.hasUnresolved():
		o.Code = Blocked // perhaps by an earlier attempt to move the same slots
		return
	case !containsAll(r.fsm.slots, slots):
		o.Code = WrongShard
		return
	}

	r.addIntent(&logpb.Intent{Prepare: op, Revision: r.rev}, o)
	if o.Code != OK {
		return
	}

	if op.CloseAttachments {
		r.closeEndedAttachments()
	}
	remaining := *r.fsm.slots
	remaining.Subtract(slots)
	r.setSlots(remaining, r.rev)
	r.fsm.leases.PauseCheckpoints(slots) // the leases cannot be renewed now, and the next shard has another clock
}

// resolveSlots completes giveUpSlots. On commit the slots have moved away, and otherwise the shard regains them.
func (r *applier) resolveSlots(in *intent, op *logpb.Resolve) {
	if !op.Committed || op.Otherwise {
		slots := *r.fsm.slots
		slots.Union(in.slots)
		r.setSlots(slots, r.rev)
		if in.pb.Revision < op.Generation {
			// The other shard may have owned the slots and renewed their leases, before a recovery lost that.
			r.fsm.leases.ClearCheckpoints(in.slots)
		}
		return
	}

	// Up to the revision of the transaction, the other shard has changed nothing in these slots.
	r.fsm.unowned.addRecord(in.slots, &logpb.ForeignSlots{UpTo: op.Revision, NewestRevision: in.pb.Revision})
	r.fsm.leases.DropSlots(in.slots)
	r.fsm.locks.DropSlots(in.slots)
}

// containsAll reports whether set includes all slots of subset.
func containsAll(set, subset *slot.Set) bool {
	rest := *subset
	if set != nil {
		rest.Subtract(set)
	}
	return rest.Len() == 0
}

// layoutChanged reports whether a command's ranges were partitioned under a different slot layout than the current one.
// layout is nil for commands from earlier releases, which could not move slots.
func (r *applier) layoutChanged(layout *uint64) bool {
	return layout != nil && *layout != r.fsm.layoutRevision
}

// saveAnchors writes the records of the anchors that the entry has changed.
func (r *applier) saveAnchors() {
	intents := &r.fsm.intents
	for _, shard := range intents.changedAnchors {
		pb := intents.anchorPB(shard)
		r.fsm.store.Records(store.Intents).PutMessage(anchorKey(shard), pb)

		intents.mu.Lock()
		intents.updateFinished(pb)
		intents.mu.Unlock()
		r.fsm.cfg.OnPrepared()
	}
	intents.changedAnchors = intents.changedAnchors[:0]
}

// forget drops decisions that all participants have received.
func (r *applier) forget(op *logpb.Forget, o *Outcome) {
	intents := &r.fsm.intents
	intents.mu.Lock()
	defer intents.mu.Unlock()
	for _, pb := range op.Ids {
		id := TxnIDOf(pb)
		delete(intents.decisions, id)
		r.fsm.store.Records(store.Decisions).Delete(id.recordKey(decisionKeyPrefix))
	}
	o.Code = OK
	o.Revision = r.rev
}
