package history

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// Call is a kind of client call.
type Call string

// Calls. An increment reads a key and then does a conditional put.
const (
	CallGet            Call = "get"
	CallStaleGet       Call = "stale get"
	CallRange          Call = "range"
	CallPut            Call = "put"
	CallConditionalPut Call = "conditional put"
	CallDelete         Call = "delete"
	CallGetMany        Call = "get many"
	CallReadAtRevision Call = "read at a past revision"
	CallTxn            Call = "txn"
	CallAppend         Call = "append"
	CallIncrement      Call = "increment"
	CallLock           Call = "lock"
	CallGrant          Call = "grant"
	CallKeepAlive      Call = "keep alive"
	CallPush           Call = "push"
	CallPop            Call = "pop"
	CallBackup         Call = "backup"
)

// IsWrite reports whether the call writes.
func (c Call) IsWrite() bool {
	return slices.Contains([]Call{CallPut, CallConditionalPut, CallDelete, CallAppend, CallIncrement, CallTxn, CallLock, CallGrant, CallPush}, c)
}

func callOf(op Op) Call {
	switch {
	case op.Kind == Range:
		return CallRange
	case op.Kind == Get && op.Stale:
		return CallStaleGet
	case op.Kind == Get:
		return CallGet
	case op.Kind == Delete:
		return CallDelete
	case op.Conditional:
		return CallConditionalPut
	default:
		return CallPut
	}
}

// definiteErrors are responses from the cluster. faultErrors are errors that faults can cause.
var (
	definiteErrors = []error{client.ErrNotFound, client.ErrConditionFailed, client.ErrAnswerLost, client.ErrLeaseNotFound, concurrency.ErrQueueEmpty}
	faultErrors    = []error{
		client.ErrUnavailable, client.ErrOverloaded, client.ErrOutcomeUnknown, client.ErrRequestExpired, client.ErrVoid,
		client.ErrClosed, context.Canceled, context.DeadlineExceeded,
		client.ErrLockHeld, client.ErrFenced, concurrency.ErrSessionLost, concurrency.ErrLockLost,
	}
)

func matchesAny(err error, targets []error) bool {
	return slices.ContainsFunc(targets, func(target error) bool { return errors.Is(err, target) })
}

// calls counts the calls of all clients. The zero value is ready for use.
type calls struct {
	served, failed map[Call]int
	lastServed     map[worker]map[Call]time.Duration // when each kind of call last succeeded; negative: never
	lastErr        map[worker]error
	unexplainedErr error // first error that faults do not explain
}

// worker is a client that does one kind of work.
type worker struct {
	work   string
	number int
}

func (c worker) String() string { return fmt.Sprintf("client %d of %s", c.number, c.work) }

// RecordCall records how a call ended. work is what the client does, and number identifies the client among those
// that do the same.
func (r *Recorder) RecordCall(work string, number int, call Call, err error) {
	now := r.Elapsed()
	r.mu.Lock()
	defer r.mu.Unlock()

	c := &r.calls
	if c.lastServed == nil {
		c.served = map[Call]int{}
		c.failed = map[Call]int{}
		c.lastServed = map[worker]map[Call]time.Duration{}
		c.lastErr = map[worker]error{}
	}

	caller := worker{work, number}
	if c.lastServed[caller] == nil {
		c.lastServed[caller] = map[Call]time.Duration{}
	}
	if _, known := c.lastServed[caller][call]; !known {
		c.lastServed[caller][call] = -1
	}

	switch {
	case err == nil, !matchesAny(err, faultErrors) && matchesAny(err, definiteErrors):
		if r.OnServed != nil {
			r.OnServed(work)
		}
		c.served[call]++
		c.lastServed[caller][call] = now
	default:
		c.failed[call]++
		c.lastErr[caller] = err
		if c.unexplainedErr == nil && (!matchesAny(err, faultErrors) || errors.Is(err, client.ErrInternal)) {
			c.unexplainedErr = fmt.Errorf("%s of %v at %v: %w", call, caller, now, err)
		}
	}
}

// CallCounts returns how many requests of each kind were served, and how many failed.
func (r *Recorder) CallCounts() (served, failed map[Call]int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return maps.Clone(r.calls.served), maps.Clone(r.calls.failed)
}

// CheckCalls returns an error if a call ended with an error that faults do not explain. It also returns an error if all
// reads or all writes of a client have failed since a given time. This second check leaves out stale reads, and clients
// whose work is listed in `except`.
func (r *Recorder) CheckCalls(since time.Duration, except ...string) error {
	r.mu.Lock()
	defer r.mu.Unlock()

	err := r.calls.unexplainedErr
	for caller, last := range r.calls.lastServed {
		if slices.Contains(except, caller.work) {
			continue
		}

		latest := map[bool]time.Duration{}
		for call, servedAt := range last {
			if call != CallStaleGet {
				latest[call.IsWrite()] = max(latest[call.IsWrite()], servedAt)
			}
		}
		for writes, servedAt := range latest {
			if servedAt < since {
				kind := map[bool]string{false: "read", true: "write"}[writes]
				err = errors.Join(err, fmt.Errorf("%v was served no %s since %v, the last one at %v", caller, kind, since, servedAt), r.calls.lastErr[caller])
			}
		}
	}
	return err
}
