package web

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/server/gateway"
)

// All runs of a lock request with an idempotency key share one ticket, which counts them as one attempt. If the ticket has
// to wait, they must agree on the result: none may withdraw the ticket after another has reported the grant. So each run
// proposes a decision when its wait ends, and the first proposal wins.
//
// A run whose client has disconnected cannot tell whether the client has exited or is retrying on another node. It keeps
// waiting, gives a retry reconnectGrace to report the grant, and then proposes to withdraw the ticket. If no retry has
// announced itself, that grace period counts from the disconnect. The periods of many exited waiters thus overlap.

// The decisions that can be recorded for a lock request.
var (
	lockGranted   = [2]uint64{1}
	lockWithdrawn = [2]uint64{2}
)

// abandonTimeout bounds the withdrawal of a ticket whose client has disconnected. No retry may follow, so it outlasts a failover.
const abandonTimeout = time.Minute

// takeLockOnce is takeLock for a request with an idempotency key. isRetry means that the lease already has a ticket, from
// this key or another one.
func (c *call) takeLockOnce(ctx context.Context, req client.LockRequest, wait time.Duration, enqueue, isRetry bool) error {
	if err := c.idempotent.AnnounceRun(ctx); err != nil {
		return keepsItsPlace(err)
	}

	// A disconnect must not cancel the write, because this run would not learn which ticket to withdraw.
	deadline, _ := ctx.Deadline()
	writeCtx, cancel := context.WithDeadline(context.WithoutCancel(ctx), deadline)
	defer cancel()
	ticket, err := c.requestTicket(c.once(writeCtx), req)
	if err != nil {
		return err
	}
	if enqueue && !ticket.Granted {
		return c.respondWithTicket(ticket) // no run withdraws this ticket, so there is nothing to decide
	}

	// A retry may have received the recorded outcome of an earlier run. For the first run, every outcome is newer than its claim.
	isNewGrant := ticket.Granted && !c.idempotent.IsRetry()

	// A new lease needs no renewal, unless an outage has delayed this run. It may even have expired by then.
	needsRenewal := req.Lease != 0 || time.Since(c.claimStart) >= req.TTL/renewalsPerTTL
	if isNewGrant && !needsRenewal {
		return c.respondWithGrant(ticket)
	}

	if !ticket.Granted {
		if err := c.awaitDecision(ticket, wait, isRetry); err != nil {
			return err
		}
	}
	if err := c.confirmGrant(ticket); err != nil {
		return err
	}
	return c.respondWithGrant(ticket)
}

// awaitDecision waits for the lock, and returns nil if the runs have agreed on a grant that this one may report. Even the first
// run has to record the decision, because a retry may be about to withdraw the ticket.
func (c *call) awaitDecision(ticket client.LockGrant, wait time.Duration, isRetry bool) error {
	disconnectedAt := make(chan time.Time, 1)
	stop := context.AfterFunc(c.request.Context(), func() { disconnectedAt <- time.Now() })
	defer stop()

	result := c.awaitGrant(c.stopCtx, ticket, wait, isRetry)
	timedOut := errors.Is(result, client.ErrLockHeld)
	isRevoked := errors.Is(result, gateway.ErrUnknownCertificate)
	disconnect := c.request.Context().Err()

	proposal := lockWithdrawn
	timeout := max(c.timeout, cleanupTimeout)
	switch {
	case disconnect != nil:
		if c.yieldToRetry(<-disconnectedAt) != nil {
			return disconnect // a retry may be waiting on a node that is not stopping
		}
		timeout = abandonTimeout
	case result == nil:
		proposal = lockGranted
	case !timedOut && !isRevoked && !isLockGone(result):
		return keepsItsPlace(result)
	}

	ctx, cancel := context.WithTimeout(context.WithoutCancel(c.waitCtx), timeout)
	defer cancel()
	decision, err := c.idempotent.Decide(ctx, proposal)
	if err != nil {
		return keepsItsPlace(err)
	}

	if decision == lockWithdrawn {
		// Attempts with other keys are withdrawn only on behalf of a caller who is still waiting for this result.
		allAttempts := isRetry && timedOut && disconnect == nil
		if err := c.releaseTicket(ctx, ticket.Token, allAttempts); err != nil {
			return err
		}
	}

	switch {
	case isRevoked:
		return result
	case disconnect != nil:
		return disconnect
	case decision != lockWithdrawn:
		return c.forbidWithdrawal(ctx)
	case timedOut:
		return result
	}
	return c.lostPlaceError(ctx)
}

// forbidWithdrawal voids the write with which another run would withdraw the ticket. The decision is not enough for a caller's own key:
// its memo is on another shard than the lock, and can expire while that write is still accepted.
func (c *call) forbidWithdrawal(ctx context.Context) error {
	if c.issuedKey != nil {
		return nil
	}
	isVoid, err := c.idempotent.VoidNextWrite(ctx, c.resourceName)
	switch {
	case errors.Is(err, client.ErrRequestExpired): // so would the withdrawal, which then spares a grant; see releaseTicket
		return nil
	case err != nil:
		return keepsItsPlace(err)
	case !isVoid:
		return c.lostPlaceError(ctx)
	}
	return nil
}

// yieldToRetry gives a retry the time to decide first. It fails if the node stops.
func (c *call) yieldToRetry(disconnectedAt time.Time) error {
	grace, cancel := context.WithTimeout(c.stopCtx, reconnectGrace)
	defer cancel()
	_ = notify.Pause(grace, reconnectGrace-time.Since(disconnectedAt)) // a stop is reported below
	if !c.idempotent.IsLastRun(grace) {
		<-grace.Done()
	}
	return c.stopCtx.Err()
}

// lostPlaceError returns the error for a ticket that was removed before its wait ended.
func (c *call) lostPlaceError(ctx context.Context) error {
	state, err := c.lockState(ctx)
	switch {
	case err != nil:
		return err
	case isFree(state):
		return fmt.Errorf("lock %q is free, but this request has left its queue: request it with a new key: %w", c.resourceName, client.ErrNotHeld)
	}
	return fmt.Errorf("lock %q: %w", c.resourceName, client.ErrLockHeld)
}

// confirmGrant renews the ticket's lease, so that the caller gets a full TTL. It concurrently checks that the ticket still holds
// the lock, which may have been released since an earlier run, or while the decision was recorded.
func (c *call) confirmGrant(ticket client.LockGrant) error {
	ctx, cancel := context.WithTimeout(c.request.Context(), c.timeout)
	defer cancel()

	// This does not block, because a granted ticket never waits again.
	var check errgroup.Group
	check.Go(func() error { return c.client.AwaitLock(ctx, c.resourceName, ticket.Token) })
	_, err := c.client.KeepAlive(ctx, ticket.Lease)
	err = cmp.Or(err, check.Wait())

	switch {
	case isLockGone(err):
		return fmt.Errorf("lock %q was granted, but has since expired or been released: request it with a new key: %w", c.resourceName, err)
	case err != nil:
		return keepsItsPlace(err)
	}
	return nil
}

func isLockGone(err error) bool {
	return errors.Is(err, client.ErrNotHeld) || errors.Is(err, client.ErrLeaseNotFound)
}

// keepsItsPlace returns the error for a run that has failed without withdrawing its ticket.
func keepsItsPlace(cause error) error {
	return fmt.Errorf("%w; the request keeps its place, so retry it: %w", client.ErrOutcomeUnknown, cause)
}
