package cluster

import (
	"errors"
	"fmt"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// Decision is what to do after a failed attempt.
type Decision uint8

const (
	// Final means that the error is returned to the caller.
	Final Decision = iota
	// RetryLater means that the attempt had no effect and can be retried after a backoff.
	RetryLater
	// Redirect means that the attempt had no effect and should be retried on the shard's actual leader.
	Redirect
	// RetryWithNewMap means that the attempt had no effect because another shard owns the slot.
	RetryWithNewMap
	// MaybeExecuted means that a write may have been executed, so retries must use the same identity.
	MaybeExecuted
	// MaybeExecutedFinal means that a write may have been executed, but a retry would not help.
	MaybeExecutedFinal
	// Expired means that the attempt had no effect, but the cluster has forgotten the outcome of earlier attempts.
	Expired
)

// Outcome is the result of a failed attempt.
type Outcome struct {
	Decision Decision
	Err      error
	NodeErr  *kvdpb.Error // the error that the node returned; nil if the client or the network failed
}

// LocalOutcome returns the outcome of an attempt that got no response. sent reports whether a node may have received it.
func LocalOutcome(err, cause error, sent bool) Outcome {
	o := Outcome{Decision: RetryLater, Err: err}
	if sent {
		o.Decision = MaybeExecuted
	}
	if cause != nil {
		message := cause.Error()
		if errors.Is(cause, err) { // ExplainedError adds the text of err
			message = strings.TrimPrefix(message, err.Error())
			message = strings.TrimPrefix(message, ": ")
		}
		o.Err = withUnreachableNode(&ExplainedError{Kind: err, Message: message}, cause)
	}
	return o
}

// NodeOutcome returns the outcome of an attempt that a node rejected.
func (c *Cluster) NodeOutcome(e *kvdpb.Error) Outcome {
	decision, err := c.errs.ClassifyNodeError(e)
	if e.Reason == kvdpb.Reason_REASON_UNAUTHENTICATED && c.loginJustChanged() {
		decision = RetryLater
	}
	return Outcome{Decision: decision, Err: err, NodeErr: e}
}

// FailIfRevisionAhead makes the error final if the node has not reached the revision of the request yet. Use it if the caller
// has chosen a revision that the client has not seen.
func (o *Outcome) FailIfRevisionAhead() {
	if o.NodeErr.GetReason() == kvdpb.Reason_REASON_REVISION_AHEAD {
		o.Decision = Final
	}
}

// RPCOutcome returns the outcome of an RPC that failed with err.
func (c *Cluster) RPCOutcome(err error) Outcome {
	if denial := accessError(err); denial != nil {
		return c.NodeOutcome(denial)
	}
	if errors.Is(err, ErrNotSent) {
		return LocalOutcome(ErrNotSent, err, false /* sent */)
	}

	detail, cause := NodeErrorFromStatus(err)
	if detail != nil {
		return c.NodeOutcome(detail)
	}
	if code := status.Code(cause); code == codes.DeadlineExceeded {
		return LocalOutcome(ErrNoResponse, nil /* cause */, true /* sent */)
	}
	return LocalOutcome(ErrConnBroken, cause, true /* sent */)
}

// NodeErrorFromStatus returns the kvd error in the details of a gRPC status. If err has none, because gRPC itself or the
// network failed, it returns nil and the cause.
func NodeErrorFromStatus(err error) (*kvdpb.Error, error) {
	st, ok := status.FromError(err)
	if !ok {
		return nil, err
	}

	for _, d := range st.Details() {
		if e, ok := d.(*kvdpb.Error); ok {
			if e.Message == "" {
				e.Message = st.Message()
			}
			return e, nil
		}
	}

	if st.Code() == codes.Unimplemented {
		return nil, fmt.Errorf("not a kvd node, or an incompatible version: %w", err)
	}
	return nil, err
}
