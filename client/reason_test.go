package client

import (
	"errors"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestReasonsAreComplete: each reason of the protocol has an error in this package.
func TestReasonsAreComplete(t *testing.T) {
	for n, name := range kvdpb.Reason_name {
		reason := kvdpb.Reason(n)
		r, ok := errorsByReason[reason]
		if reason == kvdpb.Reason_REASON_UNSPECIFIED {
			if ok {
				t.Error("REASON_UNSPECIFIED has an error")
			}
			continue
		}
		if !ok || r.err == nil {
			t.Errorf("%s has no error", name)
			continue
		}
		_, err := classifyNodeError(&kvdpb.Error{Reason: reason, Message: "because"})
		if !errors.Is(err, r.err) {
			t.Errorf("%s becomes %v, which is not %v", name, err, r.err)
		}
	}
}

// TestDecisionsOfReasons: a client that does not know a reason, and so uses the Course in the error, does the same as
// one that knows it.
func TestDecisionsOfReasons(t *testing.T) {
	same := map[cluster.Decision]kvdpb.Course{
		cluster.Final: kvdpb.Course_COURSE_FINAL, cluster.Expired: kvdpb.Course_COURSE_FINAL,
		cluster.RetryLater: kvdpb.Course_COURSE_RETRY, cluster.Redirect: kvdpb.Course_COURSE_RETRY, cluster.RetryWithNewMap: kvdpb.Course_COURSE_RETRY,
		cluster.MaybeExecuted: kvdpb.Course_COURSE_UNKNOWN, cluster.MaybeExecutedFinal: kvdpb.Course_COURSE_UNKNOWN,
	}
	for reason, r := range errorsByReason {
		want := same[r.decision]
		if reason == kvdpb.Reason_REASON_ANSWER_LOST { // the write was executed
			want = kvdpb.Course_COURSE_UNKNOWN
		}
		if got := reason.Course(); got != want {
			t.Errorf("%v: nodes say %v, want %v", reason, got, want)
		}
	}
}

// TestReasonsOfNewerNodes: if the client does not know the reason of an error, it uses the Course in the error.
func TestReasonsOfNewerNodes(t *testing.T) {
	for c, want := range map[kvdpb.Course]struct {
		decision cluster.Decision
		err      error
	}{
		kvdpb.Course_COURSE_UNSPECIFIED: {cluster.MaybeExecutedFinal, ErrInternal},
		kvdpb.Course_COURSE_RETRY:       {cluster.RetryLater, ErrUnavailable},
		kvdpb.Course_COURSE_FINAL:       {cluster.Final, ErrRefused},
		kvdpb.Course_COURSE_UNKNOWN:     {cluster.MaybeExecuted, ErrInternal},
		kvdpb.Course(99):                {cluster.MaybeExecutedFinal, ErrInternal},
	} {
		got, err := classifyNodeError(&kvdpb.Error{Reason: 9999, Course: c, Message: "because"})
		if got != want.decision || !errors.Is(err, want.err) || !strings.Contains(err.Error(), "because") {
			t.Errorf("%v: decision %d, %v; want %d, %v", c, got, err, want.decision, want.err)
		}
	}
}

// TestReasonsOfWrites: if a node may have written the log entry before it failed, the outcome is unknown. Otherwise
// the write can simply be repeated.
func TestReasonsOfWrites(t *testing.T) {
	for reason, want := range map[kvdpb.Reason]cluster.Decision{
		kvdpb.Reason_REASON_OUTCOME_UNKNOWN:  cluster.MaybeExecuted,
		kvdpb.Reason_REASON_STOPPING:         cluster.MaybeExecuted,
		kvdpb.Reason_REASON_DISK_FAILED:      cluster.MaybeExecuted,
		kvdpb.Reason_REASON_INTERNAL:         cluster.MaybeExecutedFinal,
		kvdpb.Reason(9999):                   cluster.MaybeExecutedFinal, // a reason that only a newer node knows
		kvdpb.Reason_REASON_UNAVAILABLE:      cluster.RetryLater,
		kvdpb.Reason_REASON_OVERLOADED:       cluster.RetryLater,
		kvdpb.Reason_REASON_DEADLINE:         cluster.RetryLater,
		kvdpb.Reason_REASON_NOT_LEADER:       cluster.Redirect,
		kvdpb.Reason_REASON_WRONG_SHARD:      cluster.RetryWithNewMap,
		kvdpb.Reason_REASON_UNKNOWN_SHARD:    cluster.RetryWithNewMap,
		kvdpb.Reason_REASON_REQUEST_EXPIRED:  cluster.Expired,
		kvdpb.Reason_REASON_CONDITION_FAILED: cluster.Final,
	} {
		if got, _ := classifyNodeError(&kvdpb.Error{Reason: reason}); got != want {
			t.Errorf("%v: decision %d, want %d", reason, got, want)
		}
	}
}

func TestErrorsHaveRevisions(t *testing.T) {
	_, err := classifyNodeError(&kvdpb.Error{Reason: kvdpb.Reason_REASON_CONDITION_FAILED, Revision: 7})
	var cond *ConditionError
	if !errors.As(err, &cond) || cond.Revision != 7 || !errors.Is(err, ErrConditionFailed) {
		t.Errorf("condition: %v", err)
	}

	_, err = classifyNodeError(&kvdpb.Error{Reason: kvdpb.Reason_REASON_COMPACTED, Revision: 8})
	var compacted *CompactedError
	if !errors.As(err, &compacted) || compacted.Oldest != 8 || !errors.Is(err, ErrCompacted) {
		t.Errorf("compacted: %v", err)
	}

	_, err = classifyNodeError(&kvdpb.Error{Reason: kvdpb.Reason_REASON_LEASE_NOT_FOUND, Message: "lease not found"})
	if err.Error() != ErrLeaseNotFound.Error() {
		t.Errorf("a node that knows no more than the reason: %v", err)
	}

	for _, special := range []error{ErrKeyEmpty, ErrKeyTooLarge, ErrValueTooLarge, ErrMessageTooLarge} {
		if !errors.Is(special, ErrInvalid) {
			t.Errorf("%v is not %v", special, ErrInvalid)
		}
	}

	outer := &Error{Op: "put", Key: "k", Err: &OutcomeUnknownError{Cause: cluster.ErrNoResponse}}
	if !errors.Is(outer, ErrOutcomeUnknown) || !errors.Is(outer, cluster.ErrNoResponse) {
		t.Errorf("unknown: %v", outer)
	}
}
