package fsm

import (
	"bytes"
	"cmp"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/internal/invariant"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/store"
)

// Only release 1.2 proposes ordered writes. This file applies its log entries and stored intents, and must not change.
//
// A blind transaction only puts and deletes keys. Two of them need not exclude each other, as long as all shards apply them in
// the same order, and that order respects real time. A sequencer provides it:
//
//  1. Each shard of the transaction prepares its part with the sequencer's logpb.Prepare.order, and so does the anchor. Such an
//     ordered intent shares its keys with others of the same order, and excludes everything else.
//  2. Once all parts are prepared, the sequencer assigns a commit revision above theirs and above all that it has assigned
//     before. If the transaction commits, this is the moment at which it takes effect.
//  3. The anchor logs the decision with that revision.
//  4. Each shard applies the committed intents on a key in the order of their revisions.
//
// Resolves can arrive in any order. Suppose that A is prepared at 10 on key k, B at 11 on keys k and m, and B commits at 21:
//
//   - A may still commit at 20, so B's write to k waits. Its write to m does not, or a transaction in doubt would block keys that it
//     does not have. B's intent is narrowed to k, and its record gets the revision, because the anchor now forgets the decision.
//   - If A commits at 20, both writes to k are applied. If A commits at 22 or aborts, B's is applied first.

// maxSharingAge limits how much older an intent may be than one that shares its keys. Otherwise a transaction in doubt would
// keep collecting followers, whose clients assume that their writes are readable.
var maxSharingAge = revision.FromDuration(250 * time.Millisecond)

// isBlind reports whether a part only writes single keys, with results that do not depend on the shard's state or clock.
func isBlind(op *logpb.Txn) bool {
	dependsOnState := func(w *logpb.Write) bool {
		put := w.GetPut()
		if put == nil {
			return w.GetDelete() == nil
		}
		return !isPlainPut(put)
	}
	onlyWrites := len(op.Compares)+len(op.Fences)+len(op.Reads)+len(op.Otherwise) == 0
	return onlyWrites && !slices.ContainsFunc(op.Then, dependsOnState)
}

// isPlainPut reports whether a put of a transaction has only a key and a value.
func isPlainPut(put *logpb.Put) bool {
	return put.Lease == 0 && put.Ttl == nil && put.Add == nil && put.Version == 0 && !put.KeepTtl && !put.KeepValue
}

// blocksPrepare reports whether an intent conflicts with a part that is to be prepared at a revision.
func (x *Intents) blocksPrepare(op *logpb.Prepare, rev uint64) bool {
	if op.Order == 0 {
		return x.blocks(op.Txn)
	}

	// The followers of a transaction in doubt must leave room for those on other keys.
	hasRoom := len(x.intentsByID) < MaxIntents/2 && x.intentBytes < MaxIntentBytes/2
	isHarmless := func(in *intent) bool {
		shares := in.pb.Prepare.Order == op.Order && rev-in.pb.Revision <= maxSharingAge
		return (shares && hasRoom) || in.resolved
	}
	return slices.ContainsFunc(op.Txn.Then, func(w *logpb.Write) bool {
		return !x.accesses.Conflicts(conflict.Key(writtenKey(w), true /* write */), isHarmless)
	})
}

// sharesOnlyWithinOrder reports whether all intents that conflict with a new one are ordered by its sequencer.
func (x *Intents) sharesOnlyWithinOrder(in *intent) bool {
	order := in.pb.Prepare.Order
	mayShare := func(other *intent) bool { return other.resolved || (order != 0 && other.pb.Prepare.Order == order) }
	return !slices.ContainsFunc(in.accesses, func(a conflict.Access) bool { return !x.accesses.Conflicts(a, mayShare) })
}

// isValidOrderedDecision reports whether a decision that brings its revision has no part of its own, and is logged above that
// revision.
func (r *applier) isValidOrderedDecision(op *logpb.Txn) bool {
	return isBlind(op) && len(op.Then) == 0 && op.Take == nil && op.Decide.Revision < r.rev
}

// commitOrdered notes the revision of an ordered intent, for applyOrdered.
func (x *Intents) commitOrdered(in *intent, rev uint64) {
	in.commitRevision = rev
	in.pendingWrites = in.pb.Prepare.Txn.Then
	x.committed = append(x.committed, in)
}

// applyOrdered executes the writes of committed ordered intents that no other write can precede any more. It runs after each series
// of resolves, so that the next command finds the keys of complete intents unlocked.
func (r *applier) applyOrdered() error {
	x := &r.fsm.intents
	slices.SortFunc(x.committed, func(a, b *intent) int {
		return cmp.Or(cmp.Compare(a.commitRevision, b.commitRevision), cmp.Compare(a.pb.Revision, b.pb.Revision))
	})

	for _, in := range x.committed {
		var ready, waiting []*logpb.Write
		for _, w := range in.pendingWrites {
			if x.mayBeOvertaken(writtenKey(w), in.commitRevision) {
				waiting = append(waiting, w)
			} else {
				ready = append(ready, copyWrite(w))
			}
		}
		if err := r.executeWrites(ready, nil /* ranges */, in.commitRevision); err != nil {
			return err
		}

		in.pendingWrites = waiting
		if len(waiting) == 0 {
			r.markResolved(in)
		}
	}

	x.committed = slices.DeleteFunc(x.committed, func(in *intent) bool { return in.resolved })
	return nil
}

// mayBeOvertaken reports whether an intent may still write a key below a revision.
func (x *Intents) mayBeOvertaken(key []byte, rev uint64) bool {
	follows := func(other *intent) bool {
		// An undecided intent commits above the revision of its prepare.
		lowestRevision := cmp.Or(other.commitRevision, other.pb.Revision+1)
		return other.resolved || lowestRevision >= rev || other.hasApplied(key)
	}
	return !x.accesses.Conflicts(conflict.Key(key, true /* write */), follows)
}

// hasApplied reports whether the current entry has executed an ordered intent's write to one of its keys.
func (in *intent) hasApplied(key []byte) bool {
	writesKey := func(w *logpb.Write) bool { return bytes.Equal(writtenKey(w), key) }
	return in.commitRevision != 0 && !slices.ContainsFunc(in.pendingWrites, writesKey)
}

// saveWaitingCommits rewrites the records of the committed intents that the entry has changed and left waiting.
func (r *applier) saveWaitingCommits() {
	for _, in := range r.fsm.intents.committed {
		old := in.pb.Prepare
		if in.pb.CommitRevision != 0 && len(old.Txn.Then) == len(in.pendingWrites) {
			continue
		}

		// The copy does not retain the writes that were applied.
		in.narrowed = proto.CloneOf(&logpb.Intent{
			Prepare:        &logpb.Prepare{Id: old.Id, Age: old.Age, Order: old.Order, Txn: &logpb.Txn{Then: in.pendingWrites}},
			Revision:       in.pb.Revision,
			CommitRevision: in.commitRevision,
		})
		r.fsm.store.Records(store.Intents).PutMessage(in.id.recordKey(intentKeyPrefix), in.narrowed)
	}

	if invariant.Enabled {
		for _, in := range r.fsm.intents.committed {
			invariant.Check(r.storedCommitRevision(in.id) == in.commitRevision, "T4: a waiting commit is stored, because its anchor forgets it")
		}
	}
}

// storedCommitRevision returns the commit revision that a restart would find for an intent, or 0.
func (r *applier) storedCommitRevision(id TxnID) uint64 {
	var stored logpb.Intent
	value, _ := r.fsm.store.Records(store.Intents).Get(id.recordKey(intentKeyPrefix))
	if err := proto.Unmarshal(value, &stored); err != nil {
		return 0
	}
	return stored.CommitRevision
}

// publishNarrowed unlocks the keys that waiting intents have written, and wakes the callers that wait for them. Like publish, it
// runs when the writes are readable.
func (x *Intents) publishNarrowed() {
	if !slices.ContainsFunc(x.committed, func(in *intent) bool { return in.narrowed != nil }) {
		return
	}
	defer x.anyResolved.Notify()
	x.mu.Lock()
	defer x.mu.Unlock()

	for i, old := range x.committed {
		if old.narrowed == nil {
			continue
		}
		in := newIntent(old.narrowed, old.narrowed.SizeVT())
		x.committed[i] = in
		x.intentsByID[in.id] = in
		x.accesses.Remove(old, old.accesses)
		x.accesses.Add(in, in.accesses)
		x.intentBytes += in.bytes - old.bytes
		close(old.done)
	}
}
