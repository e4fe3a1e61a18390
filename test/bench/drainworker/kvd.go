package main

import (
	"context"
	"errors"
	"fmt"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

type kvdQueue struct {
	*settings
	client *client.Client
	queue  *concurrency.Queue
}

func connectKvd(s *settings) (system, error) {
	c, err := client.New(client.Config{Endpoints: s.Endpoints})
	if err != nil {
		return nil, err
	}
	return kvdQueue{s, c, concurrency.NewQueue(c, s.Queue)}, nil
}

func (k kvdQueue) fill(ctx context.Context) error {
	queues := []*concurrency.Queue{k.queue}
	if k.Queues > 0 {
		queues = nil
		for i := range k.Queues {
			queues = append(queues, concurrency.NewQueue(k.client, fmt.Sprintf("%s{%d}", k.Queue, i)))
		}
	}

	pushed := 0
	return k.forEachBatch(func(payloads []string) error {
		var txn concurrency.JobTxn
		for _, payload := range payloads {
			queue := queues[pushed%len(queues)]
			pushed++
			if k.Named {
				txn.ThenJobs = append(txn.ThenJobs, queue.PushJobOp(payload[:numberDigits], []byte(payload)))
				continue
			}
			ops, err := queue.PushOps(ctx, []byte(payload))
			if err != nil {
				return err
			}
			txn.Then = append(txn.Then, ops...)
		}
		_, err := txn.Commit(ctx, k.client)
		return err
	})
}

func (k kvdQueue) work(ctx context.Context, report func([]byte)) error {
	work := k.queue.Work
	if k.Queues > 0 {
		work = concurrency.NewQueueSet(k.client, k.Queue).Work
	}
	return work(ctx, func(ctx context.Context, m concurrency.Message) error {
		k.handle()
		if k.Transaction {
			if err := k.complete(ctx, m); err != nil {
				return err
			}
		}
		report(m.Value)
		return nil
	}, concurrency.Concurrency(k.Concurrency))
}

// complete stores the result of a job with its ack, in the slot of the queue.
func (k kvdQueue) complete(ctx context.Context, m concurrency.Message) error {
	key := "{" + k.Queue + "}/results/" + string(m.Value[:numberDigits])
	_, err := k.client.Transact(ctx, func(tx *client.Tx) error {
		return errors.Join(tx.Put(key, []byte(result)), k.queue.AckTx(tx, m.ID))
	})
	return err
}
