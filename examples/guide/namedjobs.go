package guide

import (
	"context"
	"errors"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// editPage schedules the indexing of a page. All edits that precede its start share one job.
func editPage(ctx context.Context, index *concurrency.Queue, page, text string) error {
	_, err := index.PutJob(ctx, page, []byte(text))
	return err
}

func indexPages(ctx context.Context, index *concurrency.Queue, update func(page, text string) error) error {
	return index.Work(ctx, func(_ context.Context, job concurrency.Message) error {
		return update(job.Name, string(job.Value))
	})
}

var errTooLate = errors.New("the order has timed out")

func payInTime(ctx context.Context, c *client.Client, timeouts *concurrency.Queue, order string) error {
	_, err := c.Transact(ctx, func(tx *client.Tx) error {
		found, err := timeouts.CancelJobTx(tx, order)
		if err != nil {
			return err
		}
		if found != concurrency.JobPending {
			return errTooLate
		}
		return tx.Put(order, []byte("paid"))
	})
	return err
}

func postpone(ctx context.Context, c *client.Client, timeouts *concurrency.Queue, order string) error {
	_, err := c.Transact(ctx, func(tx *client.Tx) error {
		job, err := timeouts.GetJobTx(tx, order)
		if err != nil || job.State != concurrency.JobPending {
			return err
		}
		_, err = timeouts.ReplaceJobTx(tx, order, job.Value, concurrency.PushDelay(time.Hour))
		return err
	})
	return err
}
