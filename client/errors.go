package client

import (
	"errors"
	"fmt"
	"strings"
	"unicode/utf8"

	"github.com/kvd-io/kvd/client/internal/cluster"
)

// Sentinel errors, for use with errors.Is. The wrapping error names the key, the limit or the remedy.
var (
	// ErrNotFound means that there is no such key.
	ErrNotFound = errors.New("key not found")
	// ErrConditionFailed means that the key's revision is not the required one. errors.As with *ConditionError returns
	// the actual one. Nothing was written.
	ErrConditionFailed = errors.New("condition not met")
	// ErrOutcomeUnknown means that the write may or may not have been executed. Use errors.As and
	// OutcomeUnknownError.Settle to find out.
	ErrOutcomeUnknown = errors.New("outcome unknown")
	// ErrRequestExpired means that the write is too old for the cluster to know whether it was executed. It will not be
	// executed in the future.
	ErrRequestExpired = errors.New("request expired")
	// ErrAnswerLost means that the write was executed, but the previous version of the key is no longer available.
	ErrAnswerLost = errors.New("write executed, but its response was lost")
	// ErrVoid means that the write was not executed and never will be, because Settle was called for it.
	ErrVoid = errors.New("write is void")
	// ErrUnavailable means that no node that can serve the request responded in time. The request had no effect,
	// except that an idempotent change by Admin, such as SetPolicy or FinishUpgrade, may have been made: retry it.
	ErrUnavailable = cluster.ErrUnavailable
	// ErrOverloaded means that the client or the cluster had no capacity for the request before its deadline, or the
	// client has too many watches. The request had no effect.
	ErrOverloaded = cluster.ErrOverloaded
	// ErrLeaseLimit means that the request would exceed a limit on leases, on the keys attached to them, or on locks. The
	// message names the limit. The request had no effect, and was not retried. Existing leases can still be renewed and
	// revoked. It wraps ErrOverloaded.
	ErrLeaseLimit error = leaseLimitError{}
	// ErrCompacted means that the history at the requested revision is gone. errors.As with *CompactedError returns the
	// oldest revision that is kept.
	ErrCompacted = errors.New("revision compacted")
	// ErrSlowWatch means that the consumer of a watch has fallen too far behind. *SlowWatchError has the revision from
	// which to resume.
	ErrSlowWatch = errors.New("watch is too slow")
	// ErrRevisionAhead means that the cluster has not reached the revision yet.
	ErrRevisionAhead = errors.New("revision is ahead of the cluster")
	// ErrInvalid means that the request is malformed. The next four errors wrap it.
	ErrInvalid = errors.New("invalid request")
	// ErrKeyEmpty means that the key is empty.
	ErrKeyEmpty = fmt.Errorf("%w: empty key", ErrInvalid)
	// ErrKeyTooLarge means that the key is longer than MaxKeySize.
	ErrKeyTooLarge = fmt.Errorf("%w: key too large", ErrInvalid)
	// ErrValueTooLarge means that the value is longer than MaxValueSize.
	ErrValueTooLarge = fmt.Errorf("%w: value too large", ErrInvalid)
	// ErrMessageTooLarge means that the request as a whole is too large.
	ErrMessageTooLarge = fmt.Errorf("%w: message too large", ErrInvalid)
	// ErrNotNumber means that the value is not an integer that Increment can add to. Nothing was written.
	ErrNotNumber = errors.New("cannot increment")
	// ErrOutOfBounds means that an increment would cross its Min or Max. Nothing was written. See BoundError.
	ErrOutOfBounds = errors.New("out of bounds")
	// ErrTooManyKeys means that the range deletes and range compares of a transaction cover more than MaxTxnKeys keys.
	// The request had no effect.
	ErrTooManyKeys = errors.New("too many keys for a transaction")
	// ErrConflict means that every attempt of a transaction conflicted with concurrent writes until its deadline.
	// Nothing was written. errors.As with *ConflictError returns a key on which it conflicted.
	ErrConflict = errors.New("transaction conflict")
	// ErrLeaseNotFound means that the lease does not exist, has expired or was revoked.
	ErrLeaseNotFound = errors.New("lease not found")
	// ErrFenced means that a lock that the write requires is not held with its token, or that the lock's scope has ended; see
	// WithFence and Unfenced. Nothing was written.
	ErrFenced = errors.New("fenced off")
	// ErrNotHeld means that the token neither holds the lock nor waits for it.
	ErrNotHeld = errors.New("lock not held")
	// ErrLockHeld means that a non-blocking request found the lock held.
	ErrLockHeld = errors.New("lock is held by another client")
	// ErrRefused means that the cluster cannot perform the operation in its current state. The message gives the reason
	// and the remedy. The request had no effect.
	ErrRefused = cluster.ErrRefused
	// ErrQuota means that a prefix has reached its quota. The message names the prefix and explains how to raise the
	// quota. Deletes still work. The request had no effect.
	ErrQuota = errors.New("quota exceeded")
	// ErrUnauthenticated means that the credentials (Config.Token, TokenFile, or a certificate in TLSDir) are missing
	// or invalid. The request had no effect.
	ErrUnauthenticated = errors.New("not authenticated")
	// ErrDenied means that the user lacks the permission named in the message. The request had no effect.
	ErrDenied = errors.New("denied")
	// ErrOnlySocket means that all endpoints are admin sockets, which serve only operations on users, roles and tokens.
	ErrOnlySocket = cluster.ErrOnlySocket
	// ErrMixedClusters means that Config.Endpoints lead to nodes of different clusters. A new client that notices this
	// executes nothing until they agree, and its errors are also ErrUnavailable. Status and Health check the endpoints
	// each time. It also means that the client's cluster is unreachable, and that its only address leads to another one.
	ErrMixedClusters = cluster.ErrMixedClusters
	// ErrInternal indicates a bug in kvd.
	ErrInternal = errors.New("internal kvd error")
	// ErrClusterReplaced means that another cluster has replaced the client's. The client uses the new one from now on.
	// The new cluster has not executed the operation, and does not know the old revisions, leases and tokens. The same
	// applies if all nodes were rolled back to a snapshot.
	ErrClusterReplaced = cluster.ErrClusterReplaced
	// ErrClosed means that the client was closed.
	ErrClosed = cluster.ErrClosed
)

// Retryable errors. Callers see them only as the last error of an operation that timed out.
var (
	errNotLeader  = errors.New("node does not lead the shard")
	errWrongShard = errors.New("shard does not own the key")
	errStopping   = errors.New("node is stopping")
	errDiskFailed = errors.New("node's disk has failed")
	errServerLate = errors.New("request timed out on the node")
	errKeysLocked = errors.New("blocked by a transaction")
)

// Errors in the results of CheckConsistency.
var (
	errNotCompared  = errors.New("not compared: the shard's leader did not return a revision")
	errNoAddress    = fmt.Errorf("%w: the client address of the node is not known yet", ErrUnavailable)
	errDataDiffers  = errors.New("its data differs from the majority of the compared replicas")
	errStateDiffers = errors.New("its non-key state differs from the majority of replicas at the same log index")
)

// Error is the error of an operation. errors.Is and errors.As find the cause in Err.
type Error struct {
	Op  string // "put", "get", ...
	Key string // or the prefix or start of a range; may be empty
	Err error
}

// Error implements error.
func (e *Error) Error() string {
	if e.Key == "" {
		return e.Op + ": " + e.Err.Error()
	}
	return fmt.Sprintf("%s %q: %v", e.Op, abbreviate(e.Key), e.Err)
}

// Unwrap returns the cause.
func (e *Error) Unwrap() error { return e.Err }

// leaseLimitError is ErrLeaseLimit. Its text omits "overloaded", which suggests that waiting would help.
type leaseLimitError struct{}

func (leaseLimitError) Error() string { return "lease limit reached" }
func (leaseLimitError) Unwrap() error { return ErrOverloaded }

// explainedError adds an explanation to a sentinel error such as ErrInvalid.
type explainedError = cluster.ExplainedError

func tooLargeError(kind error, size, limit int) error {
	return &explainedError{Kind: kind, Message: fmt.Sprintf("%d bytes, the limit is %d", size, limit)}
}

// maxKeyInError is the longest key that is not abbreviated in the text of an error.
const maxKeyInError = 64

func abbreviate(key string) string {
	if len(key) <= maxKeyInError {
		return key
	}
	// Cut text between two characters.
	end := maxKeyInError
	for end > maxKeyInError-utf8.UTFMax && !utf8.RuneStart(key[end]) {
		end--
	}
	return key[:end] + "..."
}

// ConditionError is the ErrConditionFailed of a write. Revision is the actual revision of the key: 0 if the key does
// not exist, and 1 if the user may not read it.
type ConditionError struct {
	Revision uint64
}

// Error implements error.
func (e *ConditionError) Error() string {
	switch e.Revision {
	case 0:
		return ErrConditionFailed.Error() + ": the key does not exist"
	case 1:
		return ErrConditionFailed.Error() + ": the key is at another revision, which is hidden because the user may not read the key"
	}
	return fmt.Sprintf("%v: the key is at revision %d", ErrConditionFailed, e.Revision)
}

// Is reports whether the target is ErrConditionFailed.
func (e *ConditionError) Is(target error) bool { return target == ErrConditionFailed }

// ConflictError is the ErrConflict of a transaction. Key is a key that another client has written in the meantime, and may lie
// in a range that the transaction has read. It is empty if the client could not find one.
type ConflictError struct {
	Key string
}

// Error implements error.
func (e *ConflictError) Error() string {
	if e.Key == "" {
		return ErrConflict.Error()
	}
	return fmt.Sprintf("%v on key %q", ErrConflict, abbreviate(e.Key))
}

// Is reports whether the target is ErrConflict.
func (e *ConflictError) Is(target error) bool { return target == ErrConflict }

// CompactedError is the ErrCompacted of a read or a watch. Oldest is the oldest revision that can still be read on all
// shards that were queried.
type CompactedError struct {
	Oldest uint64
}

// Error implements error.
func (e *CompactedError) Error() string {
	return fmt.Sprintf("%v: the oldest available revision is %d", ErrCompacted, e.Oldest)
}

// Is reports whether the target is ErrCompacted.
func (e *CompactedError) Is(target error) bool { return target == ErrCompacted }

// UnreachableError reports that no connection to a node could be opened in time. Either the node is down, or its
// advertised address is not reachable from this host. Use errors.As to extract it from an operation's error.
type UnreachableError struct {
	Node  string // empty for one of Config.Endpoints
	Addr  string
	Cause error // nil if unknown
}

func newUnreachableError(node, addr string, cause error) error {
	return &UnreachableError{Node: node, Addr: addr, Cause: cause}
}

// Error implements error.
func (e *UnreachableError) Error() string {
	target := e.Addr
	if e.Node != "" {
		target = e.Node + " (" + e.Addr + ")"
	}
	if e.Cause == nil {
		return "cannot connect to " + target
	}
	return fmt.Sprintf("cannot connect to %s: %s", target, strings.TrimPrefix(e.Cause.Error(), e.Addr+": "))
}

// Unwrap returns the cause.
func (e *UnreachableError) Unwrap() error { return e.Cause }

// replacedError is returned for a revision from a replaced cluster. It matches both ErrClusterReplaced and ErrCompacted,
// because reads and watches recover from both in the same way: by restarting at a newer revision.
type replacedError struct{ oldest uint64 }

func (e *replacedError) Error() string {
	return fmt.Sprintf("%v: revisions before %d belong to the old one", ErrClusterReplaced, e.oldest)
}

func (e *replacedError) Unwrap() []error {
	return []error{ErrClusterReplaced, &CompactedError{Oldest: e.oldest}}
}

// checkRevision rejects revisions from a cluster that was replaced.
func (c *Client) checkRevision(rev uint64) error {
	if former := c.cluster.FormerRevision(); rev != 0 && rev <= former {
		return &replacedError{oldest: former + 1}
	}
	return nil
}

// withOldestRevision adds the first revision of the new cluster to an ErrClusterReplaced. A read or a watch can start
// again from there.
func (c *Client) withOldestRevision(err error) error {
	if errors.Is(err, ErrClusterReplaced) && !errors.Is(err, ErrCompacted) {
		return &replacedError{oldest: c.cluster.EraRevision() + 1}
	}
	return err
}

// ErrIdempotencyKeyReused means that an idempotency key belongs to a different request.
//
// Experimental: see [IdempotentRequest].
var ErrIdempotencyKeyReused = errors.New("the idempotency key was used for a different request: use a new key for each request")
