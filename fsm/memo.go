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

// DedupeRecordsKept returns how many of the newest dedupe records remain when the table overflows. It is an eighth below the
// limit, to leave headroom for new records.
func (f *FSM) DedupeRecordsKept() int { return f.cfg.DedupeRecords - f.cfg.DedupeRecords/8 }

// DedupeRevisions returns the sorted first revisions of the dedupe records, starting at from. No entry is applied meanwhile,
// which can take tens of milliseconds.
func (f *FSM) DedupeRevisions(from uint64) []uint64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.store.Dedupe().FirstRevisions(from)
}
