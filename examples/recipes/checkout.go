package main

import (
	"context"
	"encoding/json"
	"errors"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

type shop struct {
	client   *client.Client
	timeouts *concurrency.Queue
}

type reservation struct {
	Order   string `json:"order"`
	Product string `json:"product"`
}

// placeOrder reserves an item until the timeout. It returns client.ErrOutOfBounds if the product is sold out.
// If the order exists, even as an expired one, it reserves nothing and returns nil.
func (s shop) placeOrder(ctx context.Context, order, product string, timeout time.Duration) error {
	job, err := json.Marshal(reservation{order, product})
	if err != nil {
		return err
	}
	_, err = s.client.Transact(ctx, func(tx *client.Tx) error {
		if _, err := tx.Get("app/orders/" + order); !errors.Is(err, client.ErrNotFound) {
			return err // nil if the order was submitted twice
		}
		_, err := s.timeouts.PushJobTx(tx, order, job, concurrency.PushDelay(timeout))
		return errors.Join(err,
			tx.Increment("app/stock/"+product, -1, client.Min(0)),
			tx.Put("app/orders/"+order, []byte("unpaid")))
	})
	return err
}

// payOrder returns false if a worker has taken the timeout job. Without an error, the result is final.
func (s shop) payOrder(ctx context.Context, order string) (paid bool, err error) {
	_, err = s.client.Transact(ctx, func(tx *client.Tx) error {
		status, err := tx.Get("app/orders/" + order)
		paid = string(status.Value) == "paid"
		if err != nil || string(status.Value) != "unpaid" {
			return err
		}

		found, err := s.timeouts.CancelJobTx(tx, order)
		if err != nil {
			return err
		}
		if found == concurrency.JobPending {
			paid = true
			return tx.Put("app/orders/"+order, []byte("paid"))
		}
		return tx.Put("app/orders/"+order, []byte("late"))
	})
	return paid && err == nil, err
}

// expireOrder handles a timeout. Run it with s.timeouts.Work(ctx, s.expireOrder).
func (s shop) expireOrder(ctx context.Context, job concurrency.Message) error {
	var r reservation
	if err := json.Unmarshal(job.Value, &r); err != nil {
		return err
	}
	_, err := s.client.Transact(ctx, func(tx *client.Tx) error {
		status, err := tx.Get("app/orders/" + r.Order)
		if err != nil && !errors.Is(err, client.ErrNotFound) {
			return err
		}
		// A job can be restored from a backup after its order was settled.
		if text := string(status.Value); text != "unpaid" && text != "late" {
			return s.timeouts.AckTx(tx, job.ID)
		}
		return errors.Join(
			tx.Increment("app/stock/"+r.Product, 1),
			tx.Put("app/orders/"+r.Order, []byte("expired")),
			s.timeouts.AckTx(tx, job.ID))
	})
	return err
}
