package fsm

import (
	"cmp"

	"github.com/kvd-io/kvd/proto/logpb"
)

// Rejections holds, for each branch of a transaction, the reason why a participant cannot execute it, or 0 if it can. Only
// the anchor (the coordinating shard) knows which branch runs, so it decides whether a rejection matters.
type Rejections struct{ Then, Otherwise Code }

// RejectionsOf converts pb, which may be nil, from its protobuf form.
func RejectionsOf(pb *logpb.BranchRejections) Rejections {
	return Rejections{
		Then:      rejectionCode(pb.GetThen()),
		Otherwise: rejectionCode(pb.GetOtherwise()),
	}
}

// rejectionCode converts a wire code. Unexpected codes become Invalid, so that a rejection is never mistaken for success.
func rejectionCode(code uint32) Code {
	switch code {
	case 0, uint32(LeaseNotFound), uint32(LimitReached), uint32(TooManyKeys), uint32(WrongShard):
		return Code(code)
	}
	return Invalid
}

// PB returns the protobuf form of r, or nil if neither branch is rejected.
func (r Rejections) PB() *logpb.BranchRejections {
	if r == (Rejections{}) {
		return nil
	}
	return &logpb.BranchRejections{Then: uint32(r.Then), Otherwise: uint32(r.Otherwise)}
}

// Merge combines the rejections of two participants.
func (r Rejections) Merge(other Rejections) Rejections {
	return Rejections{
		Then:      cmp.Or(r.Then, other.Then),
		Otherwise: cmp.Or(r.Otherwise, other.Otherwise),
	}
}

func (r Rejections) ofBranch(comparesHold bool) Code {
	if comparesHold {
		return r.Then
	}
	return r.Otherwise
}

// checkBranches runs the checks of applyTxn on both branches of this shard's part. keysLeft is the MaxTxnKeys budget that
// remains after the compares.
func (r *applier) checkBranches(op *logpb.Txn, keysLeft int) (*logpb.BranchRejections, error) {
	thenRejection, err := r.checkBranch(op.Then, keysLeft)
	if err != nil {
		return nil, err
	}
	elseRejection, err := r.checkBranch(op.Otherwise, keysLeft)
	return Rejections{Then: thenRejection, Otherwise: elseRejection}.PB(), err
}

func (r *applier) checkBranch(writes []*logpb.Write, keysLeft int) (Code, error) {
	var rejected Outcome
	if ok, err := r.checkLeases(writes, &rejected); !ok {
		return rejected.Code, err
	}

	_, err := r.findRangeDeletes(writes, &keysLeft)
	if keysLeft < 0 {
		return TooManyKeys, err
	}
	return 0, err
}
