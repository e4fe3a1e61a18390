package apis

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/harness/history"
)

// ErrNotRecovered means that a workload did not complete its last round in time.
var ErrNotRecovered = errors.New("did not recover")

// Faults can cause these errors. Any other error that ends a round is a violation.
var (
	errRejected = errors.New("rejected")        // the request was not executed, and never will be
	errUnknown  = errors.New("unknown outcome") // the request may be executed, even later
)

// These are responses, which the models check.
var (
	errConflict     = errors.New("the condition is false, or the lock is held")
	errNotFound     = errors.New("not found")
	errCompacted    = fmt.Errorf("%w: %w", errRejected, client.ErrCompacted)
	errReservedID   = fmt.Errorf("%w: the ID is reserved", errRejected)
	errSessionMoved = fmt.Errorf("%w: the session has moved", errRejected)
	errSessionEnded = fmt.Errorf("%w: the session ended during the request", errUnknown)
)

func isFault(err error) bool { return isAny(err, errRejected, errUnknown) }

// outageOf returns err if it means that a request got no service, and nil if it is a response.
func outageOf(err error) error {
	if !isFault(err) {
		return nil
	}
	return ignore(err, errReservedID, errSessionMoved, errSessionEnded, client.ErrCompacted, client.ErrAnswerLost)
}

// checkLoss returns a violation if err is a loss that the run does not permit, and else err.
func (r *round) checkLoss(err error) error {
	request := history.Resumed
	if r.kind.API == Etcd {
		request = history.EtcdRead
	}
	// reportRequest knows whether the round has provoked an outage.
	return cmp.Or(r.Disturbed.CheckLoss(request, errors.Join(err, history.ErrProvoked)), err)
}

func isAny(err error, targets ...error) bool {
	return slices.ContainsFunc(targets, func(target error) bool { return errors.Is(err, target) })
}

// ignore returns nil if err matches one of the targets, and else err.
func ignore(err error, targets ...error) error {
	if isAny(err, targets...) {
		return nil
	}
	return err
}

// worstError returns the first violation, or else the first fault. With errors.Join, a fault would hide a violation.
func worstError(errs ...error) error {
	for _, err := range errs {
		if err != nil && !isFault(err) {
			return err
		}
	}
	return cmp.Or(errs...)
}

// classifyNative marks the errors of the Go client that faults can cause.
func classifyNative(err error) error {
	switch {
	case isFault(err), errors.Is(err, client.ErrInternal):
		return err
	case err != nil && (history.IsUncertain(err) || history.WasExecuted(err)):
		return fmt.Errorf("%w: %w", errUnknown, err)
	case isAny(err, client.ErrUnavailable, client.ErrOverloaded, client.ErrVoid, client.ErrCompacted, client.ErrFenced, client.ErrLeaseNotFound,
		concurrency.ErrSessionLost, concurrency.ErrLockLost, context.DeadlineExceeded, context.Canceled):
		return fmt.Errorf("%w: %w", errRejected, err)
	}
	return err
}
