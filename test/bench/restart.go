package main

import (
	"context"
	"errors"
	"time"

	"github.com/kvd-io/kvd/cmd/kvctl/bench"
)

// restartBurst is the length of a load right before the nodes are killed. Its writes are only in the log, and not in a
// checkpoint yet.
const restartBurst = 3 * time.Second

func runBurst(ctx context.Context, sys system) error {
	t, err := sys.connectTarget(false)
	if err != nil {
		return err
	}
	cfg := hotLoad(bench.Put, 256)
	cfg.Duration = restartBurst
	_, err = bench.Run(ctx, t, cfg)
	return errors.Join(err, t.close(), ctx.Err())
}

// restart stops all nodes with the function `stop`, and returns how long they take to serve again.
func restart(ctx context.Context, sys system, stop func(nodes) error) (time.Duration, error) {
	if err := stop(sys.nodes()); err != nil {
		return 0, err
	}
	begin := time.Now()
	if err := launch(ctx, sys, 0); err != nil {
		return 0, err
	}
	return time.Since(begin).Round(10 * time.Millisecond), nil
}
