package cluster

import (
	"errors"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestChangeAfterInternalError: a change that fails with an internal error may have been executed, like any other write.
func TestChangeAfterInternalError(t *testing.T) {
	c := unstartedCluster(&sharedState{cfg: Config{Timeout: time.Minute}, started: time.Now()})
	c.errs.ClassifyNodeError = func(*kvdpb.Error) (Decision, error) { return MaybeExecutedFinal, errTest }
	st, err := status.New(codes.Internal, "failed").WithDetails(&kvdpb.Error{Reason: kvdpb.Reason_REASON_INTERNAL})
	if err != nil {
		t.Fatal(err)
	}

	nodes := func() []*Node { return []*Node{{cluster: c}} }
	for kind, want := range map[ChangeKind]bool{ReadOnly: false, RepeatableChange: true, OneTimeChange: true} {
		err := c.NewRetry(t.Context()).queryInTurn(nodes, kind, func(*Node) error { return st.Err() })
		if got := errors.Is(err, ErrMaybeExecuted); got != want {
			t.Errorf("kind %d: got ErrMaybeExecuted %t, want %t", kind, got, want)
		}
	}
}
