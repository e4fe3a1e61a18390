package fsm

import (
	"cmp"

	"github.com/kvd-io/kvd/proto/logpb"
)

// Rejections holds, for each branch of a transaction, the reason why a participant cannot execute it, if there is one. Only
// the anchor (the coordinating shard) knows which branch runs, so it decides whether a rejection matters.
type Rejections struct{ Then, Otherwise Rejection }

// Rejection is the outcome of a branch that cannot be executed. The zero value means that it can.
type Rejection struct {
	Code      Code
	Increment uint32 // see Outcome
}

// RejectionsOf converts pb, which may be nil, from its protobuf form.
func RejectionsOf(pb *logpb.BranchRejections) Rejections {
	return Rejections{
		Then:      Rejection{rejectionCode(pb.GetThen()), pb.GetThenIncrement()},
		Otherwise: Rejection{rejectionCode(pb.GetOtherwise()), pb.GetOtherwiseIncrement()},
	}
}

// rejectionCode converts a wire code. Unexpected codes become Invalid, so that a rejection is never mistaken for success.
func rejectionCode(code uint32) Code {
	switch code {
	case 0, uint32(LeaseNotFound), uint32(LimitReached), uint32(TooManyKeys), uint32(WrongShard),
		uint32(NotInteger), uint32(Overflow), uint32(OutOfBounds), uint32(ConditionFailed):
		return Code(code)
	}
	return Invalid
}

// PB returns the protobuf form of r, or nil if neither branch is rejected.
func (r Rejections) PB() *logpb.BranchRejections {
	if r == (Rejections{}) {
		return nil
	}
	return &logpb.BranchRejections{
		Then:               uint32(r.Then.Code),
		Otherwise:          uint32(r.Otherwise.Code),
		ThenIncrement:      r.Then.Increment,
		OtherwiseIncrement: r.Otherwise.Increment,
	}
}

// Merge combines the rejections of two participants. A failed guard comes first, because it makes the choice of the branch invalid.
func (r Rejections) Merge(other Rejections) Rejections {
	if other.Then.Code == ConditionFailed {
		return other
	}
	return Rejections{
		Then:      cmp.Or(r.Then, other.Then),
		Otherwise: cmp.Or(r.Otherwise, other.Otherwise),
	}
}

func (r Rejections) ofBranch(comparesHold bool) Rejection {
	if comparesHold {
		return r.Then
	}
	return r.Otherwise
}

// checkBranches runs the checks of applyTxn on both branches of this shard's part. keysLeft is the MaxTxnKeys budget that
// remains after the compares.
func (r *applier) checkBranches(op *logpb.Txn, keysLeft int) (*logpb.BranchRejections, error) {
	thenRejection, err := r.checkBranch(op, op.Then, keysLeft)
	if err != nil {
		return nil, err
	}
	elseRejection, err := r.checkBranch(op, op.Otherwise, keysLeft)
	return Rejections{Then: thenRejection, Otherwise: elseRejection}.PB(), err
}

func (r *applier) checkBranch(op *logpb.Txn, writes []*logpb.Write, keysLeft int) (Rejection, error) {
	var rejected Outcome
	if ok, err := r.checkGuards(op, &rejected); !ok {
		return Rejection{Code: rejected.Code}, err
	}
	if ok, err := r.checkLeases(writes, &rejected); !ok {
		return Rejection{Code: rejected.Code}, err
	}
	if _, ok, err := r.evaluateBranch(op, writes, &rejected); !ok {
		return Rejection{rejected.Code, rejected.Increment}, err
	}

	_, err := r.findRangeDeletes(writes, &keysLeft)
	if keysLeft < 0 {
		return Rejection{Code: TooManyKeys}, err
	}
	return Rejection{}, err
}

// checkGuards reports whether all guards of a transaction hold, and sets the outcome if not.
func (r *applier) checkGuards(op *logpb.Txn, o *Outcome) (bool, error) {
	for _, c := range op.Compares {
		if !c.Guard {
			continue
		}
		if holds, err := keyCompareHolds(unfilteredView{r.batch}, c); !holds || err != nil {
			o.Code = ConditionFailed
			return false, err
		}
	}
	return true, nil
}
