package guide

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// postFunc sends a webhook, and returns the status of its response.
type postFunc func(ctx context.Context, url string) (status int, err error)

func sendWebhooks(ctx context.Context, c *client.Client, post postFunc) error {
	send := func(ctx context.Context, job concurrency.Message) error {
		status, err := post(ctx, string(job.Value))
		switch {
		case status == http.StatusTooManyRequests:
			return concurrency.Snooze(30 * time.Second)
		case status == http.StatusGone:
			return concurrency.GiveUp(errors.New("the endpoint is gone"))
		case status >= 300:
			return fmt.Errorf("status %d", status)
		}
		return err
	}
	webhooks := concurrency.NewQueue(c, "webhooks", concurrency.MaxAttempts(5))
	return webhooks.Work(ctx, send, concurrency.Concurrency(20), concurrency.Timeout(time.Minute))
}

func sendTenantWebhooks(ctx context.Context, c *client.Client, post postFunc) error {
	send := func(ctx context.Context, job concurrency.Message) error {
		if _, err := post(ctx, string(job.Value)); err != nil {
			return fmt.Errorf("%s: %w", job.Queue, err) // such as webhooks/{acme}
		}
		return nil
	}
	tenants := concurrency.NewQueueSet(c, "webhooks/", concurrency.MaxInFlight(5))
	return tenants.Work(ctx, send, concurrency.Concurrency(50))
}
