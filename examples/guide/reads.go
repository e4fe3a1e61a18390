package guide

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/client"
)

// readPrice reads from any replica, and from the leader only if that replica may be more than a second behind.
func readPrice(ctx context.Context, c *client.Client, product string) (client.GetResult, error) {
	res, err := c.GetWithInfo(ctx, "prices/"+product, client.Stale())
	if err == nil && res.Staleness > time.Second {
		return c.GetWithInfo(ctx, "prices/"+product)
	}
	return res, err
}
