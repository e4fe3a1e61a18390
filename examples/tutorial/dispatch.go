package main

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

func init() {
	commands["dispatch"] = func(ctx context.Context, s *shop) error { return s.dispatch(ctx) }
}

// dispatch watches the configuration, and campaigns once that is loaded. If either fails, it stops both.
func (s *shop) dispatch(ctx context.Context) error {
	group, ctx := errgroup.WithContext(ctx)
	campaign := sync.OnceFunc(func() {
		group.Go(func() error { return s.lead(ctx, s.shipOrders) })
	})
	group.Go(func() error { return s.watchConfig(ctx, campaign) })
	return group.Wait()
}

// shipOrders is the work of the leader.
func (s *shop) shipOrders(ctx context.Context) error {
	if err := s.announce(ctx); err != nil {
		return err
	}

	shipments := concurrency.NewQueue(s.kv, queueName, concurrency.MaxAttempts(5))
	err := shipments.Work(ctx, func(ctx context.Context, job concurrency.Message) error {
		id := string(job.Value)
		status := fmt.Sprintf("shipped by %s", s.carrier.Load())
		_, err := s.kv.Transact(ctx, func(tx *client.Tx) error {
			return errors.Join(shipments.AckTx(tx, job.ID), tx.Put(orderPrefix+id, []byte(status)))
		})
		if err == nil {
			s.log.Printf("order %s %s", id, status)
		}
		return err
	})
	return errors.Join(err, context.Cause(ctx))
}
