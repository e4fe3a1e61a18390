package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/bench"
)

const (
	// The cluster grows from shardsBefore to shardsAfter shards.
	shardsBefore, shardsAfter = 4, 8
	// steadyTime is how long puts are measured before the change. movesPoll is the time between two checks whether the
	// change is complete.
	steadyTime = 20 * time.Second
	movesPoll  = 200 * time.Millisecond
)

// runMoves measures how long a cluster takes to double its shards, and the latency of puts meanwhile.
func runMoves(ctx context.Context, o options) (err error) {
	o.keys = min(o.keys, millionKeys)
	if o.quick {
		o.keys = min(o.keys, hotKeyCount)
	}

	dir := filepath.Join(o.dir, "kvd-moves")
	sys, err := newSystem(kvdName, o, dir, shardsBefore)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, sys.nodes().kill(), o.removeUnlessKept(dir)) }()
	if err := launch(ctx, sys, time.Second); err != nil {
		return err
	}

	if err := loadKeys(ctx, o, sys); err != nil {
		return err
	}
	if _, err := waitIdle(ctx, sys); err != nil {
		return err
	}

	cl, err := client.New(client.Config{Endpoints: sys.(*kvd).endpoints})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, cl.Close()) }()

	before, err := putUntilDone(ctx, o, sys, func(context.Context) error { return pause(ctx, steadyTime) })
	if err != nil {
		return err
	}

	var elapsed time.Duration
	during, err := putUntilDone(ctx, o, sys, func(ctx context.Context) error {
		began := time.Now()
		defer func() { elapsed = time.Since(began) }()
		return addShards(ctx, cl, shardsAfter-shardsBefore)
	})
	if err != nil {
		return err
	}

	fmt.Printf("\n%s keys of %d + %d bytes, %d puts a second; from %d to %d shards\n\n",
		formatNumber(float64(o.keys)), loadKeySize, bigValueSize, pacedRate, shardsBefore, shardsAfter)
	return markdownTable{
		{"", "time", "errors", "p50 of puts", "p99", "p99.9", "longest"},
		movesLine("alone", steadyTime, before), movesLine("while slots move", elapsed, during),
	}.print(os.Stdout)
}

func movesLine(label string, elapsed time.Duration, res bench.Result) []string {
	l := res.Latency
	return []string{label, formatSeconds(elapsed), fmt.Sprint(res.Errors), formatLatency(l.P50), formatLatency(l.P99), formatLatency(l.P999), formatLatency(l.Max)}
}

// putUntilDone makes puts at a steady rate until the function `do` returns.
func putUntilDone(ctx context.Context, o options, sys system, do func(context.Context) error) (res bench.Result, err error) {
	t, err := sys.connectTarget(false)
	if err != nil {
		return res, err
	}
	defer func() { err = errors.Join(err, t.close()) }()

	putCtx, stop := context.WithCancel(ctx)
	done := make(chan error, 1)
	go func() {
		defer stop()
		done <- do(ctx)
	}()

	res, err = bench.Run(putCtx, t, bench.Config{
		Operation: bench.Put,
		Clients:   pacedClients,
		Rate:      pacedRate,
		Duration:  time.Hour,
		Prefix:    "load/",
		Keys:      int(o.keys),
		KeySize:   loadKeySize,
		ValueSize: bigValueSize,
	})
	if putCtx.Err() != nil {
		err = nil // the run ends by cancellation
	}
	return res, errors.Join(err, <-done, ctx.Err(), sys.nodes().checkRunning())
}

// addShards adds shards, and waits until they have received their slots.
func addShards(ctx context.Context, cl *client.Client, n int) error {
	if _, _, err := cl.Admin().Reshard(ctx, client.ShardChange{Add: n}, false); err != nil {
		return err
	}
	for {
		state, err := cl.Admin().Members(ctx)
		if err != nil {
			return err
		}
		if !slices.ContainsFunc(state.Open, func(m client.Move) bool { return m.ToShard > 0 }) {
			return nil
		}
		if err := pause(ctx, movesPoll); err != nil {
			return err
		}
	}
}
