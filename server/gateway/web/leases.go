package web

import (
	"cmp"
	"context"
	"io"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/server/gateway"
)

// listLeases responds with a page of leases. Without parameters, it streams all pages as one response.
func listLeases(ctx context.Context, c *call) error {
	limit, err := c.uintParam("limit", maxPageSize)
	if err != nil {
		return err
	}
	after, err := jsonapi.ParseLeasePageToken(c.textParam("token"))
	if err != nil {
		return badRequest("%v", err)
	}
	isPaged := c.hasParam("limit") || c.hasParam("token") || c.hasParam("contains")
	count := cmp.Or(int(limit), defaultPageSize)

	if c.textParam("contains") != "" {
		return c.searchLeases(ctx, after, count)
	}

	page, err := c.client.LeasePage(ctx, after, count)
	if err != nil {
		return err
	}
	if isPaged || page.Next == 0 {
		out := jsonapi.NewLeases(page.Leases)
		out.NextToken = jsonapi.LeasePageToken(page)
		return c.respond(out)
	}
	return c.streamLeases(ctx, page)
}

// streamLeases sends a page and all that follow it as one jsonapi.Leases. After an error, the JSON stays incomplete, so that
// the caller cannot mistake it for the whole list.
func (c *call) streamLeases(ctx context.Context, page client.LeasePage) (err error) {
	c.statusSent = true
	c.Header().Set("Content-Type", "application/json")
	if _, err := io.WriteString(c, `{"leases":`); err != nil {
		return err
	}

	array := gateway.NewJSONArray(c, "" /* indent */, false /* escapeHTML */)
	for {
		for i := range page.Leases {
			if err := array.Add(jsonapi.NewLeaseState(&page.Leases[i])); err != nil {
				return err
			}
		}
		if page.Next == 0 {
			return array.End("}\n")
		}

		c.Response.Release()

		// The timeout applies to each page, because the time for all of them depends on how fast the caller reads.
		pageCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), c.timeout)
		page, err = c.client.LeasePage(pageCtx, page.Next, defaultPageSize)
		cancel()
		if err != nil {
			return err
		}
	}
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
	if c.hasParam("lock") {
		lock := c.textParam("lock")
		if lock == "" {
			return badRequest("lock is empty: pass the name of a lock, or omit it")
		}
		opts = append(opts, client.ForLock(lock))
	}
	id, err := c.client.Grant(c.once(ctx), ttl, opts...)
	if err != nil {
		return err
	}
	return c.respond(jsonapi.NewLease(id, ttl))
}

// withLeaseID wraps a handler, passing it the lease ID from the request path.
func withLeaseID(handler func(ctx context.Context, c *call, id uint64) error) func(context.Context, *call) error {
	return func(ctx context.Context, c *call) error {
		id, err := jsonapi.ParseLease(c.resourceName)
		if err != nil {
			return badRequest("%v", err)
		}
		return handler(ctx, c, id)
	}
}

func renewLease(ctx context.Context, c *call, id uint64) error {
	ttl, err := c.client.KeepAlive(ctx, id)
	if err != nil {
		return err
	}
	return c.respond(jsonapi.NewLease(id, ttl))
}

func revokeLease(ctx context.Context, c *call, id uint64) error {
	if err := c.client.Revoke(c.once(ctx), id); err != nil {
		return err
	}
	return c.respond(jsonapi.RevokeResponse{Lease: jsonapi.LeaseID(id)})
}
