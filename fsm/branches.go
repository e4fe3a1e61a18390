package fsm

import (
	"cmp"

	"github.com/kvd-io/kvd/proto/logpb"
)

// Rejections has the reason why a participant cannot execute each branch of a transaction, or 0 if it can. Only the anchor
// knows which branch is executed, so it decides whether a rejection matters.
type Rejections struct{ Then, Otherwise Code }

// RejectionsOf converts a message, which may be nil.
func RejectionsOf(pb *logpb.BranchRejections) Rejections {
	return Rejections{rejectionCode(pb.GetThen()), rejectionCode(pb.GetOtherwise())}
}

// rejectionCode converts a code of a message, so that a rejection can never pass for a success.
func rejectionCode(code uint32) Code {
	switch code {
	case 0, uint32(LeaseNotFound), uint32(LimitReached), uint32(TooManyKeys), uint32(WrongShard):
		return Code(code)
	}
	return Invalid
}

// PB returns the message, or nil if no branch is rejected.
func (r Rejections) PB() *logpb.BranchRejections {
	if r == (Rejections{}) {
		return nil
	}
	return &logpb.BranchRejections{Then: uint32(r.Then), Otherwise: uint32(r.Otherwise)}
}

// Merge combines the rejections of two participants.
func (r Rejections) Merge(other Rejections) Rejections {
	return Rejections{cmp.Or(r.Then, other.Then), cmp.Or(r.Otherwise, other.Otherwise)}
}

func (r Rejections) ofBranch(comparesHold bool) Code {
	if comparesHold {
		return r.Then
	}
	return r.Otherwise
}

// checkBranches checks each branch of a part as applyTxn would if it executed that branch. keysLeft is what the compares
// have left of MaxTxnKeys.
func (r *applier) checkBranches(op *logpb.Txn, keysLeft int) (*logpb.BranchRejections, error) {
	thenRejection, err := r.checkBranch(op.Then, keysLeft)
	if err != nil {
		return nil, err
	}
	elseRejection, err := r.checkBranch(op.Otherwise, keysLeft)
	return Rejections{thenRejection, elseRejection}.PB(), err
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
