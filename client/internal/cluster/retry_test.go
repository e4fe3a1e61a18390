package cluster

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

func TestRetryPausesGrow(t *testing.T) {
	r := &Retry{}
	for i, longest := 0, minPause; i < 20; i++ {
		if p := r.NextPause(); p < longest/2 || p > longest {
			t.Errorf("pause %d is %s, want %s to %s", i, p, longest/2, longest)
		}
		longest = min(2*longest, maxPause)
	}
}

func TestAttemptTimeoutGrows(t *testing.T) {
	r := &Retry{cluster: unstartedCluster(&sharedState{cfg: Config{AttemptTimeout: time.Second}})}
	for timeouts, want := range []time.Duration{time.Second, 2 * time.Second, 4 * time.Second, 4 * time.Second} {
		r.attemptsWithoutResponse = timeouts
		if got := r.attemptTimeout(); got != want {
			t.Errorf("after %d attempts without a response: %s", timeouts, got)
		}
	}
}

// TestExpiredWrites: if the first attempt of a write has expired, the write gets a new identity. If an earlier attempt may
// have been executed, the outcome is unknown.
func TestExpiredWrites(t *testing.T) {
	c := unstartedCluster(&sharedState{errs: testErrors})
	for _, maybe := range []bool{false, true} {
		sp := newSeqSpace()
		cl := &call{kind: opPut, seqSpace: sp, seq: sp.issue(), firstRev: 5}
		r := &Retry{cluster: c, call: cl, maybeExecuted: maybe}
		o := r.adjustOutcome(c.NodeOutcome(&kvdpb.Error{Reason: kvdpb.Reason_REASON_REQUEST_EXPIRED}))
		if renewed := cl.seqSpace == nil; renewed == maybe {
			t.Errorf("maybe executed: %v, new identity: %v", maybe, renewed)
		}
		if maybe {
			if err := r.finalError(o.Err); !errors.Is(err, errTest) || !strings.Contains(err.Error(), "unknown") {
				t.Errorf("got %v, want an unknown outcome", err)
			}
		}
	}
}

// TestQueryInTurnWithSocket: if the endpoints also have an administrator's socket, an RPC that goes to client addresses is
// still retried until a node responds.
func TestQueryInTurnWithSocket(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := unstartedCluster(&sharedState{
			cfg:          Config{Timeout: time.Minute},
			started:      time.Now(),
			refresh:      refreshSignals{requested: make(chan struct{}, 1)},
			adminSockets: []*Node{{adminSocket: "admin.sock"}},
		})

		nodes, attempts := []*Node{{cluster: c}}, 0
		err := c.NewRetry(t.Context()).queryInTurn(func() []*Node { return nodes }, ReadOnly, func(*Node) error {
			attempts++
			if attempts == 1 {
				return ErrNotSent
			}
			return nil
		})
		if err != nil || attempts != 2 {
			t.Errorf("%d attempts: %v", attempts, err)
		}
	})
}

// TestErrorIsNotRepeated: if the cause begins with the text of its kind, the error has that text once.
func TestErrorIsNotRepeated(t *testing.T) {
	for cause, want := range map[error]string{
		fmt.Errorf("%w: cannot connect to n1", ErrNotSent): "no connection to the node: cannot connect to n1",
		ErrNotSent:            "no connection to the node",
		errors.New("refused"): "no connection to the node: refused",
	} {
		o := LocalOutcome(ErrNotSent, cause, false)
		if o.Err.Error() != want || !errors.Is(o.Err, ErrNotSent) {
			t.Errorf("%v: got %v, want %s", cause, o.Err, want)
		}
	}
}

func TestNodeErrorFromStatus(t *testing.T) {
	c := unstartedCluster(new(sharedState))
	st, err := status.New(codes.FailedPrecondition, "message of the status").WithDetails(&kvdpb.Error{Reason: kvdpb.Reason_REASON_NOT_LEADER, Leader: "n2"})
	if err != nil {
		t.Fatal(err)
	}
	if e, _ := NodeErrorFromStatus(st.Err()); e == nil || e.Leader != "n2" || e.Message != "message of the status" {
		t.Errorf("detail: %v", e)
	}

	// A code without details is an error of gRPC or of the network.
	if e, cause := NodeErrorFromStatus(status.Error(codes.FailedPrecondition, "x")); e != nil || cause == nil {
		t.Errorf("no detail: %v, %v", e, cause)
	}

	if o := c.RPCOutcome(status.Error(codes.Unavailable, "broken")); o.Decision != MaybeExecuted || !errors.Is(o.Err, ErrConnBroken) {
		t.Errorf("broken: %+v", o)
	}
	if o := c.RPCOutcome(status.Error(codes.DeadlineExceeded, "late")); o.Decision != MaybeExecuted || !errors.Is(o.Err, ErrNoResponse) {
		t.Errorf("unreachable: %+v", o)
	}
	if o := c.RPCOutcome(ErrNotSent); o.Decision != RetryLater {
		t.Errorf("not sent: %+v", o)
	}
}
