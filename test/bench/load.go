package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/kvd-io/kvd/cmd/kvctl/bench"
)

const (
	// loadSteps is the number of lines in the table of a load.
	loadSteps = 20
	// loadRest is the time for background work after a load.
	loadRest = 15 * time.Second
	// loadQuota is the size limit of etcd's database. The default of 2 GiB is too small for the load.
	loadQuota   = 16 << 30
	loadKeySize = 24
)

// runLoad measures how fast many keys with values of 256 bytes are loaded.
func runLoad(ctx context.Context, o options) error {
	o.etcdQuota = loadQuota
	for _, kind := range o.systemsOrDefault(kvdName) {
		if err := loadSystem(ctx, o, kind); err != nil {
			return fmt.Errorf("%s: %w", kind, err)
		}
	}
	return nil
}

func (o options) systemsOrDefault(kinds ...string) []string {
	if o.systems == nil {
		return kinds
	}
	return o.systems
}

func loadSystem(ctx context.Context, o options, kind string) (err error) {
	dir := filepath.Join(o.dir, kind+"-load")
	sys, err := newSystem(kind, o, dir, o.shards)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, sys.nodes().kill(), o.removeUnlessKept(dir)) }()
	if err := launch(ctx, sys, time.Second); err != nil {
		return err
	}

	w := &loadMonitor{
		sys:   sys,
		o:     o,
		keys:  o.keys,
		table: markdownTable{{"keys", "seconds", "puts/s", "resident, 3 nodes", "of it heap", "on disk, 3 nodes", "written, 3 nodes"}},
	}
	res, err := loadKeys(ctx, o, sys, "load/", o.keys, w.onProgress)
	if err != nil {
		return err
	}

	elapsed := time.Duration(res.Seconds * float64(time.Second))
	w.addLine(res.Ops, elapsed)
	if err := pause(ctx, loadRest); err != nil {
		return err
	}
	w.addLine(res.Ops, elapsed+loadRest)
	if w.err != nil {
		return w.err
	}

	fmt.Printf("\n%s: %d keys of %d + %d bytes, %d clients: %.0f puts/s over all, p50 %s, p99 %s, errors %d\n\n", kind,
		res.Ops, loadKeySize, bigValueSize, o.clients, res.OpsPerSecond, formatLatency(res.Latency.P50), formatLatency(res.Latency.P99), res.Errors)
	if err := w.table.print(os.Stdout); err != nil {
		return err
	}

	user := float64(clusterSize*(loadKeySize+bigValueSize)) * float64(res.Ops)
	fmt.Printf("\nper replica and byte of user data, after %s of rest: %.2f bytes written, %.2f bytes on disk\n",
		loadRest, float64(w.lastUsage.Written)/user, float64(w.disk)/user)
	return nil
}

// loadKeys writes n keys with the prefix, each once.
func loadKeys(ctx context.Context, o options, sys system, prefix string, n int64, progress func(bench.Progress)) (bench.Result, error) {
	t, err := sys.connectTarget(false)
	if err != nil {
		return bench.Result{}, err
	}
	cfg := loadEachOnce(bench.Config{Prefix: prefix, Keys: int(n), KeySize: loadKeySize, ValueSize: bigValueSize})
	cfg.Clients, cfg.Progress = o.clients, progress
	res, err := bench.Run(ctx, t, cfg)
	err = errors.Join(err, t.close(), ctx.Err(), sys.nodes().checkRunning())
	if err != nil {
		return res, err
	}
	if res.Errors > 0 {
		o.printProgress("load: %d puts failed: %v\n", res.Errors, res.ErrorSamples)
	}
	return res, nil
}

// loadMonitor adds a line to the table at each step of a load.
type loadMonitor struct {
	sys   system
	o     options
	keys  int64
	table markdownTable
	err   error

	lastUsage usage
	disk      int64
	lastKeys  int64
	lastTime  time.Duration
}

func (w *loadMonitor) onProgress(p bench.Progress) {
	if p.Done-w.lastKeys >= w.keys/loadSteps {
		w.addLine(p.Done, p.Elapsed)
	}
}

func (w *loadMonitor) addLine(done int64, elapsed time.Duration) {
	u, err := w.sys.nodes().usage()
	if err != nil {
		w.err = errors.Join(w.err, err)
		return
	}
	disk, err := diskUse(w.sys.dir())
	if err != nil {
		w.err = errors.Join(w.err, err)
		return
	}

	rate := "at rest"
	if done > w.lastKeys {
		rate = formatNumber(float64(done-w.lastKeys) / (elapsed - w.lastTime).Seconds())
	}
	w.table = append(w.table, []string{
		formatNumber(float64(done)), fmt.Sprintf("%.0f", elapsed.Seconds()), rate, formatMiB(u.RSS), formatMiB(u.Anon), formatMiB(disk), formatMiB(u.Written),
	})
	w.o.printProgress("  %s keys in %.0f s, %s puts/s, resident %s (heap %s), on disk %s\n",
		formatNumber(float64(done)), elapsed.Seconds(), rate, formatMiB(u.RSS), formatMiB(u.Anon), formatMiB(disk))

	w.lastUsage = u
	w.disk = disk
	w.lastKeys = done
	w.lastTime = elapsed
}
