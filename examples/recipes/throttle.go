package main

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// throttle returns a Snooze if limit jobs have started in the current window.
func throttle(ctx context.Context, c *client.Client, key string, limit int64, window time.Duration) error {
	count, err := c.IncrementWith(ctx, key, 1, client.EnsureTTL(window))
	if err != nil || count <= limit {
		return err
	}
	return concurrency.Snooze(time.Duration((count-1)/limit) * window)
}

// sendEmails calls send for at most three jobs per second, however many workers run.
func sendEmails(ctx context.Context, c *client.Client, emails *concurrency.Queue, send func(string) error) error {
	return emails.Work(ctx, func(ctx context.Context, job concurrency.Message) error {
		if err := throttle(ctx, c, "app/rate/emails", 3, time.Second); err != nil {
			return err
		}
		return send(string(job.Value))
	})
}
