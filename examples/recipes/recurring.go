package main

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// tickFunc gets a due time in Unix seconds. It may be called again, but its writes commit once.
type tickFunc func(tx *client.Tx, due int64) error

// runRecurring calls run every period seconds.
func runRecurring(ctx context.Context, c *client.Client, queue *concurrency.Queue, period int64, run tickFunc) error {
	schedule := func(tx *client.Tx, previous int64) error {
		due := (max(previous, time.Now().Unix())/period + 1) * period
		_, err := queue.PushJobTx(tx, "next", fmt.Append(nil, due), concurrency.PushAt(time.Unix(due, 0)))
		return err
	}

	// This does nothing if the job exists.
	if _, err := c.Transact(ctx, func(tx *client.Tx) error { return schedule(tx, 0) }); err != nil {
		return err
	}
	return queue.Work(ctx, func(ctx context.Context, job concurrency.Message) error {
		due, err := strconv.ParseInt(string(job.Value), 10, 64)
		if err != nil {
			return err
		}
		_, err = c.Transact(ctx, func(tx *client.Tx) error {
			// The ack frees the name, so it comes before the push.
			return errors.Join(run(tx, due), queue.AckTx(tx, job.ID), schedule(tx, due))
		})
		return err
	})
}
