package web

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/view"
)

func listLocks(ctx context.Context, c *call) error {
	all, err := c.client.Locks(ctx)
	if err != nil {
		return err
	}
	return c.answer(view.NewLocks(all))
}

func showLock(ctx context.Context, c *call) error {
	l, err := c.client.LockState(ctx, c.resourceName)
	if err != nil {
		return err
	}
	l.Name = c.resourceName
	return c.answer(view.NewLock(&l))
}

// cleanupTimeout bounds the work that is left when a call is over, such as leaving the queue of a lock.
const cleanupTimeout = 5 * time.Second

// takeLock acquires a lock for an existing lease, or with ?ttl= for a new one, which the caller has to renew. Without
// ?wait= it does not wait for the lock.
func takeLock(ctx context.Context, c *call) error {
	req := client.LockRequest{Owner: c.textParam("owner")}
	var err error
	req.Lease, err = c.leaseParam()
	if err != nil {
		return err
	}
	req.TTL, err = c.ttlParam()
	if err != nil {
		return err
	}
	if (req.Lease != 0) == (req.TTL != 0) {
		return badRequest("missing lease: use lease=ID, or ttl=30s for a new one")
	}
	req.Shared, err = c.boolParam("shared")
	if err != nil {
		return err
	}
	wait, err := c.durationParam("wait")
	if err != nil {
		return err
	}
	if wait >= maxTimeout {
		return badRequest("wait is %v: must be less than %v", wait, maxTimeout)
	}
	req.Try = wait == 0
	got, err := c.client.AcquireLock(ctx, c.resourceName, req)
	if errors.Is(err, client.ErrLeaseNotFound) {
		return fmt.Errorf("%w; a lease can only hold the locks that it was granted for: POST /v1/leases?ttl=30s&lock=NAME", err)
	}
	if err != nil {
		return c.withdrawUnknown(err)
	}
	if !got.Granted {
		if err := c.awaitLock(got.Token, wait); err != nil {
			return err
		}
	}
	return c.answer(view.LockAnswer{Lock: view.PrintableName(c.resourceName), Token: got.Token, Lease: view.LeaseID(max(got.Lease, req.Lease))})
}

// withdrawUnknown handles the error of a request for a lock. If the response to the request was lost, the lock may be
// granted, but the caller has no token to release it. So it is released here, and the caller can try again.
func (c *call) withdrawUnknown(err error) error {
	made, err := c.resolveOutcome(err)
	if errors.Is(err, client.ErrConditionFailed) { // others hold the lock, and the caller does not wait
		return fmt.Errorf("lock %q: %w", c.resourceName, client.ErrLockHeld)
	}
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(c.request.Context()), cleanupTimeout)
	defer cancel()
	if err := c.client.ReleaseLock(ctx, c.resourceName, made.Token); err != nil && !errors.Is(err, client.ErrNotHeld) {
		return fmt.Errorf("%w; the lock may be held until its lease expires: %w", client.ErrOutcomeUnknown, err)
	}
	return fmt.Errorf("lock %q: %w, and the request was withdrawn", c.resourceName, client.ErrUnavailable)
}

// awaitLock waits until a request for a lock is granted. If the caller disconnects or the time is over, it withdraws
// the request.
func (c *call) awaitLock(token uint64, wait time.Duration) error {
	ctx, cancel := context.WithTimeout(c.waitCtx, wait)
	defer cancel()
	err := c.client.AwaitLock(ctx, c.resourceName, token)
	if err == nil && c.request.Context().Err() == nil {
		return nil
	}
	leaving, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanupTimeout)
	defer cancel()
	if err := c.client.ReleaseLock(leaving, c.resourceName, token); err != nil && !errors.Is(err, client.ErrNotHeld) {
		return fmt.Errorf("%w; the request remains queued until its lease expires: %w", client.ErrOutcomeUnknown, err)
	}
	if errors.Is(err, context.DeadlineExceeded) {
		return fmt.Errorf("lock %q: %w", c.resourceName, client.ErrLockHeld)
	}
	return err
}

func releaseLock(ctx context.Context, c *call) error {
	token, err := c.uintParam("token", 1<<63)
	if err != nil {
		return err
	}
	if token == 0 {
		return badRequest("missing parameter token: pass the fencing token that was returned when the lock was acquired")
	}
	if err := c.client.ReleaseLock(ctx, c.resourceName, token); err != nil {
		return err
	}
	return c.answer(view.ReleaseAnswer{Released: 1})
}
