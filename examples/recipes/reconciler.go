package main

import (
	"context"
	"errors"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

func setSpec(ctx context.Context, c *client.Client, objects *concurrency.Queue, name, spec string) error {
	_, err := c.Transact(ctx, func(tx *client.Tx) error {
		_, err := objects.PutJobTx(tx, name, []byte(spec))
		return errors.Join(err, tx.Put("app/specs/"+name, []byte(spec)))
	})
	return err
}

// applyFunc makes an object match its spec. It must be idempotent, and return when ctx is done.
type applyFunc func(ctx context.Context, name, spec string) error

func runReconciler(ctx context.Context, objects *concurrency.Queue, apply applyFunc) error {
	return objects.Work(ctx, func(ctx context.Context, job concurrency.Message) error {
		return apply(ctx, job.Name, string(job.Value))
	})
}
