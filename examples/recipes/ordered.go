package main

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"strconv"
	"strings"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

func inbox(customer string) string { return "app/inbox/{" + customer + "}/" }

func submit(ctx context.Context, c *client.Client, customers *concurrency.Queue, customer, task string) error {
	_, err := c.Transact(ctx, func(tx *client.Tx) error {
		last := -1
		for kv, err := range tx.Range(client.Prefix(inbox(customer)), client.Reverse(), client.Limit(1)) {
			if err != nil {
				return err
			}
			last, err = strconv.Atoi(strings.TrimPrefix(kv.Key, inbox(customer)))
			if err != nil {
				return err
			}
		}
		_, err := customers.PushJobTx(tx, customer, []byte(customer))
		return errors.Join(err, tx.Put(fmt.Sprintf("%s%015d", inbox(customer), last+1), []byte(task)))
	})
	return err
}

// taskSteps get a customer's oldest task.
type taskSteps struct {
	// perform has the effects outside kvd, which repeat only after a failure.
	perform func(ctx context.Context, customer, task string) error
	// record may be called again, but its writes commit once.
	record func(tx *client.Tx, customer, task string) error
}

func runInOrder(ctx context.Context, c *client.Client, customers *concurrency.Queue, steps taskSteps) error {
	advance := func(tx *client.Tx, job concurrency.Message, done client.KeyValue) error {
		if done.Key != "" {
			if err := errors.Join(steps.record(tx, job.Name, string(done.Value)), tx.Delete(done.Key)); err != nil {
				return err
			}
		}
		next, err := first(tx.Range(client.Prefix(inbox(job.Name)), client.Limit(1)))
		if err := errors.Join(err, customers.AckTx(tx, job.ID)); err != nil || next.Key == "" {
			return err
		}
		_, err = customers.PushJobTx(tx, job.Name, job.Value)
		return err
	}
	return customers.Work(ctx, func(ctx context.Context, job concurrency.Message) error {
		oldest, err := first(c.Range(ctx, client.Prefix(inbox(job.Name)), client.Limit(1)))
		if err == nil && oldest.Key != "" {
			err = steps.perform(ctx, job.Name, string(oldest.Value))
		}
		if err != nil {
			return err
		}
		_, err = c.Transact(ctx, func(tx *client.Tx) error { return advance(tx, job, oldest) })
		return err
	})
}

// first returns the first key of a range, or the zero value.
func first(keys iter.Seq2[client.KeyValue, error]) (client.KeyValue, error) {
	for kv, err := range keys {
		return kv, err
	}
	return client.KeyValue{}, nil
}
