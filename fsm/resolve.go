package fsm

import (
	"bytes"
	"math"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/internal/invariant"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store"
)

// maxRecentAborts bounds FSM.recentAborts.
const maxRecentAborts = 1024

// resolve is the second phase of two-phase commit (see twophase.go): it executes one branch of a prepared part, or drops
// the part. After that, the attempt can no longer be prepared here.
//
// For example, a part is prepared at revision 100, the anchor commits at 105, and the resolve is applied at 110. The
// writes get revision 105, as on all other shards of the transaction. They cannot land below a newer version of the same
// key, because the intent has blocked other writes to their keys since revision 100.
func (r *applier) resolve(op *logpb.Resolve, o *Outcome) error {
	intents := &r.fsm.intents
	id := TxnIDOf(op.Id)
	in := intents.intentsByID[id]
	// A committed intent that waits for others must ignore an abort, which is how an anchor reports a forgotten decision.
	if in != nil && (in.resolved || in.commitRevision != 0) {
		in = nil
	}

	// The part is written at the revision of the transaction. That must be above the revision of the prepare, and below
	// this entry.
	tooNew := op.Revision >= r.rev
	tooOld := in != nil && op.Revision <= in.pb.Revision
	outOfOrder := tooNew || tooOld
	if op.Committed && outOfOrder {
		r.reportViolation(op, "the commit revision is out of order")
		o.Code = Invalid
		return nil
	}

	isFirstResolve := intents.finishAttempt(id, op.Floor)
	o.Code = OK
	o.Revision = r.rev

	// It is normal to find no intent if the resolve is a retry, or if it aborts a part that was never prepared.
	if in == nil {
		switch {
		case op.Committed && isFirstResolve:
			r.reportViolation(op, "the part was never prepared")
		case op.Committed && slices.Contains(r.fsm.recentAborts, id):
			r.reportViolation(op, "the part was already aborted")
		}
		return nil
	}

	if !op.Committed {
		r.fsm.rememberAbort(id)
	}
	switch {
	case in.slots != nil:
		r.resolveSlots(in, op)
	case op.Committed && in.pb.Prepare.Order != 0:
		intents.commitOrdered(in, op.Revision)
		return nil
	case op.Committed:
		if err := r.commitPart(in, op); err != nil {
			return err
		}
	}

	r.markResolved(in)
	return nil
}

// markResolved ends an intent whose part was executed or dropped.
func (r *applier) markResolved(in *intent) {
	invariant.Check(!in.resolved, "an intent is either applied or dropped, and only once")
	intents := &r.fsm.intents
	in.resolved = true
	intents.newlyResolved = append(intents.newlyResolved, in)
	r.fsm.store.Records(store.Intents).Delete(in.id.recordKey(intentKeyPrefix))
}

// commitPart executes the branch of a prepared part that the anchor has chosen.
func (r *applier) commitPart(in *intent, op *logpb.Resolve) error {
	writes := in.pb.Prepare.Txn.Then
	if op.Otherwise {
		writes = in.pb.Prepare.Txn.Otherwise
	}
	rejection := RejectionsOf(in.pb.Rejections).ofBranch(!op.Otherwise)
	if rejection.Code != 0 {
		r.reportViolation(op, "this shard had rejected the committed branch")
		return nil
	}

	writes = slices.Clone(writes)
	for i, w := range writes {
		if invariant.Enabled {
			key := writtenKey(w)
			invariant.Check(key == nil || r.fsm.slots.Has(slot.Of(key)), "M2: a shard gives up no slot that an intent may write")
		}
		writes[i] = copyWrite(w)
	}
	ok, err := r.fillInSums(writes)
	if err != nil {
		return err
	}
	if !ok {
		r.reportViolation(op, "a counter has changed since the prepare")
		return nil
	}

	if !in.pb.Prepare.PerBranch {
		// Older releases apply the key limits again, and all replicas must agree. An incoming slot copy can exceed them.
		keysLeft := MaxTxnKeys
		done, err := r.applyWrites(writes, op.Revision, &keysLeft)
		if err == nil && !done {
			r.reportViolation(op, "a range exceeded its key limit after the commit")
		}
		return err
	}

	var ranges []rangeDelete
	for _, w := range writes {
		if d := w.GetDeleteRange(); d != nil {
			found, err := r.findAllOwnedKeys(d)
			if err != nil {
				return err
			}
			ranges = append(ranges, found)
		}
	}
	return r.executeWrites(writes, ranges, op.Revision)
}

// copyWrite copies a write of an intent. The store retains keys and values, which would otherwise pin the whole log entry of the
// prepare, and the memory budget does not count that.
func copyWrite(w *logpb.Write) *logpb.Write {
	put := w.GetPut()
	if put == nil || !isPlainPut(put) {
		return proto.CloneOf(w) // several times slower
	}
	return &logpb.Write{Op: &logpb.Write_Put{Put: &logpb.Put{Key: bytes.Clone(put.Key), Value: bytes.Clone(put.Value)}}}
}

// findAllOwnedKeys returns the keys that a committed range delete deletes. It has no limit of its own: prepare has checked
// the number of owned keys, and the intent has blocked writes to the range since.
func (r *applier) findAllOwnedKeys(d *logpb.DeleteRange) (rangeDelete, error) {
	page, err := r.batch.OwnedVersions(r.fsm.slots, deletedRange(d), math.MaxInt)
	return rangeDelete{keys: page.Versions, noOtherKeys: !page.SkippedKeys}, err
}

// ResolvedRevision returns the applied revision, and whether no intent conflicts with the accesses at that revision.
// It is safe for concurrent use.
func (f *FSM) ResolvedRevision(accesses []conflict.Access) (rev uint64, resolved bool) {
	// An intent is added before its entry becomes visible, and removed after its writes are. Both need the lock.
	x := &f.intents
	x.mu.RLock()
	defer x.mu.RUnlock()

	stopAtFirst := func(*intent) bool { return false }
	hasIntent := func(a conflict.Access) bool { return !x.accesses.Conflicts(a, stopAtFirst) }
	rev = f.store.Revision()
	blocked := x.nonEmpty() && slices.ContainsFunc(accesses, hasIntent)
	return rev, !blocked
}

// rememberAbort adds a dropped intent to recentAborts.
func (f *FSM) rememberAbort(id TxnID) {
	if len(f.recentAborts) == maxRecentAborts {
		f.recentAborts = f.recentAborts[1:]
	}
	f.recentAborts = append(f.recentAborts, id)
}

// reportViolation reports that this shard did not apply its part of a committed transaction. The replica keeps running:
// all replicas apply the same entry, so halting would only make the shard unavailable too.
func (r *applier) reportViolation(op *logpb.Resolve, cause string) {
	r.fsm.cfg.Logger.Error("a committed transaction was not applied on this shard: see KvdTxnTorn in docs/operations/alerts.md",
		"transaction", TxnIDOf(op.Id), "revision", op.Revision, "cause", cause)
	if c := r.fsm.metrics.violations; c != nil {
		c.Inc()
	}
}
