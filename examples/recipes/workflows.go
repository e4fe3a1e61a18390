package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// workflows drives the recipes for fan-in, results and reconciling.
type workflows struct {
	fanIn
	name                      string
	tasks, objects            *concurrency.Queue
	batches, questions, specs int // each is counted by one goroutine
}

func newWorkflows(c *client.Client, name string) *workflows {
	visibility := concurrency.Visibility(10 * time.Second)
	return &workflows{
		fanIn: fanIn{
			client:    c,
			parts:     concurrency.NewQueue(c, "parts", visibility, concurrency.MaxAttempts(5)),
			merges:    concurrency.NewQueue(c, "merges", visibility),
			deadParts: concurrency.NewQueue(c, "parts", visibility, concurrency.DeadLetters()),
		},
		name:    name,
		tasks:   concurrency.NewQueue(c, "tasks", visibility),
		objects: concurrency.NewQueue(c, "objects", visibility),
	}
}

func (w *workflows) startBatch(ctx context.Context) (string, error) {
	time.Sleep(500 * time.Millisecond)
	w.batches++
	batch := fmt.Sprint(w.name, w.batches)
	return "batch " + batch, w.start(ctx, batch, []string{"a", "bad", "c"})
}

func processItem(_ context.Context, item string) (string, error) {
	if item == "bad" {
		return "", concurrency.GiveUp(errors.New("this item is bad"))
	}
	return strings.ToUpper(item), nil
}

func (w *workflows) merge(ctx context.Context, job concurrency.Message) error {
	_, err := w.client.Transact(ctx, func(tx *client.Tx) error {
		return errors.Join(tx.Increment("app/merged/"+string(job.Value), 1), w.merges.AckTx(tx, job.ID))
	})
	if err == nil {
		fmt.Println("merged")
	}
	return err
}

func (w *workflows) ask(ctx context.Context) (string, error) {
	w.questions++
	id := fmt.Sprint(w.name, w.questions)
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	result, err := awaitResult(ctx, w.client, w.tasks, id, id)
	if err != nil && ctx.Err() != nil {
		return "unanswered", nil // during an outage
	}
	return "answered " + id + " " + result, err
}

func toUpper(_ context.Context, input string) (string, error) { return strings.ToUpper(input), nil }

func (w *workflows) specify(ctx context.Context) (string, error) {
	w.specs++
	return "specified", setSpec(ctx, w.client, w.objects, w.name, fmt.Sprint(w.specs))
}

func (w *workflows) apply(ctx context.Context, name, spec string) error {
	if _, err := w.client.Put(ctx, "app/applied/"+name, []byte(spec)); err != nil {
		return err
	}
	fmt.Println("reconciled")
	return nil
}
