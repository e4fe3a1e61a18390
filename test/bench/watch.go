package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/bench"
)

// watchCount is the number of watches in each measurement with watches.
const watchCount = 100

// watchShape describes the watches of one measurement.
type watchShape struct {
	label    string
	watchers int
	prefix   func(i int) string
	fanOut   int // number of watches that receive an event
}

var watchShapes = []watchShape{
	{label: "nobody watches"},
	{label: "each of 100 watches a hundredth of the keys", watchers: watchCount, fanOut: 1, prefix: func(i int) string { return fmt.Sprintf("bench/%02d", i) }},
	{label: "each of 100 watches all keys", watchers: watchCount, fanOut: watchCount, prefix: func(int) string { return "bench/" }},
}

// watcher is a target that can watch a prefix. watch adds the number of events to received until ctx ends.
type watcher interface {
	watch(ctx context.Context, prefix string, received *atomic.Int64) error
}

func (t kvdTarget) watch(ctx context.Context, prefix string, received *atomic.Int64) error {
	for u, err := range t.KV.Watch(ctx, client.Prefix(prefix)) {
		if err != nil {
			return err
		}
		received.Add(int64(len(u.Events)))
	}
	return nil
}

func (t *etcdTarget) watch(ctx context.Context, prefix string, received *atomic.Int64) error {
	for resp := range t.clients[0].Watch(ctx, prefix, clientv3.WithPrefix()) {
		if err := resp.Err(); err != nil {
			return err
		}
		received.Add(int64(len(resp.Events)))
	}
	return ctx.Err()
}

// watchResult is the result of one measurement.
type watchResult struct {
	sample
	eventsPerSecond float64       // events received during the load
	putRatio        float64       // throughput of puts, relative to the measurements without watches before and after
	lag             time.Duration // time from the end of the load until the last event arrived
	missing         int64         // events that had not arrived when the wait ended
}

// runWatch measures how much watches slow down writes.
func runWatch(ctx context.Context, o options) error {
	o.systems = o.systemsOrDefault(etcdName, kvdName)
	p := o.plan()
	t := markdownTable{{"256 clients put, and", "system", "puts/s", "of those without watches", "events/s", "last event after", "CPU us/put"}}
	for _, kind := range o.systems {
		lines, err := measureWatches(ctx, o, p, kind)
		if err != nil {
			return fmt.Errorf("%s: %w", kind, err)
		}
		t = append(t, lines...)
	}
	fmt.Printf("\nall watches in one process with the 256 clients; CPU: the three servers + the clients\n\n")
	if err := t.print(os.Stdout); err != nil {
		return err
	}
	return measureCache(ctx, o, p)
}

// cacheTarget reads from a client.Cache.
type cacheTarget struct {
	kvdTarget
	cache *client.Cache
}

func (t cacheTarget) Get(_ context.Context, key string) (bool, error) {
	_, found := t.cache.Get(key)
	return found, nil
}

// measureCache compares reads from a cache with reads from the cluster.
func measureCache(ctx context.Context, o options, p plan) (err error) {
	dir := filepath.Join(o.dir, "cache")
	sys, err := newSystem(kvdName, o, dir, o.shards)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, sys.nodes().kill(), o.removeUnlessKept(dir)) }()
	if err := launch(ctx, sys, p.settleTime); err != nil {
		return err
	}
	if err := preload(ctx, o, sys, bench.Config{}, map[string]bool{}); err != nil {
		return err
	}

	t, err := sys.connectTarget(false)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, t.close()) }()

	began := time.Now()
	kv := t.(kvdTarget)
	cache, err := kv.KV.NewCache(ctx, "bench/")
	if err != nil {
		return err
	}
	defer cache.Close()
	loaded := time.Since(began)

	lines := markdownTable{{"256 clients get", "gets/s", "CPU us/get"}}
	for _, from := range []struct {
		label  string
		target bench.Target
	}{{"from the cluster", t}, {"from a cache", cacheTarget{kv, cache}}} {
		cfg := hotLoad(bench.Get, 256)
		cfg.Seed, cfg.Duration = 1, p.measureTime
		s, err := measureLoad(ctx, sys, from.target, cfg)
		if err != nil {
			return err
		}
		lines = append(lines, []string{from.label, formatNumber(s.OpsPerSecond), fmt.Sprintf("%.1f + %.1f", s.ServerCPU, s.ClientCPU)})
	}

	fmt.Printf("\na cache of %d keys, loaded in %v, %v old at most\n\n", cache.Len(), loaded.Round(time.Millisecond), cache.Staleness().Round(time.Millisecond))
	return lines.print(os.Stdout)
}

func measureWatches(ctx context.Context, o options, p plan, kind string) (lines [][]string, err error) {
	dir := filepath.Join(o.dir, "watch-"+kind)
	sys, err := newSystem(kind, o, dir, o.shards)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, sys.nodes().kill(), o.removeUnlessKept(dir)) }()
	if err := launch(ctx, sys, p.settleTime); err != nil {
		return nil, err
	}
	if err := preload(ctx, o, sys, bench.Config{}, map[string]bool{}); err != nil {
		return nil, err
	}

	// kvd moves written keys from the log into data files later, which costs about as much as the writes. Without this
	// first load, the first round would not have that cost and would be the fastest.
	if _, err := measureWatched(ctx, p, sys, watchShapes[0]); err != nil {
		return nil, fmt.Errorf("warm up: %w", err)
	}

	rounds := make([][]watchResult, len(watchShapes)) // by shape
	measure := func(i int) (watchResult, error) {
		w, err := measureWatched(ctx, p, sys, watchShapes[i])
		if err != nil {
			return w, fmt.Errorf("%s: %w", watchShapes[i].label, err)
		}
		rounds[i] = append(rounds[i], w)
		return w, nil
	}

	before, err := measure(0)
	if err != nil {
		return nil, err
	}
	for range p.rounds {
		for i := 1; i < len(watchShapes); i++ {
			if _, err := measure(i); err != nil {
				return nil, err
			}
			after, err := measure(0)
			if err != nil {
				return nil, err
			}

			// The speed of the machine changes over time, so compare with the mean of the measurements before and
			// after.
			w := &rounds[i][len(rounds[i])-1]
			w.putRatio = 2 * w.OpsPerSecond / (before.OpsPerSecond + after.OpsPerSecond)
			o.printProgress("  %v\n", w.line(watchShapes[i], kind))
			before = after
		}
	}

	for i := range rounds[0] {
		rounds[0][i].putRatio = 1
	}
	for i, shape := range watchShapes {
		lines = append(lines, medianRound(rounds[i]).line(shape, kind))
	}
	return lines, nil
}

// medianRound returns the round with the median putRatio.
func medianRound(rounds []watchResult) watchResult {
	slices.SortFunc(rounds, func(a, b watchResult) int {
		return cmp.Or(cmp.Compare(a.putRatio, b.putRatio), cmp.Compare(a.OpsPerSecond, b.OpsPerSecond))
	})
	return rounds[len(rounds)/2]
}

func (w watchResult) line(shape watchShape, kind string) []string {
	after := "-"
	if shape.watchers > 0 {
		after = w.lag.Round(time.Millisecond).String()
	}
	if w.missing > 0 {
		after = fmt.Sprintf("%d had not arrived after %s", w.missing, after)
	}
	return []string{
		shape.label, kind, formatNumber(w.OpsPerSecond), fmt.Sprintf("%.2f", w.putRatio), formatNumber(w.eventsPerSecond), after,
		fmt.Sprintf("%.0f + %.0f", w.ServerCPU, w.ClientCPU),
	}
}

// eventWait is how long the last events may take to arrive after a put.
const eventWait = 30 * time.Second

func measureWatched(ctx context.Context, p plan, sys system, shape watchShape) (res watchResult, err error) {
	t, err := sys.connectTarget(false)
	if err != nil {
		return res, err
	}
	defer func() { err = errors.Join(err, t.close()) }()

	watchCtx, stop := context.WithCancel(ctx)
	var received atomic.Int64
	var watchers sync.WaitGroup
	failed := make(chan error, shape.watchers)
	defer func() {
		stop()
		watchers.Wait()
	}()
	for i := range shape.watchers {
		watchers.Go(func() {
			if err := t.(watcher).watch(watchCtx, shape.prefix(i), &received); err != nil && watchCtx.Err() == nil {
				failed <- err
			}
		})
	}

	if _, err := waitIdle(ctx, sys); err != nil {
		return res, err
	}
	cfg := hotLoad(bench.Put, 256)
	cfg.Seed, cfg.Duration = 1, p.warmUpTime
	warmUp, err := bench.Run(ctx, t, cfg)
	if err != nil {
		return res, err
	}

	before := received.Load()
	cfg.Seed, cfg.Duration = 2, p.measureTime
	res.sample, err = measureLoad(ctx, sys, t, cfg)
	if err != nil {
		return res, err
	}
	ended := time.Now()
	res.eventsPerSecond = float64(received.Load()-before) / res.Seconds

	due := (warmUp.Ops + res.Ops) * int64(shape.fanOut)
	for received.Load() < due && time.Since(ended) < eventWait {
		select {
		case err := <-failed:
			return res, err
		case <-time.After(time.Millisecond):
		}
	}
	res.lag, res.missing = time.Since(ended), max(due-received.Load(), 0)
	return res, nil
}
