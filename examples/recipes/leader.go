package main

import (
	"context"
	"errors"
	"log"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// leadFunc must write with ctx, and return when that is done.
type leadFunc func(ctx context.Context, token uint64) error

// campaign calls lead whenever this process is elected. A lost session cannot be reused, so each term has its own.
func campaign(ctx context.Context, c *client.Client, name string, lead leadFunc) error {
	for {
		session, err := concurrency.NewSession(c, concurrency.TTL(10*time.Second), concurrency.Owner(name))
		if err != nil {
			return err
		}
		err = session.Election("app/leader").Lead(ctx, []byte(name), lead)
		if err := errors.Join(err, session.Close(context.WithoutCancel(ctx))); err != nil && ctx.Err() == nil {
			log.Printf("campaigning again after: %v", err)
		}

		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(time.Second):
		}
	}
}

func follow(ctx context.Context, c *client.Client, elected func(client.LockHolder)) error {
	var known uint64
	for state, err := range c.ObserveLock(ctx, "app/leader") {
		if err != nil {
			return err
		}
		if holders := state.Holders(); len(holders) > 0 && holders[0].Token > known {
			known = holders[0].Token
			elected(holders[0])
		}
	}
	return ctx.Err()
}
