package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

type fanIn struct {
	client        *client.Client
	parts, merges *concurrency.Queue // parts has a limit on attempts
	deadParts     *concurrency.Queue // parts, opened with concurrency.DeadLetters()
}

type part struct {
	Batch string `json:"batch"`
	Item  string `json:"item"`
}

func batchPrefix(batch string) string { return "app/batches/{" + batch + "}/" }

// start pushes a part for each item. There must be at least one, and no duplicates. A batch starts only once.
func (f fanIn) start(ctx context.Context, batch string, items []string) error {
	_, err := f.client.Transact(ctx, func(tx *client.Tx) error {
		if _, err := tx.Get(batchPrefix(batch) + "left"); !errors.Is(err, client.ErrNotFound) {
			return err
		}
		for _, item := range items {
			job, err := json.Marshal(part{batch, item})
			if err := errors.Join(err, f.parts.PushTx(tx, job)); err != nil {
				return err
			}
		}
		return add(tx, batchPrefix(batch)+"left", len(items))
	})
	return err
}

// runParts stores what process returns for each item.
func (f fanIn) runParts(ctx context.Context, process func(ctx context.Context, item string) (string, error)) error {
	return f.parts.Work(ctx, func(ctx context.Context, job concurrency.Message) error {
		var p part
		if err := json.Unmarshal(job.Value, &p); err != nil {
			return err
		}
		result, err := process(ctx, p.Item)
		if err != nil {
			return err
		}
		return f.finish(ctx, f.parts, job.ID, p, result)
	})
}

// runDeadParts stores the error of each part that has failed for good.
func (f fanIn) runDeadParts(ctx context.Context) error {
	return f.deadParts.Work(ctx, func(ctx context.Context, job concurrency.Message) error {
		var p part
		if err := json.Unmarshal(job.Value, &p); err != nil {
			return err
		}
		return f.finish(ctx, f.deadParts, job.ID, p, "failed: "+cmp.Or(job.Reason, "its worker was lost"))
	})
}

func (f fanIn) finish(ctx context.Context, source *concurrency.Queue, id string, p part, result string) error {
	prefix := batchPrefix(p.Batch)
	_, err := f.client.Transact(ctx, func(tx *client.Tx) error {
		left, err := tx.Get(prefix + "left")
		if err == nil && string(left.Value) == "1" {
			err = f.merges.PushTx(tx, []byte(p.Batch))
		}
		return errors.Join(err,
			add(tx, prefix+"left", -1),
			tx.Put(prefix+"results/"+p.Item, []byte(result)),
			source.AckTx(tx, id))
	})
	return err
}
