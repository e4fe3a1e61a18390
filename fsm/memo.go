package fsm

import (
	"math"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/store/dedupe"
)

// A memo is a write-once value in the form of a dedupe record. It moves with its slot and expires with the other records, and
// reads, watches, quotas and backups never see it.

const (
	// MemoSeq is the sequence number of every memo. Clients can neither use nor acknowledge it.
	MemoSeq = math.MaxUint64
	// MemoWords is the length of a memo's value.
	MemoWords = 2
)

// settleMemo looks up a memo, storing it first if it is new. The outcome carries the value in Lease and Token, and the
// revision at which it was stored in Revision. The code is AttemptVoid if there is no memo, or AttemptExpired if a memo
// stored after op.FirstRev may have been dropped.
func (r *applier) settleMemo(op *logpb.Settle, o *Outcome) {
	table := r.fsm.store.Dedupe()
	record, verdict := table.Lookup(op.ClientId, MemoSeq)

	switch {
	case !r.fsm.slots.Has(uint16(op.Slot)):
		o.Code = WrongShard
		return
	case verdict == dedupe.Found:
	case min(op.FirstRev, r.rev) < r.fsm.dedupeFloor:
		o.Code = AttemptExpired
		return
	case len(op.Memo) != MemoWords:
		o.Code = AttemptVoid
		return
	default:
		record = dedupe.Record{
			Seq:              MemoSeq,
			FirstRev:         r.rev,
			Revision:         op.Memo[0],
			PrevLeaseOrToken: op.Memo[1],
			Slot:             uint16(op.Slot),
			Code:             uint8(OK),
		}
		table.Put(op.ClientId, record)
	}

	*o = Outcome{
		Code:     OK,
		Revision: record.FirstRev,
		Lease:    record.Revision,
		Token:    record.PrevLeaseOrToken,
	}
}

// DedupeIsCrowded reports whether there are so many dedupe records that some may have been dropped early.
func (f *FSM) DedupeIsCrowded() bool { return f.dedupeRecords.Load() > int64(f.cfg.DedupeRecords/2) }
