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

// withLeaseID wraps a handler, passing it the lease ID from the request path.
func withLeaseID(handler func(ctx context.Context, c *call, id uint64) error) func(context.Context, *call) error {
	return func(ctx context.Context, c *call) error {
		id, err := view.ParseLease(c.resourceName)
		if err != nil {
			return badRequest("%v", err)
		}
		return handler(ctx, c, id)
	}
}

func showLease(ctx context.Context, c *call, id uint64) error {
	info, err := c.client.LeaseState(ctx, id)
	if err != nil {
		return err
	}
	return c.respond(view.LeaseDetails{
		LeaseState: view.NewLeaseState(&info),
		Keys:       view.PrintableNames(info.Keys),
		Locks:      view.PrintableNames(info.Locks),
	})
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
