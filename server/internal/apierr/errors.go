package apierr

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/internal/counter"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/server/watch"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/access"
	"github.com/kvd-io/kvd/shard/hlc"
	"github.com/kvd-io/kvd/store"
)

// errorRow associates a reason with its gRPC code and with the sentinel errors that map to it.
type errorRow struct {
	Reason kvdpb.Reason
	code   codes.Code
	errors []error
}

// Table maps each reason to its gRPC code, and errors from other packages to reasons. The first matching row wins. kvd
// clients use the reason, which is in the status details. Other tools only see the code: Unavailable means that another
// node may succeed. For the reasons of rejected writes, see OutcomeErrorWithoutShard.
var Table = []errorRow{
	{kvdpb.Reason_REASON_INVALID, codes.InvalidArgument, []error{shard.ErrEmptyGroup, watch.ErrDuplicateWatchID}},
	{kvdpb.Reason_REASON_KEY_EMPTY, codes.InvalidArgument, nil},
	{kvdpb.Reason_REASON_KEY_TOO_LARGE, codes.InvalidArgument, nil},
	{kvdpb.Reason_REASON_VALUE_TOO_LARGE, codes.InvalidArgument, nil},
	{kvdpb.Reason_REASON_MESSAGE_TOO_LARGE, codes.InvalidArgument, []error{shard.ErrGroupTooLarge}},
	{kvdpb.Reason_REASON_NOT_LEADER, codes.Unavailable, nil},
	{kvdpb.Reason_REASON_WRONG_SHARD, codes.FailedPrecondition, []error{slot.ErrWrongShard}},
	{kvdpb.Reason_REASON_UNKNOWN_SHARD, codes.NotFound, []error{shard.ErrUnknownShard}},
	{kvdpb.Reason_REASON_UNAVAILABLE, codes.Unavailable, []error{shard.ErrNoQuorum, shard.ErrOldAccess, shard.ErrPermissionsChanged}},
	{kvdpb.Reason_REASON_OVERLOADED, codes.ResourceExhausted, []error{
		shard.ErrOverloaded, shard.ErrNoSpace, memory.ErrOverloaded, watch.ErrTooManyWatches, watch.ErrClientNotReading,
	}},
	{kvdpb.Reason_REASON_CONDITION_FAILED, codes.FailedPrecondition, nil},
	{kvdpb.Reason_REASON_REQUEST_EXPIRED, codes.FailedPrecondition, nil},
	{kvdpb.Reason_REASON_ANSWER_LOST, codes.OutOfRange, nil},
	{kvdpb.Reason_REASON_OUTCOME_UNKNOWN, codes.Unknown, nil},
	{kvdpb.Reason_REASON_ATTEMPT_VOID, codes.Aborted, nil},
	{kvdpb.Reason_REASON_COMPACTED, codes.OutOfRange, []error{store.ErrCompacted}},
	{kvdpb.Reason_REASON_REVISION_AHEAD, codes.OutOfRange, nil},
	{kvdpb.Reason_REASON_STOPPING, codes.Unavailable, []error{shard.ErrStopping, store.ErrClosed}},
	{kvdpb.Reason_REASON_DISK_FAILED, codes.Unavailable, []error{
		store.ErrFailed, shard.ErrFailed, shard.ErrForeignDir, shard.ErrReplaced, shard.ErrTwin, shard.ErrTooOld,
	}},
	{kvdpb.Reason_REASON_LOCKED, codes.Aborted, []error{shard.ErrLocked}},
	{kvdpb.Reason_REASON_DEADLINE, codes.DeadlineExceeded, []error{context.DeadlineExceeded, context.Canceled}},
	{kvdpb.Reason_REASON_LEASE_NOT_FOUND, codes.NotFound, nil},
	{kvdpb.Reason_REASON_NOT_HELD, codes.FailedPrecondition, nil},
	{kvdpb.Reason_REASON_NOT_NUMBER, codes.FailedPrecondition, nil},
	{kvdpb.Reason_REASON_OUT_OF_BOUNDS, codes.FailedPrecondition, nil},
	{kvdpb.Reason_REASON_FENCED, codes.FailedPrecondition, nil},
	{kvdpb.Reason_REASON_TOO_MANY_KEYS, codes.FailedPrecondition, nil},
	{kvdpb.Reason_REASON_OTHER_CLUSTER, codes.FailedPrecondition, nil},
	{kvdpb.Reason_REASON_ROLLED_BACK, codes.FailedPrecondition, []error{watch.ErrRolledBack}},
	{kvdpb.Reason_REASON_UNAUTHENTICATED, codes.Unauthenticated, []error{access.ErrLogin}},
	{kvdpb.Reason_REASON_DENIED, codes.PermissionDenied, nil},
	{kvdpb.Reason_REASON_REFUSED, codes.FailedPrecondition, []error{shard.ErrRejected}},
	{kvdpb.Reason_REASON_QUOTA, codes.FailedPrecondition, nil}, // not ResourceExhausted, which clients retry
	{kvdpb.Reason_REASON_INTERNAL, codes.Internal, nil},
}

// Error wraps a kvdpb.Error as a Go error, so that handlers can return it to the client.
type Error struct{ Proto *kvdpb.Error }

func (e *Error) Error() string { return e.Proto.Message }

// Errorf returns an error for the client, with a reason and a message.
func Errorf(reason kvdpb.Reason, format string, args ...any) *Error {
	return &Error{Proto: &kvdpb.Error{
		Reason:  reason,
		Course:  reason.Course(),
		Message: fmt.Sprintf(format, args...),
	}}
}

// AddContext prefixes an error with the part of the request that caused it.
func AddContext(err error, format string, args ...any) error {
	var apiErr *Error
	if !errors.As(err, &apiErr) {
		return err
	}
	pb := proto.Clone(apiErr.Proto).(*kvdpb.Error)
	pb.Message = fmt.Sprintf(format, args...) + ": " + pb.Message
	return &Error{pb}
}

// ErrStreamClosing ends the streams of a stopping node.
var ErrStreamClosing = Errorf(kvdpb.Reason_REASON_STOPPING, "the node is stopping: retry on another node")

// OverloadedErrorf returns the error for a request that exceeds one of the node's limits. The client retries after a
// backoff.
func OverloadedErrorf(format string, args ...any) *Error {
	e := Errorf(kvdpb.Reason_REASON_OVERLOADED, format, args...)
	e.Proto.RetryAfterMs = uint32(OverloadRetryDelay / time.Millisecond)
	return e
}

// LeaseLimitErrorf returns the error for a write that would exceed a lease limit. Clients do not retry it.
func LeaseLimitErrorf(format string, args ...any) *Error {
	e := OverloadedErrorf(format, args...)
	e.Proto.Course = kvdpb.Course_COURSE_FINAL
	e.Proto.LeaseLimit = true
	return e
}

// ErrLocked returns the error for an operation that a prepared transaction blocks. The other operations of its message are
// executed.
func ErrLocked() *Error {
	return Errorf(kvdpb.Reason_REASON_LOCKED, "blocked by a transaction: send this operation on its own to wait for it")
}

// Find extracts the Error from err, or returns nil. It also returns nil if the outcome of the request is unknown, because
// that takes precedence over the cause.
func Find(err error) *Error {
	if errors.Is(err, shard.ErrOutcomeUnknown) {
		return nil
	}

	var apiErr *Error
	if errors.As(err, &apiErr) {
		return apiErr
	}
	for _, detail := range status.Convert(err).Details() {
		if pb, ok := detail.(*kvdpb.Error); ok {
			return &Error{pb} // a stream's status, built by StatusOf
		}
	}
	return nil
}

// Convert translates an error from another package to a kvdpb.Error with a reason and details.
func Convert(err error) *kvdpb.Error {
	pb := &kvdpb.Error{Reason: kvdpb.Reason_REASON_INTERNAL, Message: err.Error()}
	var (
		notLeader *shard.NotLeaderError
		wrongNode *shard.WrongNodeError
		ahead     *hlc.AheadError
		compacted *store.CompactedError
	)

	switch {
	case errors.Is(err, shard.ErrOutcomeUnknown): // whatever the cause
		pb.Reason = kvdpb.Reason_REASON_OUTCOME_UNKNOWN
		return pb
	case errors.As(err, &notLeader):
		pb.Reason = kvdpb.Reason_REASON_NOT_LEADER
		pb.Leader = notLeader.Leader
		return pb
	case errors.As(err, &wrongNode):
		pb.Reason = kvdpb.Reason_REASON_NOT_LEADER
		if len(wrongNode.Replicas) > 0 {
			pb.Leader = wrongNode.Replicas[0]
		}
		return pb
	case errors.As(err, &ahead):
		pb.Reason = kvdpb.Reason_REASON_REVISION_AHEAD
		return pb
	case errors.As(err, &compacted):
		pb.Revision = compacted.OldestRevision
	case endedByGRPC(err):
		pb.Reason = kvdpb.Reason_REASON_DEADLINE
		return pb
	}

	for _, row := range Table {
		for _, target := range row.errors {
			if errors.Is(err, target) {
				pb.Reason = row.Reason
				pb.RetryAlone = errors.Is(err, shard.ErrSendAlone)
				pb.Dismissed = errors.Is(err, shard.ErrDismissed)
				if errors.Is(err, shard.ErrNoSpace) {
					pb.RetryAfterMs = uint32(diskFullRetryDelay / time.Millisecond)
				} else if row.Reason == kvdpb.Reason_REASON_OVERLOADED {
					pb.RetryAfterMs = uint32(OverloadRetryDelay / time.Millisecond)
				}
				return pb
			}
		}
	}
	return pb
}

// OutcomeErrorWithoutShard returns the error for the code of an outcome.
func OutcomeErrorWithoutShard(out *fsm.Outcome) *Error {
	switch out.Code {
	case fsm.ConditionFailed:
		e := Errorf(kvdpb.Reason_REASON_CONDITION_FAILED, "the key's revision does not match the condition")
		e.Proto.Revision = out.PrevRevision
		return e
	case fsm.WrongShard:
		return Errorf(kvdpb.Reason_REASON_WRONG_SHARD, "the shard does not own the key's slot: refresh the cluster map")
	case fsm.AttemptExpired:
		return Errorf(kvdpb.Reason_REASON_REQUEST_EXPIRED,
			"the request is too old to deduplicate: this attempt was not executed, but an earlier one may have been")
	case fsm.AttemptVoid:
		return Errorf(kvdpb.Reason_REASON_ATTEMPT_VOID,
			"the request was already settled as void or acknowledged as complete before this attempt arrived")
	case fsm.TooManyKeys:
		e := Errorf(kvdpb.Reason_REASON_TOO_MANY_KEYS,
			"the ranges that the transaction deletes and compares contain more than %d keys", fsm.MaxTxnKeys)
		e.Proto.Limit = fsm.MaxTxnKeys
		return e
	case fsm.Blocked:
		return ErrLocked()
	case fsm.LeaseNotFound:
		return Errorf(kvdpb.Reason_REASON_LEASE_NOT_FOUND,
			"the lease has expired, was revoked, never existed, or belongs to another user")
	case fsm.LockNotHeld:
		return Errorf(kvdpb.Reason_REASON_NOT_HELD,
			"the lock is not held with that token: the client is still waiting for it, has released it, or has lost its lease")
	case fsm.NotInteger:
		return Errorf(kvdpb.Reason_REASON_NOT_NUMBER, "%v", counter.ErrNotInteger)
	case fsm.Overflow:
		return Errorf(kvdpb.Reason_REASON_NOT_NUMBER, "%v", counter.ErrOverflow)
	case fsm.OutOfBounds:
		return Errorf(kvdpb.Reason_REASON_OUT_OF_BOUNDS, "%v", counter.ErrOutOfBounds)
	case fsm.Redirected:
		return Errorf(kvdpb.Reason_REASON_REFUSED, "the transaction was redirected, so the shard of its anchor has the outcome")
	case fsm.Fenced:
		return Errorf(kvdpb.Reason_REASON_FENCED, "a lock is not held with the given fencing token: nothing was written")
	case fsm.LimitReached:
		return OverloadedErrorf("the shard has reached its limit of prepared transactions, leases, leased keys, or lock waiters and values: try again")
	case fsm.HistoryGone:
		e := Errorf(kvdpb.Reason_REASON_COMPACTED, "cannot hold history from that revision: the oldest available revision is %d",
			out.PrevRevision)
		e.Proto.Revision = out.PrevRevision
		return e
	case fsm.ShardNotEmpty:
		return Errorf(kvdpb.Reason_REASON_REFUSED, "a restore requires an empty cluster, but the shard has keys, leases or locks: "+
			"to restore keys into this cluster, use 'kvctl backup restore' with --missing or --prefix; "+
			"for a full restore, start a new cluster with --await-restore, which keeps clients out")
	case fsm.Invalid:
		return Errorf(kvdpb.Reason_REASON_INVALID, "the state machine rejected the command as malformed")
	default:
		return Errorf(kvdpb.Reason_REASON_INTERNAL, "the state machine returned an unknown code (%d)", out.Code)
	}
}

// endedByGRPC reports whether gRPC itself has ended the call: the client has cancelled it, its deadline has passed, or its
// connection is gone.
func endedByGRPC(err error) bool {
	switch status.Code(err) {
	case codes.Canceled, codes.DeadlineExceeded, codes.Unavailable:
		return true
	default:
		return false
	}
}

// CodeOfReason returns the gRPC code of a reason.
func CodeOfReason(reason kvdpb.Reason) codes.Code {
	for _, row := range Table {
		if row.Reason == reason {
			return row.code
		}
	}
	return codes.Internal
}

// CodeOfError returns the code for an error. It is Canceled if the client has cancelled the request, because that is neither
// a passed deadline nor a failure of the node.
func CodeOfError(pb *kvdpb.Error, err error) codes.Code {
	if pb.Reason == kvdpb.Reason_REASON_DEADLINE && errors.Is(err, context.Canceled) {
		return codes.Canceled
	}
	return CodeOfReason(pb.Reason)
}

// StatusOf returns an error as a gRPC status, with the error in its details.
func StatusOf(pb *kvdpb.Error) error { return StatusWithCode(CodeOfReason(pb.Reason), pb) }

// StatusWithCode is StatusOf with an explicit gRPC code.
func StatusWithCode(code codes.Code, pb *kvdpb.Error) error {
	st := status.New(code, pb.Message)
	if detailed, err := st.WithDetails(pb); err == nil {
		st = detailed
	}
	return st.Err()
}

// Backoffs that errors suggest to clients.
const (
	// OverloadRetryDelay is the backoff that the error "overloaded" suggests to the client.
	OverloadRetryDelay = 50 * time.Millisecond
	// ShedRetryDelay is the backoff for a large message that got no memory in time. It is long, because
	// the client sends the data again.
	ShedRetryDelay = 900 * time.Millisecond
	// diskFullRetryDelay is the backoff for a write that was rejected because the disk is full.
	diskFullRetryDelay = time.Second
)
