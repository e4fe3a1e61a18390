package fsm

import (
	"cmp"
	"fmt"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/store/dedupe"
)

// Result is the effect of an entry. Raft returns a *Result to the caller of Apply.
type Result struct {
	// Err is set if the entry was not applied here (ErrStopped, ErrAlreadyApplied), or was not understood. Other replicas
	// may have applied it.
	Err error
	// Void is set if the whole entry has no effect, on all replicas. Its commands can be proposed again.
	Void VoidReason
	// GroupOutcomes holds the outcome of each command, indexed by group and then by command.
	GroupOutcomes [][]Outcome
}

// VoidReason is the reason why an entry has no effect.
type VoidReason uint8

const (
	// NotVoid: the entry was applied.
	NotVoid VoidReason = iota
	// VoidOtherTerm: the entry was logged in a different term than it was proposed in.
	VoidOtherTerm
	// VoidOldBase: a revision at or above the entry's base was applied before it.
	VoidOldBase
)

// String returns the reason as it appears in logs and metrics.
func (v VoidReason) String() string {
	switch v {
	case NotVoid:
		return "none"
	case VoidOtherTerm:
		return "term"
	case VoidOldBase:
		return "base"
	}
	return fmt.Sprintf("VoidReason(%d)", uint8(v))
}

// Code is the kind of an outcome. Codes are stored on disk, so their numbers must never change.
type Code uint8

const (
	// OK: the command was executed. Deleting a key that does not exist is OK, too.
	OK Code = 1
	// ConditionFailed: the key's mod revision does not match the condition. Outcome.PrevRevision is its actual mod revision.
	ConditionFailed Code = 2
	// WrongShard: the shard does not own the slot. This is not recorded, because the same attempt may succeed in another
	// shard.
	WrongShard Code = 3
	// AttemptExpired: the attempt is so old that its outcome may no longer be recorded, or its client has acknowledged the
	// outcome.
	AttemptExpired Code = 4
	// AttemptVoid: the attempt was not executed, and never will be.
	AttemptVoid Code = 5
	// Invalid: the command violates a limit, such as the length of keys.
	Invalid Code = 6
	// ElseExecuted: a compare of the transaction was false, and the other branch was executed.
	ElseExecuted Code = 7
	// TooManyKeys: the ranges of the transaction contain more than MaxTxnKeys keys, or than its own limit.
	TooManyKeys Code = 8
	// Blocked: the command conflicts with a prepared transaction, and was not executed. This is not recorded, because a
	// retry can succeed.
	Blocked Code = 9
	// AttemptEnded: this attempt of a transaction or a move is over, and cannot continue.
	AttemptEnded Code = 10
	// LimitReached: there are too many prepared transactions, leases, attached keys, tickets or history holds. A retry
	// can succeed.
	LimitReached Code = 11
	// TicketWaiting: the lock is held by others, and the ticket waits for it.
	TicketWaiting Code = 12
	// LeaseNotFound: the lease has ended or never existed.
	LeaseNotFound Code = 13
	// LockNotHeld: the lock is not held with the token.
	LockNotHeld Code = 14
	// Fenced: a lock that the transaction requires is not held with the token. The transaction was not executed.
	Fenced Code = 15
	// ShardNotEmpty: the shard has data, and cannot be closed for a restore.
	ShardNotEmpty Code = 16
	// HistoryGone: the history that a backup wants to hold was already dropped.
	HistoryGone Code = 17
	// NotInteger: an increment has found a value that is not a 64-bit integer.
	NotInteger Code = 18
	// Overflow: the sum of an increment does not fit into 64 bits.
	Overflow Code = 19
	// OutOfBounds: the sum of an increment is below its minimum or above its maximum.
	OutOfBounds Code = 20
	// Redirected: the transaction was not executed, and is to be sent to the anchor in Outcome.Increment.
	Redirected Code = 21
	// ExceedsMaxBytes: the next message needs Outcome.NeededBytes, which is more than the take allows. This is not recorded, so
	// the attempt can be retried with a higher limit.
	ExceedsMaxBytes Code = 22
)

// RejectsIncrement reports whether the code is due to the value of a counter.
func (c Code) RejectsIncrement() bool { return c == NotInteger || c == Overflow || c == OutOfBounds }

// String returns the name of the code.
func (c Code) String() string {
	names := [...]string{
		OK:              "OK",
		ConditionFailed: "ConditionFailed",
		WrongShard:      "WrongShard",
		AttemptExpired:  "Expired",
		AttemptVoid:     "AttemptVoid",
		Invalid:         "Invalid",
		ElseExecuted:    "ElseExecuted",
		TooManyKeys:     "TooManyKeys",
		Blocked:         "Blocked",
		AttemptEnded:    "Finished",
		LimitReached:    "Busy",
		TicketWaiting:   "Waiting",
		LeaseNotFound:   "LeaseNotFound",
		LockNotHeld:     "NotHeld",
		Fenced:          "Fenced",
		ShardNotEmpty:   "NotEmpty",
		HistoryGone:     "HistoryGone",
		NotInteger:      "NotInteger",
		Overflow:        "Overflow",
		OutOfBounds:     "OutOfBounds",
		Redirected:      "Redirected",
		ExceedsMaxBytes: "ExceedsMaxBytes",
	}

	if int(c) < len(names) && names[c] != "" {
		return names[c]
	}
	return fmt.Sprintf("Code(%d)", uint8(c))
}

// Outcome is the result of a command.
type Outcome struct {
	// Revision is the revision of an executed command, or 0.
	Revision uint64
	// PrevRevision is the mod revision of the version that a put or delete replaced, or that a failed condition found. It is 0
	// if the key did not exist. Outcomes omit the value to keep dedupe records small. The previous value can be read just
	// below Revision.
	PrevRevision uint64
	// Lease is the id of a granted lease. Acquiring a lock may also grant one.
	Lease uint64
	// Token is the token of a lock that was acquired, or for which the ticket waits. For a take with parts, it is the checksum of the
	// deliveries; see queue.ChecksumOf.
	Token uint64
	// Sum is the number that an increment has written. An increment does not set PrevRevision unless its condition fails.
	Sum int64
	// NextKey is where a DeleteRange with More set resumes. It is nil in a replayed outcome, in which case the client restarts
	// from the beginning and finds the same remaining keys.
	NextKey []byte
	// RangeCounts are the results of a Prepare: for each range with a cross-shard count comparison, the number of keys in this
	// shard. For a take with parts, they are the messages that each has moved, until the take was full. They are not recorded.
	RangeCounts []uint64
	// DeletedCount is the number of deleted keys, or of released tickets of a lock.
	DeletedCount uint32
	// Increment is the logpb.Put.Ordinal of the increment that was rejected, or to which the transaction was redirected.
	Increment uint32
	// NeededBytes is set with ExceedsMaxBytes.
	NeededBytes uint32
	Code        Code
	// Rejections is a result of a Prepare.
	Rejections Rejections
	// More is set if a DeleteRange has reached its limit, or if another command has to be repeated to finish its work.
	More bool
	// Repeated is set for the recorded outcome of an earlier attempt.
	Repeated bool
	// HadFences is set for a recorded outcome if its command was executed in a group with fences.
	HadFences bool
}

// CorrectForLayout changes LeaseNotFound to WrongShard if the layout has changed since the leases of a write were attached.
// The lease may have moved to another shard in the meantime.
func (o *Outcome) CorrectForLayout(layout, currentLayout uint64) {
	if layout == currentLayout {
		return
	}
	for _, code := range []*Code{&o.Code, &o.Rejections.Then.Code, &o.Rejections.Otherwise.Code} {
		if *code == LeaseNotFound {
			*code = WrongShard
		}
	}
}

// These bits in a dedupe record's code store Outcome.More and Outcome.HadFences. The latter occurs only from level.WriteFences on.
const (
	moreFlag   = 0x80
	fencesFlag = 0x40
)

// toRecord returns the dedupe record of the outcome. It has no NextKey: if a DeleteRange is repeated from its start, it
// finds the same remaining keys.
//
// A single record field, PrevLeaseOrToken, stores whichever of PrevRevision, Lease, Token and Sum is set. Only acquiring a
// lock with its own lease sets two of them, and in that case the token equals the revision. Likewise, Count stores
// DeletedCount or Increment.
func (o *Outcome) toRecord(seq, firstRev uint64, slot uint16) dedupe.Record {
	r := dedupe.Record{
		Seq:              seq,
		FirstRev:         firstRev,
		Revision:         o.Revision,
		PrevLeaseOrToken: cmp.Or(o.PrevRevision, o.Lease, o.Token, uint64(o.Sum)),
		Count:            cmp.Or(o.DeletedCount, o.Increment),
		Slot:             slot,
		Code:             uint8(o.Code),
	}
	if o.More {
		r.Code |= moreFlag
	}
	if o.HadFences {
		r.Code |= fencesFlag
	}
	return r
}

// mustRecord reports whether the outcome must be recorded for retries. Other outcomes change nothing, so a retry gets the
// same outcome or a better one.
func (o *Outcome) mustRecord() bool {
	switch o.Code {
	case OK, ElseExecuted, ConditionFailed, AttemptVoid, TicketWaiting, NotInteger, Overflow, OutOfBounds, Redirected:
		return true
	}
	return false
}

// outcomeOf returns the outcome in a dedupe record. The command c determines the meaning of the record's
// PrevLeaseOrToken. If c is nil, it is copied to PrevRevision, Lease, Token and Sum, and the caller must use the one that
// fits.
func outcomeOf(record dedupe.Record, c *logpb.Command) Outcome {
	o := Outcome{
		Code:         Code(record.Code &^ (moreFlag | fencesFlag)),
		Revision:     record.Revision,
		DeletedCount: record.Count,
		More:         record.Code&moreFlag != 0,
		Repeated:     true,
		HadFences:    record.Code&fencesFlag != 0,
	}
	if o.Code.RejectsIncrement() || o.Code == Redirected {
		o.Increment = record.Count
		o.DeletedCount = 0
	}

	switch op := c.GetOp().(type) {
	case nil:
		o.PrevRevision = record.PrevLeaseOrToken
		o.Lease = record.PrevLeaseOrToken
		o.Token = record.PrevLeaseOrToken
		o.Sum = int64(record.PrevLeaseOrToken)
	case *logpb.Command_Txn:
		o.Sum = int64(record.PrevLeaseOrToken)
	case *logpb.Command_Take:
		o.Token = record.PrevLeaseOrToken
	case *logpb.Command_Lease:
		o.Lease = record.PrevLeaseOrToken
	case *logpb.Command_Lock:
		if record.PrevLeaseOrToken == 0 {
			return o // the outcome has neither a token nor a lease
		}
		if op.Lock.GetAcquire().GetTtlMs() != 0 {
			o.Lease = record.PrevLeaseOrToken
			o.Token = record.Revision
		} else {
			o.Token = record.PrevLeaseOrToken
		}
	default:
		if o.Code == OK && isIncrement(c.GetPut()) {
			o.Sum = int64(record.PrevLeaseOrToken)
		} else {
			o.PrevRevision = record.PrevLeaseOrToken
		}
	}
	return o
}
