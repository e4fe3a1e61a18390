package main

import (
	"context"
	"errors"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// runWorker returns when ctx is done. process may run more than once for a job, but each job is counted exactly once.
func runWorker(ctx context.Context, c *client.Client, process func(ctx context.Context, job string) error) error {
	jobs := concurrency.NewQueue(c, "jobs", concurrency.Visibility(10*time.Second), concurrency.MaxAttempts(5))

	return jobs.Work(ctx, func(ctx context.Context, job concurrency.Message) error {
		if err := process(ctx, string(job.Value)); err != nil {
			return err
		}
		_, err := c.Transact(ctx, func(tx *client.Tx) error {
			return errors.Join(add(tx, "app/done/"+string(job.Value), 1), jobs.AckTx(tx, job.ID))
		})
		return err
	})
}
