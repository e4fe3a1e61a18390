package main

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"time"
)

// Names of contenders, in addition to etcdName and kvdName.
const (
	baselineName  = "baseline"  // the binary of --baseline
	defaultName   = "default"   // kvd without --shards
	reshardedName = "resharded" // kvd with the number of shards of a row
)

// startupTime is how long a new kvd node runs with the higher GOMAXPROCS that it uses to read its files.
const startupTime = 10 * time.Second

// contender is a running cluster in a comparison.
type contender struct {
	name    string
	sys     system
	started time.Time
	loaded  map[string]bool // see preload
	unlock  func()          // releases the data files from the page cache

	workload    fleetWorkload // the current row's workload
	checkpoints float64       // the count that newCheckpoints last saw
}

func (o options) contenderNames() []string {
	names := slices.Clone(o.systemsOrDefault(etcdName, kvdName))
	if i := slices.Index(names, kvdName); i >= 0 && o.withDefaultLayout {
		names = slices.Insert(names, i, defaultName)
	}
	if o.baselineBinary != "" {
		names = append(names, baselineName)
	}
	return names
}

// startContender starts a cluster and waits until it is ready. With etcdAPI, it is ready for etcd's benchmark tool.
func startContender(ctx context.Context, o options, name string, shards int, etcdAPI bool) (*contender, error) {
	switch name {
	case baselineName:
		o.kvdBinary = o.baselineBinary
	case defaultName:
		shards = 0
	}

	// etcd keeps the history of all rows and rounds, which can exceed its default quota.
	o.etcdQuota = 8 << 30
	sys, err := newSystem(name, o, filepath.Join(o.dir, fmt.Sprintf("%s-%d", name, shards)), shards)
	if err != nil {
		return nil, err
	}
	if k, ok := sys.(*kvd); ok && etcdAPI {
		k.serveEtcd()
	}

	c := &contender{name: name, sys: sys, started: time.Now(), loaded: make(map[string]bool)}
	err = launch(ctx, sys, 0)
	c.unlock = keepWarm(ctx, o, sys)
	if err == nil && etcdAPI {
		err = writeRangeKey(ctx, etcdEndpoints(sys))
	}
	if err != nil {
		return nil, errors.Join(err, c.close(o))
	}
	return c, nil
}

// keepWarm locks the data files in the page cache. That needs privileges, so a failure is only a warning: the report
// shows whether page faults affected the results.
func keepWarm(ctx context.Context, o options, sys system) (unlock func()) {
	warn := func(err error) {
		if err != nil {
			o.printProgress("warning: the page cache of %s may be cold: %v\n", sys.name(), err)
		}
		if err != nil && !o.json {
			fmt.Printf("The data files of %s were not locked in the page cache.\n\n", sys.name())
		}
	}
	lock, err := lockDataFiles(ctx, sys.nodes())
	if err != nil {
		warn(err)
		return func() {}
	}
	return func() { warn(lock.unlock()) }
}

func (c *contender) close(o options) error {
	c.unlock()
	return errors.Join(c.sys.nodes().kill(), o.removeUnlessKept(c.sys.dir()))
}

// prepare loads the keys of a row, and leaves the cluster idle.
func (c *contender) prepare(ctx context.Context, o options, r row) (err error) {
	switch {
	case r.tool != nil:
		err = r.tool.preload(ctx, c.sys)
	case r.fleet != nil:
		c.workload, err = r.fleet.preload(ctx, o, c.sys)
	default:
		err = preload(ctx, o, c.sys, r.preload, c.loaded)
	}
	if err != nil {
		return fmt.Errorf("%s: %w", c.name, err)
	}
	if err := pause(ctx, startupTime-time.Since(c.started)); err != nil {
		return err
	}
	_, err = waitQuiet(ctx, c.sys, quietWindow)
	return err
}

// measure runs one round of a row, and leaves the cluster idle. standby has the nodes of the other clusters.
func (c *contender) measure(ctx context.Context, o options, r row, standby nodes) (s sample, err error) {
	if _, err := c.newCheckpoints(ctx); err != nil {
		return s, err
	}

	others, err := standby.observeCPU(func() (err error) {
		switch {
		case r.tool != nil:
			s, err = r.tool.measure(ctx, o, c.sys)
		case r.fleet != nil:
			s, err = r.fleet.measure(ctx, o, c.sys, c.workload)
		default:
			s, err = measureRow(ctx, o.interleavedPlan(), c.sys, r)
		}
		return err
	})
	if err != nil {
		return s, err
	}
	s.StandbyCores = others.cores()
	s.Checkpoints, err = c.newCheckpoints(ctx)
	if err != nil {
		return s, err
	}

	ended := time.Now()
	deferred, err := waitQuiet(ctx, c.sys, quietWindow)
	if err != nil {
		return s, err
	}
	s.DeferredCPU = float64(deferred.Microseconds()) / float64(max(1, s.warmUpOps+s.Ops))
	s.DeferredCheckpoints, err = c.newCheckpoints(ctx)
	if err != nil {
		return s, err
	}

	o.printProgress("  %-9s %7.0f/s  p50 %6.0f µs  p99 %7.0f µs  CPU µs/op: %6.1f, deferred %5.1f in %.1f s, client %5.1f  standby %.2f cores  errors %d\n",
		c.name, s.OpsPerSecond, s.Latency.P50, s.Latency.P99, s.ServerCPU, s.DeferredCPU, time.Since(ended).Seconds(), s.ClientCPU, s.StandbyCores, s.Errors)
	return s, nil
}

// newCheckpoints returns how many checkpoints kvd has finished since the last call.
func (c *contender) newCheckpoints(ctx context.Context) (float64, error) {
	k, ok := c.sys.(*kvd)
	if !ok {
		return 0, nil
	}

	previous := c.checkpoints
	c.checkpoints = 0
	for _, addr := range k.httpAddrs {
		count, err := scrapeSum(ctx, addr, "kvd_store_checkpoint_seconds_count")
		if err != nil {
			return 0, err
		}
		c.checkpoints += count
	}
	return c.checkpoints - previous, nil
}

// lineup has the clusters of a comparison.
type lineup []*contender

func (cs lineup) nodesExcept(excluded *contender) (others nodes) {
	for _, c := range cs {
		if c != excluded {
			others = append(others, c.sys.nodes()...)
		}
	}
	return others
}

func (cs lineup) close(o options) (err error) {
	for _, c := range cs {
		err = errors.Join(err, c.close(o))
	}
	return err
}
