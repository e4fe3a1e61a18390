package transport

import (
	"errors"
	"fmt"
	"strings"

	"github.com/kvd-io/kvd/proto/peerpb"
)

var (
	// ErrClosed means that the transport has been closed.
	ErrClosed = errors.New("transport is closed")
	// ErrReplicaClosed means that the replica has been closed, here or at the peer.
	ErrReplicaClosed = errors.New("group is closed")
	// ErrUnknownReplica means that the peer has no replica of the shard with that number.
	ErrUnknownReplica = errors.New("no such group on that node")
	// ErrNoVote means that a non-voter received a request to start an election.
	ErrNoVote = errors.New("replica is not a voter")
	// ErrReplicaExists means that a replica of the shard is registered already.
	ErrReplicaExists = errors.New("group is already registered")
	// ErrUnhealthy means that the replica's disk is stalled, so it must not appear to be a working leader.
	ErrUnhealthy = errors.New("group's log is stalled")
	// ErrDeposed means that a leader's append may have entries from the log of a later leader.
	ErrDeposed = errors.New("leader has been deposed: a later leader may have changed its log")
	// ErrFrameTooLarge means that a message exceeds MaxFrameBytes.
	ErrFrameTooLarge = errors.New("message exceeds the frame limit")
	// ErrCorruptFrame means that the bytes on a connection are not a valid frame.
	ErrCorruptFrame = errors.New("corrupt frame")
	// ErrBusy means that the peer is handling the maximum number of requests of this kind.
	ErrBusy = errors.New("too many requests waiting")
	// ErrTimeout means that the peer did not respond in time. It may have executed the request, or may do so later.
	ErrTimeout = errors.New("request timed out")
	// ErrNoQuorum means that a quorum check cannot reach a quorum of voters any
	// more.
	ErrNoQuorum = errors.New("no quorum of voters acknowledged the term")
	// ErrNoSpace means that the disk of a follower has no space for entries or for a snapshot.
	ErrNoSpace = errors.New("follower has no room")
	// ErrUnknownMethod means that the peer has no handler for the call.
	ErrUnknownMethod = errors.New("no such method on that node")
)

// PeerDownError means that there is no connection to a node. Either the request was not
// sent, or the connection broke before the response arrived.
type PeerDownError struct {
	Node string
	Err  error // why the last attempt to connect failed, or the connection broke
}

func (e *PeerDownError) Error() string {
	return fmt.Sprintf("node %s is not connected: %v", e.Node, e.Err)
}

func (e *PeerDownError) Unwrap() error { return e.Err }

// HigherTermError means that a quorum check found a replica in a newer term, so the leader has been deposed.
type HigherTermError struct {
	ID   string
	Term uint64
}

func (e *HigherTermError) Error() string {
	return fmt.Sprintf("replica %s is in the newer term %d", e.ID, e.Term)
}

// RejectedError means that one node rejected another in the handshake. By is the rejecting node, which may be this one.
type RejectedError struct {
	By      string
	Reason  peerpb.Refusal
	Message string
}

func (e *RejectedError) Error() string {
	return fmt.Sprintf("connection rejected by node %q: %s", e.By, e.Message)
}

// isRemovedError reports whether a node rejected another that was removed from its cluster.
func isRemovedError(err error) bool {
	var rejection *RejectedError
	return errors.As(err, &rejection) && rejection.Reason == peerpb.Refusal_REFUSAL_REMOVED
}

// RemoteError is a failure reported by a peer that maps to no sentinel error.
type RemoteError struct {
	Node    string
	Message string
}

func (e *RemoteError) Error() string {
	return fmt.Sprintf("node %s responded: %s", e.Node, e.Message)
}

// failureCode is the reason in an error frame.
type failureCode uint32

// The numbers are part of the wire format.
const (
	failureNone          failureCode = 0
	failureOther         failureCode = 1
	failureUnknownGroup  failureCode = 2
	failureGroupClosed   failureCode = 3
	failureBusy          failureCode = 4
	failureTimeout       failureCode = 5
	failureClosed        failureCode = 6
	failureUnknownMethod failureCode = 7
	failureNoSpace       failureCode = 8
)

// failureSentinels maps errors to their wire codes, and back.
var failureSentinels = []struct {
	code failureCode
	err  error
}{
	{failureUnknownGroup, ErrUnknownReplica},
	{failureGroupClosed, ErrReplicaClosed},
	{failureBusy, ErrBusy},
	{failureTimeout, ErrTimeout},
	{failureClosed, ErrClosed},
	{failureUnknownMethod, ErrUnknownMethod},
	{failureNoSpace, ErrNoSpace},
}

func failureOf(err error) failureCode {
	for _, s := range failureSentinels {
		if errors.Is(err, s.err) {
			return s.code
		}
	}
	return failureOther
}

// remoteFailure returns the error for a failure that the node reported.
func remoteFailure(node string, code failureCode, message string) error {
	if code == failureNoSpace {
		detail := strings.TrimPrefix(message, ErrNoSpace.Error()+": ")
		return fmt.Errorf("node %s: %w: %s", node, ErrNoSpace, detail)
	}
	for _, s := range failureSentinels {
		if s.code == code {
			return fmt.Errorf("node %s: %w", node, s.err)
		}
	}
	return &RemoteError{Node: node, Message: message}
}
