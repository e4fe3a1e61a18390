package cluster

import (
	"context"
	"errors"
	"fmt"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// Errors that package client exports and documents.
var (
	ErrUnavailable     = errors.New("unavailable")
	ErrOverloaded      = errors.New("overloaded")
	ErrRefused         = errors.New("refused")
	ErrClusterReplaced = errors.New("the cluster was replaced by another one")
	ErrClosed          = errors.New("client is closed")
)

// ErrSlotsMoved means that a shard's slots changed, or the shard was removed, after a multi-key operation began. The
// operation had no effect. It can start over once Retry.Restart has waited for the next map.
var ErrSlotsMoved = errors.New("slots have moved between shards")

// errShardGone wraps ErrSlotsMoved for a shard that was removed from the cluster.
var errShardGone = fmt.Errorf("%w, and the shard was removed", ErrSlotsMoved)

// IsErrSlotsMoved reports whether err is ErrSlotsMoved itself, and not a DeadlineError whose last attempt failed with it.
func IsErrSlotsMoved(err error) bool {
	var deadlineErr *DeadlineError
	return errors.Is(err, ErrSlotsMoved) && !errors.As(err, &deadlineErr)
}

// errBacklog means that a call has found a key locked, and would have to queue behind maxInFlightBlockedByTxn other blocked
// calls. These may be waiting for a transaction in doubt, whereas most keys are released within milliseconds.
var errBacklog = errors.New("too many calls are waiting for transactions")

// NeedsUnbatchedRead reports whether the reads of a failed ReadShards must be repeated with separate requests.
func NeedsUnbatchedRead(err error) bool {
	return IsErrSlotsMoved(err) || errors.Is(err, errBacklog)
}

// ErrorConstructors constructs the error types that package client defines.
type ErrorConstructors struct {
	// ClassifyNodeError returns what to do after a node's error, and the client's error for it.
	ClassifyNodeError func(*kvdpb.Error) (Decision, error)
	// NewUnreachableError returns the error for a node to which no connection could be opened.
	NewUnreachableError func(node, addr string, cause error) error
	// NewOutcomeUnknownError returns the error for a write that the cluster may have executed.
	NewOutcomeUnknownError func(w *UnsettledWrite, cause error) error
}

// Retryable errors. Callers of package client see them only as the last error of an operation that timed out.
var (
	ErrNoResponse        = errors.New("the node did not respond in time")
	ErrNotSent           = errors.New("no connection to the node")
	errNoMap             = errors.New("no endpoint returned the cluster map")
	errNodeWithoutMap    = fmt.Errorf("%w: the node has no cluster map yet", ErrUnavailable)
	ErrConnBroken        = errors.New("connection to the node was lost")
	errMessageLost       = errors.New("the request or its response was lost")
	ErrOtherCluster      = errors.New("node belongs to another cluster")
	ErrLoginChanged      = errors.New("the client's token has changed")
	errClosedImmediately = errors.New("the connection was closed immediately: is this a node's client port?")
	errNotClientPort     = errors.New("the server is not a kvd node, or this is not its client port")
)

// ExplainedError adds an explanation to a sentinel error such as ErrOverloaded.
type ExplainedError struct {
	Kind    error
	Message string
}

func (e *ExplainedError) Error() string {
	// A node's message may merely repeat the sentinel's text.
	if e.Message == "" || e.Message == e.Kind.Error() {
		return e.Kind.Error()
	}
	return e.Kind.Error() + ": " + e.Message
}

func (e *ExplainedError) Unwrap() error { return e.Kind }

// unreachableNodeError marks errors returned by ErrorConstructors.NewUnreachableError.
type unreachableNodeError struct{ error }

func (e unreachableNodeError) Unwrap() error { return e.error }

// withUnreachableNode returns err. If cause contains an unreachable node, the result also wraps the error for that node.
func withUnreachableNode(err *ExplainedError, cause error) error {
	var node unreachableNodeError
	if errors.As(cause, &node) {
		return &notReachedError{err, node.error}
	}
	return err
}

// notReachedError is an ExplainedError that also wraps an unreachable node's error.
type notReachedError struct {
	*ExplainedError
	node error
}

func (e *notReachedError) Unwrap() []error { return []error{e.ExplainedError, e.node} }

// DeadlineError is returned by an operation that timed out without having any effect.
type DeadlineError struct {
	CtxErr  error  // the context's error
	Slowest string // the node for which the operation waited longest; empty if no wait was long
	LastErr error  // error of the last attempt; may be nil
}

func (e *DeadlineError) Error() string {
	text := e.CtxErr.Error()
	if e.Slowest != "" {
		text += "; " + e.Slowest
	}
	// The last attempt's error is irrelevant if the caller canceled the operation.
	if e.LastErr != nil && !errors.Is(e.CtxErr, context.Canceled) {
		text += "; last attempt: " + e.LastErr.Error()
	}
	return text
}

func (e *DeadlineError) Unwrap() []error {
	errs := []error{e.CtxErr}
	switch {
	case e.LastErr != nil:
		errs = append(errs, e.LastErr)
	case e.Slowest == "":
		return errs
	}
	// Any cause other than overload also matches ErrUnavailable.
	if !errors.Is(e.LastErr, ErrOverloaded) && !errors.Is(e.LastErr, ErrUnavailable) {
		errs = append(errs, ErrUnavailable)
	}
	return errs
}
