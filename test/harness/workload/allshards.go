package workload

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/history"
)

// AllShardsWriter returns a function that concurrently writes one key on each shard that now owns slots.
func AllShardsWriter(ctx context.Context, cl *client.Client, disturbed history.Resources) (write func(context.Context) error, err error) {
	m, err := cl.Admin().ClusterMap(ctx)
	if err != nil {
		return nil, fmt.Errorf("get the cluster map: %w", err)
	}

	// A test cluster has few shards, so each owns some of these keys.
	const candidates = 1000
	keys := make(map[uint32]string) // by shard
	for i := range candidates {
		key := fmt.Sprint("probe", i)
		keys[m.Owners[slot.Of([]byte(key))]] = key
	}

	return func(ctx context.Context) error {
		var puts sync.WaitGroup
		var mu sync.Mutex // guards errs
		var errs error
		for shard, key := range keys {
			puts.Go(func() {
				if err := putUntilKnown(ctx, cl, key, disturbed); err != nil {
					mu.Lock()
					defer mu.Unlock()
					errs = errors.Join(errs, fmt.Errorf("shard %d: %w", shard, err))
				}
			})
		}
		puts.Wait()
		return errs
	}, nil
}

// putUntilKnown repeats a put that has outlasted the shard's dedupe records, which some tests keep for only a few seconds.
func putUntilKnown(ctx context.Context, cl *client.Client, key string, disturbed history.Resources) error {
	for {
		// The caller bounds the delay itself.
		_, err := cl.Put(ctx, key, nil)
		if !disturbed.Excuses(history.Current, errors.Join(err, history.ErrProvoked)) || ctx.Err() != nil {
			return err
		}
	}
}
