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
	ErrClusterReplaced = errors.New("the cluster was replaced by another one")
	ErrClosed          = errors.New("client is closed")
)

// ErrSlotsMoved: the slots of a shard have changed since the operation on many keys began, or the shard is gone. Nothing
// was done. Retry.Restart waits for the next map, and then the operation starts again.
var ErrSlotsMoved = errors.New("slots have moved between shards")

// errShardGone is the ErrSlotsMoved of a shard that left the cluster.
var errShardGone = fmt.Errorf("%w, and the shard was removed", ErrSlotsMoved)

// IsErrSlotsMoved reports whether err is ErrSlotsMoved itself, and not a DeadlineError whose last attempt failed with it.
func IsErrSlotsMoved(err error) bool {
	var late *DeadlineError
	return errors.Is(err, ErrSlotsMoved) && !errors.As(err, &late)
}

// ErrorConstructors makes the errors whose types package client declares.
type ErrorConstructors struct {
	// ClassifyNodeError returns what to do after a node's error, and the client's error for it.
	ClassifyNodeError func(*kvdpb.Error) (Decision, error)
	// NewUnreachableError returns the error for a node to which no connection could be opened.
	NewUnreachableError func(node, addr string, cause error) error
	// NewOutcomeUnknownError returns the error for a write that the cluster may have executed.
	NewOutcomeUnknownError func(w *UnsettledWrite, cause error) error
}

// Errors after which an operation is retried. Callers of package client see them only as the last error of an
// operation that ran out of time.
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

// ExplainedError is an error of a kind, such as ErrOverloaded, with an explanation.
type ExplainedError struct {
	Kind    error
	Message string
}

func (e *ExplainedError) Error() string {
	if e.Message == "" || e.Message == e.Kind.Error() { // a node may have sent the text of the kind alone
		return e.Kind.Error()
	}
	return e.Kind.Error() + ": " + e.Message
}

func (e *ExplainedError) Unwrap() error { return e.Kind }

// unreachableNodeError marks errors that Errors.NewUnreachableError has returned.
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

type notReachedError struct {
	*ExplainedError
	node error
}

func (e *notReachedError) Unwrap() []error { return []error{e.ExplainedError, e.node} }

// DeadlineError is the error of an operation that ran out of time and has done nothing.
type DeadlineError struct {
	CtxErr  error  // the error of the context
	Slowest string // the node for which the operation waited longest; empty if no wait was long
	LastErr error  // error of the last attempt; may be nil
}

func (e *DeadlineError) Error() string {
	text := e.CtxErr.Error()
	if e.Slowest != "" {
		text += "; " + e.Slowest
	}
	if e.LastErr != nil && !errors.Is(e.CtxErr, context.Canceled) { // the caller has ended the call, whatever the last attempt met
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
	// After all other errors, the caller needs to know only that the cluster was unavailable.
	if !errors.Is(e.LastErr, ErrOverloaded) && !errors.Is(e.LastErr, ErrUnavailable) {
		errs = append(errs, ErrUnavailable)
	}
	return errs
}
