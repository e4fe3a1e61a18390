package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

const (
	fencedWriters  = 64
	fencedKeys     = 5_000
	fencedDuration = 2 * time.Second
)

// runFences compares the rate of puts in the scope of a lock with that outside of it.
func runFences(ctx context.Context, o options) error {
	o.rounds = cmp.Or(o.rounds, 5)
	o.duration = cmp.Or(o.duration, fencedDuration)
	table := markdownTable{{"shards", "puts/s", "under a lock", "ratio (range)"}}
	for _, shards := range []int{1, 4} {
		free, fenced, err := measureFences(ctx, o, shards)
		if err != nil {
			return fmt.Errorf("%d shards: %w", shards, err)
		}
		ratio := ratioOf(fenced, free, throughput)
		table = append(table, []string{
			fmt.Sprint(shards),
			formatNumber(medianBy(free, throughput)),
			formatNumber(medianBy(fenced, throughput)),
			fmt.Sprintf("%s (%s–%s)", formatRatio(ratio.Median), formatRatio(ratio.Min), formatRatio(ratio.Max)),
		})
	}
	fmt.Print(table.compact())
	return nil
}

// measureFences interleaves rounds outside and inside the scope of one lock, on a new cluster.
func measureFences(ctx context.Context, o options, shards int) (free, fenced []sample, err error) {
	k, err := newKvd(o, filepath.Join(o.dir, fmt.Sprint("fences-", shards)), shards)
	if err != nil {
		return nil, nil, err
	}
	defer func() { err = errors.Join(err, k.nodes().kill()) }()
	if err := launch(ctx, k, fullPlan.settleTime); err != nil {
		return nil, nil, err
	}

	c, err := client.New(client.Config{Endpoints: k.endpoints})
	if err != nil {
		return nil, nil, err
	}
	defer func() { err = errors.Join(err, c.Close()) }()
	session, err := concurrency.NewSession(c)
	if err != nil {
		return nil, nil, err
	}
	defer func() { err = errors.Join(err, session.Close(ctx)) }()

	err = session.Mutex("leader").Do(ctx, func(scope context.Context, _ uint64) error {
		for range o.rounds {
			outside, err := measurePuts(ctx, c, o.duration)
			if err != nil {
				return err
			}
			inside, err := measurePuts(scope, c, o.duration)
			if err != nil {
				return err
			}
			free, fenced = append(free, outside), append(fenced, inside)
		}
		return nil
	})
	return free, fenced, err
}

// measurePuts runs the writers for one round. No put may fail.
func measurePuts(ctx context.Context, c *client.Client, duration time.Duration) (sample, error) {
	value := randomValue(valueSize)
	var puts atomic.Int64
	var writers errgroup.Group
	began := time.Now()
	for range fencedWriters {
		writers.Go(func() error {
			for time.Since(began) < duration {
				if _, err := c.Put(ctx, fmt.Sprint("k/", rand.N(fencedKeys)), value); err != nil {
					return err
				}
				puts.Add(1)
			}
			return nil
		})
	}
	err := writers.Wait()

	var s sample
	s.OpsPerSecond = float64(puts.Load()) / time.Since(began).Seconds()
	return s, err
}
