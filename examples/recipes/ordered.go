package main

import (
	"context"
	"errors"
	"fmt"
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

// taskFunc gets a customer's oldest task. It may be called again, but its writes commit once.
type taskFunc func(tx *client.Tx, customer, task string) error

func runInOrder(ctx context.Context, c *client.Client, customers *concurrency.Queue, run taskFunc) error {
	advance := func(tx *client.Tx, job concurrency.Message) error {
		customer := string(job.Value)
		var tasks []client.KeyValue
		for kv, err := range tx.Range(client.Prefix(inbox(customer)), client.Limit(2)) {
			if err != nil {
				return err
			}
			tasks = append(tasks, kv)
		}

		if err := customers.AckTx(tx, job.ID); err != nil || len(tasks) == 0 {
			return err
		}
		if len(tasks) > 1 {
			if _, err := customers.PushJobTx(tx, customer, job.Value); err != nil {
				return err
			}
		}
		return errors.Join(run(tx, customer, string(tasks[0].Value)), tx.Delete(tasks[0].Key))
	}
	return customers.Work(ctx, func(ctx context.Context, job concurrency.Message) error {
		_, err := c.Transact(ctx, func(tx *client.Tx) error { return advance(tx, job) })
		return err
	})
}
