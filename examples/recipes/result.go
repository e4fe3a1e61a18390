package main

import (
	"context"
	"errors"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// awaitResult pushes a job unless it exists or has finished, and waits until it has a result or ctx is done.
func awaitResult(ctx context.Context, c *client.Client, tasks *concurrency.Queue, id, input string) (string, error) {
	_, err := c.Transact(ctx, func(tx *client.Tx) error {
		_, err := tx.Get("app/results/" + id)
		if errors.Is(err, client.ErrNotFound) {
			_, err = tasks.PushJobTx(tx, id, []byte(input))
		}
		return err
	})
	if err != nil {
		return "", err
	}

	// The initial key covers a job that finishes before the watch starts.
	for update, err := range c.Watch(ctx, client.Key("app/results/"+id), client.Initial(), client.PutsOnly()) {
		if err != nil {
			return "", err
		}
		if len(update.Events) > 0 {
			return string(update.Events[0].KV.Value), nil
		}
	}
	return "", ctx.Err()
}

type computeFunc func(ctx context.Context, input string) (result string, err error)

func runTasks(ctx context.Context, c *client.Client, tasks *concurrency.Queue, compute computeFunc) error {
	return tasks.Work(ctx, func(ctx context.Context, job concurrency.Message) error {
		result, err := compute(ctx, string(job.Value))
		if err != nil {
			return err
		}
		_, err = c.Transact(ctx, func(tx *client.Tx) error {
			err := tx.Put("app/results/"+job.Name, []byte(result), client.WithTTL(time.Hour))
			return errors.Join(err, tasks.AckTx(tx, job.ID))
		})
		return err
	})
}
