package grpcapi

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/server/watch"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/hlc"
	"github.com/kvd-io/kvd/store"
)

// TestReasonsHaveCodes: each reason of the API is in the table once, and reaches the client unchanged.
func TestReasonsHaveCodes(t *testing.T) {
	rows := map[kvdpb.Reason]int{}
	for _, row := range apierr.Table {
		rows[row.Reason]++
	}

	for number, name := range kvdpb.Reason_name {
		reason := kvdpb.Reason(number)
		if reason == kvdpb.Reason_REASON_UNSPECIFIED {
			continue
		}
		if rows[reason] != 1 {
			t.Errorf("%s stands in the table %d times", name, rows[reason])
		}

		err := apierr.StatusOf(&kvdpb.Error{Reason: reason, Message: "text", Leader: "n1", Revision: 7})
		st := status.Convert(err)
		if st.Code() == codes.OK || st.Message() != "text" || st.Code() != apierr.CodeOfReason(reason) {
			t.Errorf("%s became %v", name, st)
		}
		if len(st.Details()) != 1 {
			t.Fatalf("%s has %d details", name, len(st.Details()))
		}
		if e, ok := st.Details()[0].(*kvdpb.Error); !ok || e.Reason != reason || e.Leader != "n1" || e.Revision != 7 {
			t.Errorf("%s came out as %v", name, st.Details()[0])
		}
	}

	if len(rows) != len(kvdpb.Reason_name)-1 {
		t.Errorf("%d rows for %d reasons", len(rows), len(kvdpb.Reason_name)-1)
	}
}

// TestErrorsHaveReasons checks the reason for each error of other packages.
func TestErrorsHaveReasons(t *testing.T) {
	for _, c := range []struct {
		err  error
		want kvdpb.Reason
	}{
		{&shard.NotLeaderError{Shard: 1, Leader: "n2"}, kvdpb.Reason_REASON_NOT_LEADER},
		{&shard.WrongNodeError{Shard: 1, Replicas: []string{"n2"}}, kvdpb.Reason_REASON_NOT_LEADER},
		{shard.ErrOverloaded, kvdpb.Reason_REASON_OVERLOADED},
		{shard.ErrStopping, kvdpb.Reason_REASON_STOPPING},
		{shard.ErrFailed, kvdpb.Reason_REASON_DISK_FAILED},
		{shard.ErrOutcomeUnknown, kvdpb.Reason_REASON_OUTCOME_UNKNOWN},
		{shard.ErrNoQuorum, kvdpb.Reason_REASON_UNAVAILABLE},
		{shard.ErrOldAccess, kvdpb.Reason_REASON_UNAVAILABLE},
		{shard.ErrPermissionsChanged, kvdpb.Reason_REASON_UNAVAILABLE},
		{shard.ErrUnknownShard, kvdpb.Reason_REASON_UNKNOWN_SHARD},
		{shard.ErrEmptyGroup, kvdpb.Reason_REASON_INVALID},
		{watch.ErrDuplicateWatchID, kvdpb.Reason_REASON_INVALID},
		{watch.ErrTooManyWatches, kvdpb.Reason_REASON_OVERLOADED},
		{watch.ErrClientNotReading, kvdpb.Reason_REASON_OVERLOADED},
		{store.ErrFailed, kvdpb.Reason_REASON_DISK_FAILED},
		{store.ErrClosed, kvdpb.Reason_REASON_STOPPING},
		{&store.CompactedError{OldestRevision: 5}, kvdpb.Reason_REASON_COMPACTED},
		{&hlc.AheadError{}, kvdpb.Reason_REASON_REVISION_AHEAD},
		{context.DeadlineExceeded, kvdpb.Reason_REASON_DEADLINE},
		{context.Canceled, kvdpb.Reason_REASON_DEADLINE},
		{errors.New("something else"), kvdpb.Reason_REASON_INTERNAL},
		// gRPC returns this when a stream is written whose client has gone.
		{status.Error(codes.DeadlineExceeded, "context deadline exceeded"), kvdpb.Reason_REASON_DEADLINE},
		{status.Error(codes.Unavailable, "transport is closing"), kvdpb.Reason_REASON_DEADLINE},
		{status.Error(codes.Internal, "no reason known"), kvdpb.Reason_REASON_INTERNAL},
		// The cause does not matter if the outcome is unknown.
		{fmt.Errorf("%w: %w", shard.ErrOutcomeUnknown, context.DeadlineExceeded), kvdpb.Reason_REASON_OUTCOME_UNKNOWN},
		{fmt.Errorf("%w: %w", shard.ErrOutcomeUnknown, shard.ErrFailed), kvdpb.Reason_REASON_OUTCOME_UNKNOWN},
		{fmt.Errorf("%w: %w", shard.ErrOutcomeUnknown, shard.ErrStopping), kvdpb.Reason_REASON_OUTCOME_UNKNOWN},
		{fmt.Errorf("%w: %w", shard.ErrNoQuorum, context.DeadlineExceeded), kvdpb.Reason_REASON_UNAVAILABLE},
	} {
		pb := apierr.Convert(fmt.Errorf("do it: %w", c.err))
		if pb.Reason != c.want {
			t.Errorf("%v became %v, not %v", c.err, pb.Reason, c.want)
		}

		switch pb.Reason {
		case kvdpb.Reason_REASON_NOT_LEADER:
			if pb.Leader != "n2" {
				t.Errorf("%v lost the leader", c.err)
			}
		case kvdpb.Reason_REASON_COMPACTED:
			if pb.Revision != 5 {
				t.Errorf("%v lost the oldest revision", c.err)
			}
		case kvdpb.Reason_REASON_OVERLOADED:
			if pb.RetryAfterMs == 0 {
				t.Errorf("%v has no retry hint", c.err)
			}
		}
	}
}

// TestOutcomesHaveReasons checks the reason for each outcome other than OK.
func TestOutcomesHaveReasons(t *testing.T) {
	for code, want := range map[fsm.Code]kvdpb.Reason{
		fsm.ConditionFailed: kvdpb.Reason_REASON_CONDITION_FAILED,
		fsm.WrongShard:      kvdpb.Reason_REASON_WRONG_SHARD,
		fsm.AttemptExpired:  kvdpb.Reason_REASON_REQUEST_EXPIRED,
		fsm.AttemptVoid:     kvdpb.Reason_REASON_ATTEMPT_VOID,
		fsm.Invalid:         kvdpb.Reason_REASON_INVALID,
		fsm.Code(200):       kvdpb.Reason_REASON_INTERNAL,
	} {
		e := apierr.OutcomeErrorWithoutShard(&fsm.Outcome{Code: code, PrevRevision: 3})
		if e.Proto.Reason != want {
			t.Errorf("%v became %v, not %v", code, e.Proto.Reason, want)
		}
		if code == fsm.ConditionFailed && e.Proto.Revision != 3 {
			t.Errorf("the failed condition lost the key's revision")
		}
	}
}

// TestCancelledCallsAreNoFailures: a request that its client has cancelled counts neither as late nor as failed.
func TestCancelledCallsAreNoFailures(t *testing.T) {
	for err, want := range map[error]codes.Code{
		context.Canceled:         codes.Canceled,
		context.DeadlineExceeded: codes.DeadlineExceeded,
		fmt.Errorf("%w: %w", shard.ErrOutcomeUnknown, context.Canceled): codes.Unknown,
	} {
		if got := apierr.CodeOfError(apierr.Convert(err), err); got != want {
			t.Errorf("%v has code %v, want %v", err, got, want)
		}
	}

	canceled, cancel := context.WithCancel(t.Context())
	cancel()
	expired, cancel := context.WithTimeout(t.Context(), 0)
	defer cancel()
	for _, c := range []struct {
		ctx        context.Context
		code, want codes.Code
	}{
		{canceled, codes.Unknown, codes.Canceled},
		{canceled, codes.DeadlineExceeded, codes.Canceled},
		{canceled, codes.OK, codes.OK},
		{expired, codes.DeadlineExceeded, codes.DeadlineExceeded},
		{t.Context(), codes.Unavailable, codes.Unavailable},
	} {
		if got := countedCode(c.ctx, c.code); got != c.want {
			t.Errorf("%v, %v counts as %v, want %v", c.ctx.Err(), c.code, got, c.want)
		}
	}
}

// TestUnknownOutcomeWins: if a request may have been executed, its error never has a reason that says otherwise.
func TestUnknownOutcomeWins(t *testing.T) {
	for _, cause := range []error{
		apierr.OverloadedErrorf("64 ranges are running"), &shard.NotLeaderError{Shard: 1}, shard.ErrNoQuorum, shard.ErrLocked, context.DeadlineExceeded,
	} {
		err := fmt.Errorf("%w: it was executed: %w", shard.ErrOutcomeUnknown, cause)
		if pb := apierr.Convert(err); pb.Reason != kvdpb.Reason_REASON_OUTCOME_UNKNOWN {
			t.Errorf("%v is told as %v", err, pb.Reason)
		}
	}
	if err := fmt.Errorf("%w: %w", shard.ErrOutcomeUnknown, apierr.OverloadedErrorf("too much")); apierr.Find(err) != nil {
		t.Errorf("the reason of the cause is told of %v", err)
	}
}

// TestPreviousVersionTooLate: if the deadline passes before the previous version is read, the client does not get the error
// that its write was not executed.
func TestPreviousVersionTooLate(t *testing.T) {
	st, err := store.Open(store.Config{Path: filepath.Join(t.TempDir(), "data.db")})
	if err != nil {
		t.Fatal(err)
	}

	key := []byte("k")
	for revision := uint64(1); revision <= 2; revision++ {
		b := st.Begin(revision, 1)
		if _, _, err := b.Put(revision, key, nil, 0); err != nil {
			t.Fatal(err)
		}
		b.Commit(revision)
	}
	if err := st.Checkpoint(t.Context()); err != nil { // otherwise the version is in memory, and reading it takes no time
		t.Fatal(err)
	}

	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	out := &fsm.Outcome{Revision: 2, PrevRevision: 1}
	if _, err := previousVersion(ctx, st, shardTTLs{}, key, out); apierr.Convert(err).Reason != kvdpb.Reason_REASON_OUTCOME_UNKNOWN {
		t.Error(err)
	}
	if err := st.Close(); err != nil {
		t.Error(err)
	}
}

// TestStreamErrorsKeepTheirReason: the error that ended a stream reaches the client unchanged.
func TestStreamErrorsKeepTheirReason(t *testing.T) {
	err := fmt.Errorf("send: %w", apierr.StatusOf(apierr.ErrStreamClosing.Proto))
	if apiErr := apierr.Find(err); apiErr == nil || apiErr.Proto.Reason != kvdpb.Reason_REASON_STOPPING {
		t.Errorf("%v is told as %v", err, apiErr)
	}
}
