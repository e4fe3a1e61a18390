package main

import (
	"context"
	"errors"
	"fmt"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

const (
	orderPrefix = "shop/{orders}/"
	queueName   = "{orders}/shipments"
)

func init() {
	commands["order"] = func(ctx context.Context, s *shop) error { return s.placeOrder(ctx, s.name) }
}

// placeOrder stores an order and enqueues its shipment, atomically.
func (s *shop) placeOrder(ctx context.Context, id string) error {
	shipments := concurrency.NewQueue(s.kv, queueName)
	_, err := s.kv.Transact(ctx, func(tx *client.Tx) error {
		_, err := tx.Get(orderPrefix + id)
		if err == nil {
			return fmt.Errorf("order %s already exists", id)
		}
		if !errors.Is(err, client.ErrNotFound) {
			return err
		}
		return errors.Join(tx.Put(orderPrefix+id, []byte("placed")), shipments.PushTx(tx, []byte(id)))
	})
	return err
}
