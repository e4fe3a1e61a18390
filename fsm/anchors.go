package fsm

import (
	"maps"
	"slices"

	"github.com/kvd-io/kvd/proto/logpb"
)

// maxFinishedAttempts limits the finished attempts that are remembered for one anchor while older attempts may still run. If
// there are more, all attempts in the older half are rejected.
const maxFinishedAttempts = 16 << 10

// anchor tracks the finished attempts of an anchor, which is the shard that coordinates and decides a transaction. It
// keeps a delayed prepare from creating an intent for an attempt that is already resolved.
//
// For example, with term 7, floor 40 and finished {42}, attempts 40, 41 and 43 of term 7 may still be prepared. Attempts
// 39 and 42 may not, nor may any of term 6. The first attempt of term 8 replaces this state.
type anchor struct {
	term     uint64
	floor    uint64   // all attempts in term below floor are finished
	finished []uint64 // finished attempts above the floor, in ascending order
}

// updateFinished updates x.finishedByAnchor from the record of an anchor. The caller holds x.mu.
func (x *Intents) updateFinished(pb *logpb.Anchor) {
	if n := len(pb.Finished); n > 0 {
		x.finishedByAnchor[pb.Shard] = FinishedAttempts{Term: pb.Term, Floor: pb.Floor, Last: pb.Finished[n-1]}
	} else {
		delete(x.finishedByAnchor, pb.Shard)
	}
}

// FinishedAttempts describes the finished attempts of an anchor in a term: all below Floor, and some above it, of which
// Last is the highest.
type FinishedAttempts struct{ Term, Floor, Last uint64 }

// FinishedByAnchor returns the finished attempts of each anchor. It omits anchors that have no finished attempts above
// their floor.
func (x *Intents) FinishedByAnchor() map[uint32]FinishedAttempts {
	x.mu.RLock()
	defer x.mu.RUnlock()
	return maps.Clone(x.finishedByAnchor)
}

// admitAttempt reports whether an attempt may still be prepared. It also updates the anchor's term and floor, which
// come with the attempt.
func (x *Intents) admitAttempt(id TxnID, floor uint64) bool {
	a := x.anchors[id.AnchorShard]
	switch {
	case a == nil || id.Term > a.term:
		a = &anchor{term: id.Term, floor: floor}
		x.anchors[id.AnchorShard] = a
		x.markAnchorChanged(id.AnchorShard)
	case id.Term < a.term:
		return false
	case floor > a.floor:
		a.raiseFloor(floor)
		x.markAnchorChanged(id.AnchorShard)
	}
	_, isFinished := slices.BinarySearch(a.finished, id.Seq)
	return id.Seq >= a.floor && !isFinished
}

// markAnchorChanged marks an anchor whose record must be written.
func (x *Intents) markAnchorChanged(shard uint32) {
	if !slices.Contains(x.changedAnchors, shard) {
		x.changedAnchors = append(x.changedAnchors, shard)
	}
}

// raiseFloor raises the floor, below which all attempts are finished.
func (a *anchor) raiseFloor(floor uint64) {
	a.floor = floor
	below, _ := slices.BinarySearch(a.finished, floor)
	a.finished = slices.Delete(a.finished, 0, below)
}

// finishAttempt records that an attempt is finished. It returns false if that was already known.
func (x *Intents) finishAttempt(id TxnID, floor uint64) (first bool) {
	if !x.admitAttempt(id, floor) {
		return false
	}

	x.markAnchorChanged(id.AnchorShard)
	a := x.anchors[id.AnchorShard]
	i, _ := slices.BinarySearch(a.finished, id.Seq)
	a.finished = slices.Insert(a.finished, i, id.Seq)
	if len(a.finished) > maxFinishedAttempts {
		a.raiseFloor(a.finished[len(a.finished)/2])
	}
	return true
}

// anchorPB returns the record of an anchor.
func (x *Intents) anchorPB(shard uint32) *logpb.Anchor {
	a := x.anchors[shard]
	return &logpb.Anchor{
		Shard:    shard,
		Term:     a.term,
		Floor:    a.floor,
		Finished: slices.Clone(a.finished),
	}
}
