package web

import (
	"context"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/view"
)

func listLeases(ctx context.Context, c *call) error {
	leases, err := c.client.Leases(ctx)
	if err != nil {
		return err
	}
	return c.respond(view.NewLeases(leases))
}

func grantLease(ctx context.Context, c *call) error {
	ttl, err := c.ttlParam()
	if err != nil {
		return err
	}
	if ttl == 0 {
		return badRequest("missing parameter ttl: pass the lease's time to live, such as 30s")
	}
	var opts []client.GrantOption
	if lock := c.textParam("lock"); lock != "" {
		opts = append(opts, client.ForLock(lock))
	}
	id, err := c.client.Grant(c.once(ctx), ttl, opts...)
	if err != nil {
		return err
	}
	return c.respond(view.NewLease(id, ttl))
}

// withLeaseID returns a route's function for the lease that the path names.
func withLeaseID(do func(ctx context.Context, c *call, id uint64) error) func(context.Context, *call) error {
	return func(ctx context.Context, c *call) error {
		id, err := view.ParseLease(c.resourceName)
		if err != nil {
			return badRequest("%v", err)
		}
		return do(ctx, c, id)
	}
}

func showLease(ctx context.Context, c *call, id uint64) error {
	l, err := c.client.LeaseState(ctx, id)
	if err != nil {
		return err
	}
	return c.respond(view.LeaseDetails{LeaseState: view.NewLeaseState(&l), Keys: view.PrintableNames(l.Keys), Locks: view.PrintableNames(l.Locks)})
}

func renewLease(ctx context.Context, c *call, id uint64) error {
	ttl, err := c.client.KeepAlive(ctx, id)
	if err != nil {
		return err
	}
	return c.respond(view.NewLease(id, ttl))
}

func revokeLease(ctx context.Context, c *call, id uint64) error {
	if err := c.client.Revoke(c.once(ctx), id); err != nil {
		return err
	}
	return c.respond(view.RevokeResponse{Lease: view.LeaseID(id)})
}
