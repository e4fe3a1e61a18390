// Package guide has the Go listings of the guides in docs/using, so that they are compiled and tested.
//
// This package is not a stable API: copy what you need.
package guide

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// placeOrder returns false if the order exists, and client.ErrOutOfBounds if the tea is sold out.
func placeOrder(ctx context.Context, c *client.Client, order string) (bool, error) {
	res, err := c.Txn(ctx, client.Txn{
		If: []client.Compare{client.IfMissing("orders/" + order)},
		Then: []client.Op{
			client.OpPut("orders/"+order, []byte("unpaid")),
			client.OpIncrement("stock/tea", -1, client.Min(0)),
		},
	})
	return res.Succeeded, err
}

func rename(ctx context.Context, c *client.Client, from, to string) error {
	_, err := c.Transact(ctx, func(tx *client.Tx) error {
		kv, err := tx.Get(from)
		if err != nil {
			return err
		}
		return errors.Join(tx.Delete(from), tx.Put(to, kv.Value))
	})
	return err
}

func markPaid(ctx context.Context, c *client.Client, outbox *concurrency.Queue, order string) error {
	_, err := c.Transact(ctx, func(tx *client.Tx) error {
		status, err := tx.Get("orders/" + order)
		if err != nil || string(status.Value) != "unpaid" {
			return err
		}
		return errors.Join(tx.Put("orders/"+order, []byte("paid")), outbox.PushTx(tx, []byte(order)))
	})
	return err
}

// relay may call ship more than once for an order.
func relay(ctx context.Context, outbox *concurrency.Queue, ship func(context.Context, string) error) error {
	return outbox.Work(ctx, func(ctx context.Context, job concurrency.Message) error {
		return ship(ctx, string(job.Value))
	})
}

// creditOnce ignores a payment that it has credited in the last 30 days.
func creditOnce(ctx context.Context, c *client.Client, payment, account string, cents int64) error {
	_, err := c.Txn(ctx, client.Txn{
		If: []client.Compare{client.IfMissing("payments/" + payment)},
		Then: []client.Op{
			client.OpPut("payments/"+payment, nil, client.WithTTL(30*24*time.Hour)),
			client.OpIncrement("balances/"+account, cents),
		},
	})
	return err
}

// reward gives ten points to the customer whom each job names.
func reward(ctx context.Context, c *client.Client, rewards *concurrency.Queue) error {
	return rewards.Work(ctx, func(ctx context.Context, job concurrency.Message) error {
		_, err := c.Transact(ctx, func(tx *client.Tx) error {
			return errors.Join(tx.Increment("points/"+string(job.Value), 10), rewards.AckTx(tx, job.ID))
		})
		return err
	})
}

func cityIndex(city string) string { return "users-by-city/{" + city + "}/" }

func setCity(ctx context.Context, c *client.Client, user, city string) error {
	_, err := c.Transact(ctx, func(tx *client.Tx) error {
		old, err := tx.Get("users/" + user)
		if err == nil {
			err = tx.Delete(cityIndex(string(old.Value)) + user)
		}
		if err != nil && !errors.Is(err, client.ErrNotFound) {
			return err
		}
		return errors.Join(tx.Put("users/"+user, []byte(city)), tx.Put(cityIndex(city)+user, nil))
	})
	return err
}

func usersIn(ctx context.Context, c *client.Client, city string) (users []string, err error) {
	for kv, err := range c.Range(ctx, client.Prefix(cityIndex(city)), client.KeysOnly()) {
		if err != nil {
			return nil, err
		}
		users = append(users, strings.TrimPrefix(kv.Key, cityIndex(city)))
	}
	return users, nil
}

func setPrice(ctx context.Context, c *client.Client, actor, product, price string) error {
	trail := "audit/{" + product + "}/"
	_, err := c.Transact(ctx, func(tx *client.Tx) error {
		last := 0
		for kv, err := range tx.Range(client.Prefix(trail), client.Reverse(), client.Limit(1)) {
			if err != nil {
				return err
			}
			last, err = strconv.Atoi(strings.TrimPrefix(kv.Key, trail))
			if err != nil {
				return err
			}
		}
		return errors.Join(
			tx.Put("prices/{"+product+"}", []byte(price)),
			tx.Put(fmt.Sprintf("%s%015d", trail, last+1), []byte(actor+" set the price to "+price)))
	})
	return err
}
