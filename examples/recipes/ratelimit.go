package main

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/client"
)

// countRequest returns the number of requests in the current window. Reject the request if that exceeds your limit.
func countRequest(ctx context.Context, c *client.Client, key string, window time.Duration) (int64, error) {
	return c.IncrementWith(ctx, key, 1, client.EnsureTTL(window))
}
