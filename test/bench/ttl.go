package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/bench"
)

const (
	// leasedKeysDivisor scales the numbers of keys down for systems that keep a lease per key in memory.
	leasedKeysDivisor = 10
	ttlLoadTime       = 10 * time.Second
	ttlValueSize      = 16
	// expirySamples is how many keys are polled to tell when all have expired.
	expirySamples = 200
)

// ttlParts are the measurements of runTTL. Each gets new clusters.
var ttlParts = []struct {
	name    string
	measure func(context.Context, options, lineup) (markdownTable, error)
}{
	{"cpu", measureTTLCost},
	{"memory", eachContender(measureTTLMemory, "keys", "puts/s", "peak memory per node")},
	{"pace", eachContender(measureExpiryPace, "puts/s", "a key is late by")},
	{"burst", eachContender(measureExpiryBurst, "keys", "gone after", "p99 before", "p99 meanwhile", "slowest put")},
}

// runTTL measures keys with a TTL. In etcd, each has a lease of its own.
func runTTL(ctx context.Context, o options) error {
	o.nodeArgs = append([]string{"--max-memory", "1Gi"}, o.nodeArgs...)
	for _, part := range ttlParts {
		if len(o.onlyRows) > 0 && !slices.Contains(o.onlyRows, part.name) {
			continue
		}

		var contenders lineup
		for _, name := range o.contenderNames() {
			c, err := startContender(ctx, o, name, o.shards, false /* etcdAPI */)
			if err != nil {
				return errors.Join(err, contenders.close(o))
			}
			contenders = append(contenders, c)
		}

		err := pause(ctx, startupTime)
		var table markdownTable
		if err == nil {
			table, err = part.measure(ctx, o, contenders)
		}
		if err := errors.Join(err, contenders.close(o)); err != nil {
			return fmt.Errorf("%s: %w", part.name, err)
		}
		fmt.Printf("\n%s\n\n%s", part.name, table.compact())
	}
	return nil
}

// eachContender returns a measurement with one row for each contender.
func eachContender(
	measure func(context.Context, options, *contender, target) ([]string, error), headings ...string,
) func(context.Context, options, lineup) (markdownTable, error) {
	return func(ctx context.Context, o options, contenders lineup) (markdownTable, error) {
		table := markdownTable{append([]string{"system"}, headings...)}
		for _, c := range contenders {
			t, err := c.sys.connectTarget(false /* unary */)
			if err != nil {
				return nil, err
			}
			cells, err := measure(ctx, o, c, t)

			// Its remaining work must not disturb the next contender.
			if err := errors.Join(err, t.close(), c.sys.nodes().kill()); err != nil {
				return nil, fmt.Errorf("%s: %w", c.name, err)
			}
			table = append(table, append([]string{c.name}, cells...))
		}
		return table, nil
	}
}

// ttlTarget is a target whose puts have a TTL.
type ttlTarget struct {
	target
	ttl func() time.Duration
}

func withTTL(t target, ttl time.Duration) ttlTarget {
	return ttlTarget{t, func() time.Duration { return ttl }}
}

// Put implements bench.Target.
func (t ttlTarget) Put(ctx context.Context, key string, value []byte) error {
	e, isEtcd := t.target.(*etcdTarget)
	if !isEtcd {
		_, err := t.target.(kvdTarget).KV.Put(ctx, key, value, client.WithTTL(t.ttl()))
		return err
	}

	lease, err := e.client().Grant(ctx, int64(t.ttl().Round(time.Second).Seconds()))
	if err == nil {
		_, err = e.client().Put(ctx, key, string(value), clientv3.WithLease(lease.ID))
	}
	return err
}

// newKeysLoad returns a load that puts each of n keys once.
func newKeysLoad(prefix string, n int) bench.Config {
	return loadEachOnce(bench.Config{Prefix: prefix, Keys: n, ValueSize: ttlValueSize})
}

// keysFor returns how many of n keys a contender gets.
func (o options) keysFor(c *contender, n int) int {
	if c.name != kvdName {
		n /= leasedKeysDivisor
	}
	if o.quick {
		n /= 10
	}
	return n
}

// measureCleanLoad is measureLoad for a load in which no request may fail.
func measureCleanLoad(ctx context.Context, c *contender, t bench.Target, cfg bench.Config) (sample, error) {
	s, err := measureLoad(ctx, c.sys, t, cfg)
	if err == nil && s.Errors > 0 {
		err = fmt.Errorf("%d requests failed: %v", s.Errors, s.ErrorSamples)
	}
	return s, err
}

// measureTTLCost interleaves puts of new keys with and without a TTL, and includes the CPU time of their checkpoints.
func measureTTLCost(ctx context.Context, o options, contenders lineup) (markdownTable, error) {
	plain, expiring := make(map[*contender][]sample), make(map[*contender][]sample)
	measure := func(c *contender, round int, hasTTL bool) error {
		t, err := c.sys.connectTarget(false /* unary */)
		if err != nil {
			return err
		}
		var load bench.Target = t
		samples := plain
		if hasTTL {
			load, samples = withTTL(t, time.Hour), expiring
		}

		s, err := measureCleanLoad(ctx, c, load, newKeysLoad(fmt.Sprintf("%d/%.1s/", round, fmt.Sprint(hasTTL)), o.keysFor(c, 300_000)))
		deferred, quietErr := waitQuiet(ctx, c.sys, quietWindow)
		s.DeferredCPU = float64(deferred.Microseconds()) / float64(max(s.Ops, 1))
		samples[c] = append(samples[c], s)
		return errors.Join(err, quietErr, t.close())
	}

	for round := range cmp.Or(o.rounds, 5) {
		for _, c := range contenders {
			ttlFirst := round%2 == 0
			if err := errors.Join(measure(c, round, ttlFirst), measure(c, round, !ttlFirst)); err != nil {
				return nil, fmt.Errorf("%s: %w", c.name, err)
			}
		}
	}

	table := markdownTable{{"system", "plain put", "put with a TTL", "ratio", "range"}}
	for _, c := range contenders {
		ratio := ratioOf(expiring[c], plain[c], totalServerCPU)
		table = append(table, []string{
			c.name,
			fmt.Sprintf("%.0f µs", medianBy(plain[c], totalServerCPU)),
			fmt.Sprintf("%.0f µs", medianBy(expiring[c], totalServerCPU)),
			fmt.Sprintf("%.2f", ratio.Median),
			fmt.Sprintf("%.2f–%.2f", ratio.Min, ratio.Max),
		})
	}
	return table, nil
}

// measureTTLMemory loads keys with a long TTL, and samples the anonymous memory of the nodes.
func measureTTLMemory(ctx context.Context, o options, c *contender, t target) ([]string, error) {
	loading, done := context.WithCancel(ctx)
	peaks := make(chan int64)
	go func() {
		var peak int64
		for pause(loading, 200*time.Millisecond) == nil {
			for _, n := range c.sys.nodes() {
				used, _ := n.usage() // measureLoad reports a node that has exited
				peak = max(peak, used.Anon)
			}
		}
		peaks <- peak
	}()

	s, err := measureCleanLoad(ctx, c, withTTL(t, 24*time.Hour), newKeysLoad("session/", o.keysFor(c, int(o.keys))))
	done()
	return []string{formatNumber(float64(s.Ops)), formatNumber(s.OpsPerSecond), formatMiB(<-peaks)}, err
}

// measureExpiryPace creates keys with the shortest TTL at the peak rate, and times the expiry of one more near the end.
func measureExpiryPace(ctx context.Context, _ options, c *contender, t target) ([]string, error) {
	const ttl = 2 * time.Second // etcd's minimum
	short := withTTL(t, ttl)
	var late time.Duration
	probed := make(chan error)
	go func() {
		err := errors.Join(pause(ctx, 2*ttlLoadTime), short.Put(ctx, "probe", nil))
		due := time.Now().Add(ttl)
		err = errors.Join(err, awaitGone(ctx, t, "probe"))
		late = time.Since(due)
		probed <- err
	}()

	cfg := newKeysLoad("rate/", 100_000_000)
	cfg.Total, cfg.Duration = 0, 2*ttlLoadTime+2*ttl
	s, err := measureCleanLoad(ctx, c, short, cfg)
	err = errors.Join(err, <-probed)
	return []string{formatNumber(s.OpsPerSecond), fmt.Sprintf("%.2f s", late.Seconds())}, err
}

// measureExpiryBurst makes a million keys expire at the same time, and measures other puts until they are gone.
func measureExpiryBurst(ctx context.Context, o options, c *contender, t target) ([]string, error) {
	keys := o.keysFor(c, millionKeys)
	s, err := measureCleanLoad(ctx, c, withTTL(t, time.Hour), newKeysLoad("trial/", keys/10))
	if err != nil {
		return nil, err
	}
	loadTime := time.Duration(float64(keys) / s.OpsPerSecond * float64(time.Second))
	due := time.Now().Add(2*loadTime + 2*ttlLoadTime)

	expiring := ttlTarget{t, func() time.Duration { return time.Until(due) }}
	if _, err := measureCleanLoad(ctx, c, expiring, newKeysLoad("burst/", keys)); err != nil {
		return nil, err
	}

	// A deadline is later than planned by the latency of its put. The samples must be last in the order of deadlines.
	last := ttlTarget{t, func() time.Duration { return time.Until(due) + 2*time.Second }}
	samples := make([]string, expirySamples)
	for i := range samples {
		samples[i] = fmt.Sprint("sample/", i)
		if err := last.Put(ctx, samples[i], nil); err != nil {
			return nil, err
		}
	}

	others := hotLoad(bench.Put, 64)
	others.Rate, others.Duration = expiryRate, ttlLoadTime
	if err := pause(ctx, time.Until(due)-ttlLoadTime); err != nil {
		return nil, err
	}
	before, err := measureCleanLoad(ctx, c, t, others)
	if err != nil {
		return nil, err
	}

	expiry, gone := context.WithCancelCause(ctx)
	go func() { gone(awaitGone(ctx, t, samples...)) }()
	others.Duration = time.Hour
	during, err := bench.Run(expiry, t, others)
	if cause := context.Cause(expiry); !errors.Is(cause, context.Canceled) {
		return nil, cause
	}
	return []string{
		formatNumber(float64(keys)),
		fmt.Sprintf("%.1f s", time.Since(due).Seconds()),
		formatLatency(before.Latency.P99),
		formatLatency(during.Latency.P99),
		formatLatency(during.Latency.Max),
	}, errors.Join(err, ctx.Err())
}

// awaitGone polls until none of the keys exists.
func awaitGone(ctx context.Context, t target, keys ...string) error {
	for len(keys) > 0 {
		exists, err := t.Get(ctx, keys[0])
		if err != nil {
			return err
		}
		if !exists {
			keys = keys[1:]
		} else if err := pause(ctx, 20*time.Millisecond); err != nil {
			return err
		}
	}
	return nil
}
