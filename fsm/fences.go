package fsm

import (
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// groupVerdict returns OK if the fences of a group let its commands execute, and otherwise the outcome of those that have none
// recorded. f may be nil. The commands of a fenced group only write keys, so one check holds for all of them.
func (r *applier) groupVerdict(f *logpb.GroupFences) Code {
	switch {
	case f == nil:
		return OK
	case f.Lost:
		return Fenced
	case f.HeldInTerm != 0 && f.HeldInTerm != r.term:
		// Since that term ended, the other shards may have let their locks go.
		return AttemptEnded
	}

	for _, fence := range f.Local {
		if !r.fsm.slots.Has(slot.Of(fence.Name)) {
			return WrongShard
		}
	}
	return CheckFences(r.fsm.locks, f.Local)
}
