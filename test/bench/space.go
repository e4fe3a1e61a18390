package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/kvd-io/kvd/cmd/kvctl/bench"
)

const (
	spaceValueSize = 8 << 10
	spacePrefix    = "space/"
	spacePage      = 500 // keys
	// spaceTime is how long each kind of call is measured.
	spaceTime    = 10 * time.Second
	spaceClients = 64
	// maxEtcdSize is the largest database that etcd's manual recommends.
	maxEtcdSize = 8 << 30
)

// spaceSizes are the total sizes of the values at which the keyspace is measured. --quick uses a hundredth of them.
var spaceSizes = []int64{2 << 30, 8 << 30, 12 << 30}

// runSpace measures a growing keyspace for etcd clients.
func runSpace(ctx context.Context, o options) error {
	for _, name := range o.onlyRows {
		if !slices.ContainsFunc(spaceSizes, func(size int64) bool { return fmt.Sprint(size>>30) == name }) {
			return fmt.Errorf("--only: there is no row %q: 2, 8 or 12", name)
		}
	}
	o.etcdQuota = 2 * maxEtcdSize
	t := markdownTable{{"system", "values", "loaded at", "get", "put", "list in pages", "heap, 3 nodes", "on disk, 3 nodes", "restart", "new disk"}}
	for _, kind := range o.systemsOrDefault(etcdName, kvdName) {
		lines, err := measureSpace(ctx, o, kind)
		if err != nil {
			return fmt.Errorf("%s: %w", kind, err)
		}
		t = append(t, lines...)
	}
	fmt.Printf("\none keyspace, values of %d KiB, by etcd's client; %d clients get and put for %v each, p50 and p99\n\n",
		spaceValueSize>>10, spaceClients, spaceTime)
	return t.print(os.Stdout)
}

func measureSpace(ctx context.Context, o options, kind string) (lines markdownTable, err error) {
	dir := filepath.Join(o.dir, kind+"-space")
	sys, err := newSystem(kind, o, dir, 1)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, sys.nodes().kill(), o.removeUnlessKept(dir)) }()

	if k, ok := sys.(*kvd); ok {
		k.serveEtcd()
	}
	if err := launch(ctx, sys, time.Second); err != nil {
		return nil, err
	}

	loaded := int64(0)
	for _, size := range spaceSizes {
		if kind == etcdName && size > maxEtcdSize {
			break
		}
		if len(o.onlyRows) > 0 && !slices.Contains(o.onlyRows, fmt.Sprint(size>>30)) {
			continue
		}
		if o.quick {
			size /= 100
		}

		line, err := measureSpaceStep(ctx, o, sys, loaded/spaceValueSize, size/spaceValueSize)
		if err != nil {
			return lines, err
		}
		loaded = size
		o.printProgress("  %v\n", line)
		lines = append(lines, line)
	}
	return lines, nil
}

// measureSpaceStep increases the number of keys from one number to another, and measures the keyspace.
func measureSpaceStep(ctx context.Context, o options, sys system, from, to int64) (line []string, err error) {
	t, err := new(etcd).connect(1, etcdEndpoints(sys))
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, t.close()) }()

	// Each step has its own prefix, because a load writes all keys below its prefix.
	step := bench.Config{Prefix: fmt.Sprintf("%s%d/", spacePrefix, to), Keys: int(to - from), KeySize: loadKeySize, ValueSize: spaceValueSize}
	load, err := bench.Run(ctx, t.loader(), loadEachOnce(step))
	if err == nil && load.Errors > 0 {
		err = fmt.Errorf("%d keys were not loaded: %v", load.Errors, load.ErrorSamples)
	}
	if err != nil {
		return nil, err
	}
	if _, err := waitIdle(ctx, sys); err != nil {
		return nil, err
	}

	line = []string{sys.name(), formatMiB(to * spaceValueSize), fmt.Sprintf("%.0f MiB/s", float64((to-from)*spaceValueSize>>20)/load.Seconds)}
	for _, op := range []string{bench.Get, bench.Put} {
		step.Operation = op
		step.Clients = spaceClients
		step.Duration = spaceTime
		res, err := bench.Run(ctx, t, step)
		if err != nil {
			return nil, err
		}
		line = append(line, fmt.Sprintf("%s/s, %s, %s", formatNumber(res.OpsPerSecond), formatLatency(res.Latency.P50), formatLatency(res.Latency.P99)))
	}

	listed, err := listPages(ctx, t.clients[0])
	if err != nil {
		return nil, err
	}
	used, err := sys.nodes().usage()
	if err != nil {
		return nil, err
	}
	disk, err := diskUse(sys.dir())
	if err != nil {
		return nil, err
	}
	line = append(line, listed, formatMiB(used.Anon), formatMiB(disk))

	o.printProgress("  %v, restarting\n", line)
	restartTime, err := restart(ctx, sys, nodes.stop)
	if errors.Is(err, context.DeadlineExceeded) && ctx.Err() == nil {
		return append(line, "over "+readyWait.String(), ""), nil
	}
	if err != nil {
		return nil, err
	}
	line = append(line, restartTime.String(), "")

	if k, ok := sys.(*kvd); ok {
		last := k.processes[clusterSize-1]
		if err := errors.Join(last.stop(), os.RemoveAll(last.dataDir)); err != nil {
			return nil, err
		}
		line[len(line)-1], _, err = k.measureHealing(ctx, last, last.start)
		if err != nil {
			return nil, err
		}
	}
	return line, nil
}

// listPages lists all keys with their values in pages, as Kubernetes does, and returns the speed.
func listPages(ctx context.Context, c *clientv3.Client) (string, error) {
	began := time.Now()
	bytes := 0
	key := spacePrefix
	revision := int64(0)
	for {
		resp, err := c.Get(ctx, key, clientv3.WithRange(clientv3.GetPrefixRangeEnd(spacePrefix)), clientv3.WithLimit(spacePage), clientv3.WithRev(revision))
		if err != nil {
			return "", err
		}
		for _, kv := range resp.Kvs {
			bytes += len(kv.Value)
		}
		if !resp.More {
			return fmt.Sprintf("%.0f MiB/s", float64(bytes>>20)/time.Since(began).Seconds()), nil
		}
		key, revision = string(resp.Kvs[len(resp.Kvs)-1].Key)+"\x00", resp.Header.Revision
	}
}
