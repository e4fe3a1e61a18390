package web

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server/gateway"
)

// A request with ?ttl= and ?wait= owns its ticket, and withdraws it when it ends. With ?enqueue, the caller owns the ticket
// instead, like a Go client: it lasts until the caller releases it or stops renewing it. The requests in this file never remove
// a ticket, so they need no idempotency key, and may overlap on any nodes.

// renewTicket renews the lease of a ticket, and reports whether it holds the lock or waits. With ?wait=, it waits for the grant.
func renewTicket(ctx context.Context, c *call) error {
	for _, param := range []string{"ttl", "owner", "shared", "enqueue"} {
		if c.hasParam(param) {
			return badRequest("token and %s are mutually exclusive: a renewal takes only token, lease and wait", param)
		}
	}
	token, tokenErr := c.tokenParam()
	lease, leaseErr := c.leaseParam()
	wait, waitErr := c.waitParam()
	if err := cmp.Or(tokenErr, leaseErr, waitErr); err != nil {
		return err
	}
	if lease == 0 {
		return badRequest("missing parameter lease: pass the lease that was returned with the token")
	}

	granted, err := c.client.RenewLock(ctx, c.resourceName, token, lease)
	if err != nil {
		return err
	}
	ticket := client.LockGrant{Token: token, Lease: lease, Granted: granted}
	if !granted && wait > 0 {
		ticket.Granted, err = c.awaitAndRenew(ticket, wait)
		if err != nil {
			return err
		}
	}
	return c.respondWithTicket(ticket)
}

// awaitAndRenew waits until a ticket is granted or wait has passed. It then renews the ticket, so that the caller gets a full
// TTL, and so that a partitioned node does not report that the ticket still waits.
func (c *call) awaitAndRenew(ticket client.LockGrant, wait time.Duration) (granted bool, _ error) {
	waitErr := c.awaitLock(c.waitCtx, ticket, wait)
	if waitErr != nil && c.stopCtx.Err() != nil {
		return false, gateway.ErrStopping
	}
	if waitErr != nil && !errors.Is(waitErr, client.ErrLockHeld) {
		return false, waitErr
	}
	if err := c.recheckLogin(); err != nil {
		return false, err
	}

	ctx, cancel := context.WithTimeout(c.request.Context(), c.timeout)
	defer cancel()
	granted, err := c.client.RenewLock(ctx, c.resourceName, ticket.Token, ticket.Lease)
	if err != nil {
		return false, err
	}
	return granted || waitErr == nil, nil // a leader without level.Evictions reports no grant in a renewal
}
