package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/kvd-io/kvd/cmd/kvctl/bench"
)

// plan has the number and the length of the measurements.
type plan struct {
	rounds                  int
	settleTime              time.Duration // pause after a cluster is ready
	warmUpTime, measureTime time.Duration // time for each row
	warmMillionKeys         time.Duration // the same for rows with a million keys. They need longer to fill memtables and caches.
	measureMillionKeys      time.Duration
}

var (
	fullPlan = plan{
		rounds: 3, settleTime: 3 * time.Second,
		warmUpTime: 2 * time.Second, measureTime: 8 * time.Second,
		warmMillionKeys: 5 * time.Second, measureMillionKeys: 15 * time.Second,
	}
	quickPlan = plan{
		rounds: 1, settleTime: 2 * time.Second,
		warmUpTime: time.Second, measureTime: 4 * time.Second,
		warmMillionKeys: 2 * time.Second, measureMillionKeys: 6 * time.Second,
	}
	// quickInterleavedPlan shortens the measurements instead of dropping rounds, because one round has no range.
	quickInterleavedPlan = plan{
		rounds:     3,
		warmUpTime: 300 * time.Millisecond, measureTime: time.Second,
		warmMillionKeys: 500 * time.Millisecond, measureMillionKeys: 2 * time.Second,
	}
)

// plan returns the plan for the flags.
func (o options) plan() plan { return o.choosePlan(quickPlan) }

// interleavedPlan is like plan, for the commands that interleave the systems row by row.
func (o options) interleavedPlan() plan { return o.choosePlan(quickInterleavedPlan) }

func (o options) choosePlan(quick plan) plan {
	p := fullPlan
	if o.quick {
		p = quick
	}
	if o.rounds > 0 {
		p.rounds = o.rounds
	}
	return p
}

func (p plan) durations(r row) (warm, measure time.Duration) {
	if r.load.Keys >= millionKeys {
		return p.warmMillionKeys, p.measureMillionKeys
	}
	return p.warmUpTime, p.measureTime
}

// sample is one measurement of a row on one system.
type sample struct {
	bench.Result
	// CPU time per operation, in microseconds, of the three servers together and of the load generator.
	ServerCPU, ClientCPU float64
	// BusiestCPU is the share of ServerCPU that the busiest node used. It limits a cluster whose nodes have their own hosts.
	BusiestCPU float64
	// DeferredCPU is the CPU time per operation, in microseconds, that the servers used after the load had ended.
	DeferredCPU float64
	// The number of checkpoints that kvd's replicas finished during the load, including its warm-up, and after it.
	Checkpoints, DeferredCheckpoints float64
	// StandbyCores is the CPU usage, in cores, of the other clusters during the measurement.
	StandbyCores float64
	// Faults is the number of major page faults of the servers per operation. 0 means that all reads were served from
	// the page cache.
	Faults float64

	// The deferred work of warm-up operations cannot be separated from the deferred work of Ops.
	warmUpOps int64
}

// setCosts divides the resources that the servers and the client used by the number of operations.
func (s *sample) setCosts(before, after usage, client time.Duration) {
	if s.Ops == 0 {
		return
	}
	ops := float64(s.Ops)
	s.ServerCPU, s.ClientCPU = float64((after.CPU-before.CPU).Microseconds())/ops, float64(client.Microseconds())/ops
	s.Faults = float64(after.Faults-before.Faults) / ops
}

// preload writes each key of cfg once, unless its prefix is in loaded.
func preload(ctx context.Context, o options, sys system, cfg bench.Config, loaded map[string]bool) error {
	cfg = loadEachOnce(cfg)
	if loaded[cfg.Prefix] {
		return nil
	}
	loaded[cfg.Prefix] = true

	t, err := sys.connectTarget(false)
	if err != nil {
		return err
	}
	res, err := bench.Run(ctx, t.loader(), cfg)
	err = errors.Join(err, t.close())
	if err != nil {
		return err
	}

	o.printProgress("  loaded %d keys in %.1f s\n", res.Ops, res.Seconds)
	if res.Errors > 0 {
		return fmt.Errorf("%d of %d puts failed: %v", res.Errors, cfg.Total, res.ErrorSamples)
	}
	return nil
}

// measureRow warms up an idle system and measures a row on it.
func measureRow(ctx context.Context, p plan, sys system, r row) (s sample, err error) {
	t, err := sys.connectTarget(r.unary)
	if err != nil {
		return s, err
	}
	defer func() { err = errors.Join(err, t.close()) }()

	warm, measure := p.durations(r)
	cfg := r.load
	if cfg.TxnShards > 0 {
		if many, ok := t.(sharded); ok {
			cfg.ShardOf, err = many.shardOf(ctx)
			if err != nil {
				return sample{}, err
			}
		} else {
			cfg.TxnShards = 0
		}
	}

	cfg.Seed, cfg.Duration = 1, warm
	warmed, err := bench.Run(ctx, t, cfg)
	if err != nil {
		return s, err
	}

	cfg.Seed, cfg.Duration = 2, measure
	s, err = measureLoad(ctx, sys, t, cfg)
	s.warmUpOps = warmed.Ops
	return s, err
}

// sharded is a target that spreads its keys over shards.
type sharded interface {
	shardOf(ctx context.Context) (func(key string) uint32, error)
}

// measureLoad runs a load, and divides the CPU time used during it by the number of operations.
func measureLoad(ctx context.Context, sys system, t bench.Target, cfg bench.Config) (s sample, err error) {
	before, err := sys.nodes().usage()
	if err != nil {
		return s, err
	}
	self := selfCPU()
	s.Result, err = bench.Run(ctx, t, cfg)
	if err != nil {
		return s, err
	}
	if err := ctx.Err(); err != nil {
		return s, err
	}
	after, err := sys.nodes().usage()
	if err != nil {
		return s, err
	}
	s.setCosts(before, after, selfCPU()-self)
	return s, sys.nodes().checkRunning()
}

// removeUnlessKept deletes a data directory, unless --keep is set.
func (o options) removeUnlessKept(dir string) error {
	if o.keep {
		return nil
	}
	return os.RemoveAll(dir)
}
