package main

import (
	"bytes"
	"context"
	"log/slog"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/riverqueue/river"
	"github.com/riverqueue/river/riverdriver/riverpgxv5"
	"github.com/riverqueue/river/rivermigrate"
)

// transactionConns replaces the default of 4 connections, because a transaction occupies one until it has committed.
const transactionConns = 20

type riverArgs struct{ Text string }

func (riverArgs) Kind() string { return "job" }

type riverQueue struct {
	*settings
	pool *pgxpool.Pool
}

func connectRiver(ctx context.Context, s *settings) (system, error) {
	config, err := pgxpool.ParseConfig(s.Endpoints[0])
	if err != nil {
		return nil, err
	}
	if s.Transaction {
		config.MaxConns = transactionConns
	}
	pool, err := pgxpool.NewWithConfig(ctx, config)
	return riverQueue{s, pool}, err
}

// fill first deletes the completed jobs of earlier runs, which would slow down the later ones.
func (r riverQueue) fill(ctx context.Context) error {
	driver := riverpgxv5.New(r.pool)
	migrator, err := rivermigrate.New(driver, nil /* config */)
	if err != nil {
		return err
	}
	if _, err := migrator.Migrate(ctx, rivermigrate.DirectionUp, nil /* opts */); err != nil {
		return err
	}
	const reset = "CREATE TABLE IF NOT EXISTS results (job text PRIMARY KEY, result text NOT NULL); TRUNCATE river_job, results"
	if _, err := r.pool.Exec(ctx, reset); err != nil {
		return err
	}

	c, err := river.NewClient(driver, &river.Config{})
	if err != nil {
		return err
	}
	opts := &river.InsertOpts{Queue: r.Queue, UniqueOpts: river.UniqueOpts{ByArgs: r.Named}}
	err = r.forEachBatch(func(payloads []string) error {
		var jobs []river.InsertManyParams
		for _, payload := range payloads {
			jobs = append(jobs, river.InsertManyParams{Args: riverArgs{payload}, InsertOpts: opts})
		}
		_, err := c.InsertMany(ctx, jobs)
		return err
	})
	if err != nil {
		return err
	}
	_, err = r.pool.Exec(ctx, "ANALYZE river_job")
	return err
}

// work reports jobs only once they are stored as completed, so it need not wait for a shutdown.
func (r riverQueue) work(ctx context.Context, report func([]byte)) error {
	workers := river.NewWorkers()
	river.AddWorker(workers, river.WorkFunc(func(ctx context.Context, job *river.Job[riverArgs]) error {
		r.handle()
		if r.Transaction {
			return r.complete(ctx, job)
		}
		return nil
	}))
	c, err := river.NewClient(riverpgxv5.New(r.pool), &river.Config{
		Workers:       workers,
		Queues:        map[string]river.QueueConfig{r.Queue: {MaxWorkers: r.Concurrency}},
		FetchCooldown: time.Millisecond, // the default of 100 ms would cap the rate
		Logger:        slog.New(slog.DiscardHandler),
	})
	if err != nil {
		return err
	}

	completed, unsubscribe := c.SubscribeConfig(&river.SubscribeConfig{ChanSize: r.Jobs, Kinds: []river.EventKind{river.EventKindJobCompleted}})
	defer unsubscribe()
	if err := c.Start(context.WithoutCancel(ctx)); err != nil {
		return err
	}
	for {
		select {
		case event := <-completed:
			args := event.Job.EncodedArgs
			report(args[bytes.IndexAny(args, "0123456789"):])
		case <-ctx.Done():
			return nil
		}
	}
}

// complete stores the result of a job with its completion.
func (r riverQueue) complete(ctx context.Context, job *river.Job[riverArgs]) error {
	return pgx.BeginFunc(ctx, r.pool, func(tx pgx.Tx) error {
		if _, err := tx.Exec(ctx, "INSERT INTO results VALUES ($1, $2)", job.Args.Text[:numberDigits], result); err != nil {
			return err
		}
		_, err := river.JobCompleteTx[*riverpgxv5.Driver](ctx, tx, job)
		return err
	})
}
