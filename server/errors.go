package server

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/server/watch"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/access"
	"github.com/kvd-io/kvd/shard/hlc"
	"github.com/kvd-io/kvd/store"
)

// errorRow has the gRPC code of a reason, and the errors of other packages with that reason.
type errorRow struct {
	reason kvdpb.Reason
	code   codes.Code
	errors []error
}

// errorTable has the gRPC code of each reason, and the reasons of errors from other packages. The first row that matches
// counts. Clients of kvd use the reason, which is in the details of the status. Other tools only see the code: Unavailable
// means that another node may help. The reasons of refused writes are in outcomeErrorWithoutShard.
var errorTable = []errorRow{
	{kvdpb.Reason_REASON_INVALID, codes.InvalidArgument, []error{shard.ErrEmptyGroup, watch.ErrDuplicateWatchID}},
	{kvdpb.Reason_REASON_KEY_EMPTY, codes.InvalidArgument, nil},
	{kvdpb.Reason_REASON_KEY_TOO_LARGE, codes.InvalidArgument, nil},
	{kvdpb.Reason_REASON_VALUE_TOO_LARGE, codes.InvalidArgument, nil},
	{kvdpb.Reason_REASON_MESSAGE_TOO_LARGE, codes.InvalidArgument, nil},
	{kvdpb.Reason_REASON_NOT_LEADER, codes.Unavailable, nil},
	{kvdpb.Reason_REASON_WRONG_SHARD, codes.FailedPrecondition, []error{slot.ErrWrongShard}},
	{kvdpb.Reason_REASON_UNKNOWN_SHARD, codes.NotFound, []error{shard.ErrUnknownShard}},
	{kvdpb.Reason_REASON_UNAVAILABLE, codes.Unavailable, []error{shard.ErrNoQuorum, shard.ErrOldAccess, shard.ErrRightsChanged}},
	{kvdpb.Reason_REASON_OVERLOADED, codes.ResourceExhausted, []error{
		shard.ErrOverloaded, shard.ErrNoRoom, memory.ErrOverloaded, watch.ErrTooManyWatches, watch.ErrClientNotReading,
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
	{kvdpb.Reason_REASON_FENCED, codes.FailedPrecondition, nil},
	{kvdpb.Reason_REASON_TOO_MANY_KEYS, codes.FailedPrecondition, nil},
	{kvdpb.Reason_REASON_OTHER_CLUSTER, codes.FailedPrecondition, nil},
	{kvdpb.Reason_REASON_ROLLED_BACK, codes.FailedPrecondition, []error{watch.ErrRolledBack}},
	{kvdpb.Reason_REASON_UNAUTHENTICATED, codes.Unauthenticated, []error{access.ErrLogin}},
	{kvdpb.Reason_REASON_DENIED, codes.PermissionDenied, nil},
	{kvdpb.Reason_REASON_REFUSED, codes.FailedPrecondition, []error{shard.ErrRefused}},
	{kvdpb.Reason_REASON_QUOTA, codes.FailedPrecondition, nil}, // not ResourceExhausted, after which clients try again
	{kvdpb.Reason_REASON_INTERNAL, codes.Internal, nil},
}

// apiError is a kvdpb.Error on its way to the client.
type apiError struct{ pb *kvdpb.Error }

func (e *apiError) Error() string { return e.pb.Message }

// apiErrorf returns an error for the client, with a reason and a message.
func apiErrorf(reason kvdpb.Reason, format string, args ...any) *apiError {
	return &apiError{&kvdpb.Error{Reason: reason, Course: reason.Course(), Message: fmt.Sprintf(format, args...)}}
}

// addContext adds to an error which part of the request it is about.
func addContext(err error, format string, args ...any) error {
	var own *apiError
	if !errors.As(err, &own) {
		return err
	}
	pb := proto.Clone(own.pb).(*kvdpb.Error)
	pb.Message = fmt.Sprintf(format, args...) + ": " + pb.Message
	return &apiError{pb}
}

// errStreamClosing ends the streams of a stopping node.
var errStreamClosing = apiErrorf(kvdpb.Reason_REASON_STOPPING, "the node is stopping: retry on another node")

// overloadedErrorf returns the error for a request that exceeds a bound of the node. The client tries
// again after a pause.
func overloadedErrorf(format string, args ...any) *apiError {
	e := apiErrorf(kvdpb.Reason_REASON_OVERLOADED, format, args...)
	e.pb.RetryAfterMs = uint32(overloadRetryDelay / time.Millisecond)
	return e
}

// errLocked returns the error for an operation that a prepared transaction blocks. The other operations of its message are
// executed.
func errLocked() *apiError {
	return apiErrorf(kvdpb.Reason_REASON_LOCKED, "blocked by a transaction: send this operation on its own to wait for it")
}

// apiErrorOf returns an error in the form in which the client gets it.
func (s *service) apiErrorOf(err error, shardID uint32) *kvdpb.Error {
	if own := findAPIError(err); own != nil {
		return own.pb
	}
	pb := convertError(err)
	pb.Course, pb.Shard, pb.Epoch = pb.Reason.Course(), shardID, s.epoch()
	pb.LeaderAddr = s.clientAddr(pb.Leader)
	if pb.Reason == kvdpb.Reason_REASON_INTERNAL {
		s.log.Error("request failed with an unexpected error", "shard", shardID, "error", err)
	}
	return pb
}

// findAPIError returns the apiError in err, or nil. It also returns nil if the request may have been executed, because
// that is what the client has to know first.
func findAPIError(err error) *apiError {
	if errors.Is(err, shard.ErrOutcomeUnknown) {
		return nil
	}
	var own *apiError
	if errors.As(err, &own) {
		return own
	}
	for _, detail := range status.Convert(err).Details() {
		if pb, ok := detail.(*kvdpb.Error); ok {
			return &apiError{pb} // it is the status of a stream, made by statusOf
		}
	}
	return nil
}

// convertError returns the reason of an error from another package, with its details.
func convertError(err error) *kvdpb.Error {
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
		pb.Reason, pb.Leader = kvdpb.Reason_REASON_NOT_LEADER, notLeader.Leader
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
	for _, row := range errorTable {
		for _, target := range row.errors {
			if errors.Is(err, target) {
				pb.Reason = row.reason
				if errors.Is(err, shard.ErrNoRoom) {
					pb.RetryAfterMs = uint32(diskFullRetryDelay / time.Millisecond)
				} else if row.reason == kvdpb.Reason_REASON_OVERLOADED {
					pb.RetryAfterMs = uint32(overloadRetryDelay / time.Millisecond)
				}
				return pb
			}
		}
	}
	return pb
}

// outcomeError returns the error for an outcome other than OK.
func (s *service) outcomeError(r *shard.Replica, out *fsm.Outcome) *kvdpb.Error {
	if out.Code == fsm.LeaseNotFound {
		return errLeaseNotFound.pb // the same error as for another user's lease: see leaseowner.go
	}
	e := outcomeErrorWithoutShard(out)
	e.pb.Shard, e.pb.Epoch = r.ID(), s.epoch()
	return e.pb
}

// outcomeErrorWithoutShard returns the error for the code of an outcome.
func outcomeErrorWithoutShard(out *fsm.Outcome) *apiError {
	switch out.Code {
	case fsm.ConditionFailed:
		e := apiErrorf(kvdpb.Reason_REASON_CONDITION_FAILED, "the key's revision does not match the condition")
		e.pb.Revision = out.PrevRevision
		return e
	case fsm.WrongShard:
		return apiErrorf(kvdpb.Reason_REASON_WRONG_SHARD, "the shard does not own the key's slot: refresh the cluster map")
	case fsm.AttemptExpired:
		return apiErrorf(kvdpb.Reason_REASON_REQUEST_EXPIRED,
			"the request is too old to deduplicate: this attempt was not executed, but an earlier one may have been")
	case fsm.AttemptVoid:
		return apiErrorf(kvdpb.Reason_REASON_ATTEMPT_VOID,
			"the request was already settled as void or acknowledged as complete before this attempt arrived")
	case fsm.TooManyKeys:
		e := apiErrorf(kvdpb.Reason_REASON_TOO_MANY_KEYS, "the ranges that the transaction deletes and compares contain more than %d keys", fsm.MaxTxnKeys)
		e.pb.Limit = fsm.MaxTxnKeys
		return e
	case fsm.Blocked:
		return errLocked()
	case fsm.LeaseNotFound:
		return apiErrorf(kvdpb.Reason_REASON_LEASE_NOT_FOUND, "the lease has expired, was revoked, never existed, or belongs to another user")
	case fsm.LockNotHeld:
		return apiErrorf(kvdpb.Reason_REASON_NOT_HELD,
			"the lock is not held with that token: the client is still waiting for it, has released it, or has lost its lease")
	case fsm.Fenced:
		return apiErrorf(kvdpb.Reason_REASON_FENCED, "a lock is not held with the given fencing token: nothing was written")
	case fsm.LimitReached:
		return overloadedErrorf("the shard has reached its limit of prepared transactions, leases, leased keys or lock waiters: try again")
	case fsm.HistoryGone:
		e := apiErrorf(kvdpb.Reason_REASON_COMPACTED, "cannot hold history from that revision: the oldest available revision is %d",
			out.PrevRevision)
		e.pb.Revision = out.PrevRevision
		return e
	case fsm.ShardNotEmpty:
		return apiErrorf(kvdpb.Reason_REASON_REFUSED, "a restore requires an empty cluster, but the shard has keys, leases or locks: "+
			"if clients have already written to the new cluster, start another one with --listen-client and --listen-http (and "+
			"--advertise-client) addresses that they do not use, and without --listen-etcd, --listen-consul and --listen-zookeeper")
	case fsm.Invalid:
		return apiErrorf(kvdpb.Reason_REASON_INVALID, "the state machine rejected the command as malformed")
	default:
		return apiErrorf(kvdpb.Reason_REASON_INTERNAL, "the state machine returned an unknown code (%d)", out.Code)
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

// codeOfReason returns the gRPC code of a reason.
func codeOfReason(reason kvdpb.Reason) codes.Code {
	for _, row := range errorTable {
		if row.reason == reason {
			return row.code
		}
	}
	return codes.Internal
}

// codeOfError returns the code for an error. It is Canceled if the client has cancelled the request, because that is neither
// a passed deadline nor a failure of the node.
func codeOfError(pb *kvdpb.Error, err error) codes.Code {
	if pb.Reason == kvdpb.Reason_REASON_DEADLINE && errors.Is(err, context.Canceled) {
		return codes.Canceled
	}
	return codeOfReason(pb.Reason)
}

// statusOf returns an error as a gRPC status, with the error in its details.
func statusOf(pb *kvdpb.Error) error { return statusWithCode(codeOfReason(pb.Reason), pb) }

func statusWithCode(code codes.Code, pb *kvdpb.Error) error {
	st := status.New(code, pb.Message)
	if detailed, err := st.WithDetails(pb); err == nil {
		st = detailed
	}
	return st.Err()
}
