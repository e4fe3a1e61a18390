package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/cmd/kvctl/bench"
)

const (
	// verifyBytes is the size of the values on each node for the restarts, and scrubBytes for the throughput. --quick uses
	// a hundredth of each.
	verifyBytes = 12 << 30
	scrubBytes  = 1 << 30

	scrubRoundTime = 10 * time.Second
	scrubRounds    = 3
)

// scrubRates are the settings that runScrub compares. The first one is the reference.
var scrubRates = []struct{ name, interval string }{
	{"off", "100000h"},
	{"as 12 GiB per hour", "5m"},
	{"without a break", "1s"},
}

// runScrub measures restarts with large data files, and what the scrub costs.
func runScrub(ctx context.Context, o options) error {
	if o.rounds == 0 {
		o.rounds = scrubRounds
	}
	parts := []struct {
		name    string
		bytes   int64
		binary  string // loads the data
		measure func(context.Context, options, *kvd) (markdownTable, error)
	}{
		{"throughput", scrubBytes, o.kvdBinary, measureScrubCost},
		{"restarts", verifyBytes, cmp.Or(o.baselineBinary, o.kvdBinary), measureLargeRestarts},
	}

	for _, part := range parts {
		if len(o.onlyRows) > 0 && !slices.Contains(o.onlyRows, part.name) {
			continue
		}
		if o.quick {
			part.bytes /= 100
		}

		dir := filepath.Join(o.dir, "kvd-scrub")
		k, err := newKvd(o, dir, o.shards)
		if err != nil {
			return err
		}
		k.useBinary(part.binary)

		var table markdownTable
		err = loadLargeValues(ctx, k, part.bytes)
		if err == nil {
			table, err = part.measure(ctx, o, k)
		}
		if err := errors.Join(err, k.nodes().kill(), os.RemoveAll(dir)); err != nil {
			return fmt.Errorf("%s: %w", part.name, err)
		}

		fmt.Printf("\n%s with %s in values of %d KiB on each node\n\n", part.name, formatMiB(part.bytes), spaceValueSize>>10)
		if err := table.print(os.Stdout); err != nil {
			return err
		}
	}
	return nil
}

func (k *kvd) useBinary(path string) {
	for _, n := range k.processes {
		n.binary = path
	}
}

// loadLargeValues starts the cluster and fills it.
func loadLargeValues(ctx context.Context, k *kvd, bytes int64) error {
	keys := bench.Config{Prefix: spacePrefix, Keys: int(bytes / spaceValueSize), KeySize: loadKeySize, ValueSize: spaceValueSize}
	if err := launch(ctx, k, time.Second); err != nil {
		return err
	}
	t, err := k.connectTarget(false)
	if err != nil {
		return err
	}

	res, err := bench.Run(ctx, t, loadEachOnce(keys))
	if err == nil && res.Errors > 0 {
		err = fmt.Errorf("%d keys were not loaded: %v", res.Errors, res.ErrorSamples)
	}
	return errors.Join(err, t.close(), waitCheckpointed(ctx, k))
}

// measureScrubCost interleaves rounds of small puts with each of scrubRates, and then times one scrub of the idle cluster.
func measureScrubCost(ctx context.Context, o options, k *kvd) (markdownTable, error) {
	rounds := make([][]sample, len(scrubRates))
	for range o.rounds {
		for i, rate := range scrubRates {
			if err := k.restartWithScrub(ctx, rate.interval); err != nil {
				return nil, err
			}
			t, err := k.connectTarget(false)
			if err != nil {
				return nil, err
			}

			load := hotLoad(bench.Put, 256)
			load.Duration = scrubRoundTime
			s, err := measureLoad(ctx, k, t, load)
			if err := errors.Join(err, t.close()); err != nil {
				return nil, err
			}
			o.printProgress("  scrub %s: %s puts/s\n", rate.name, formatNumber(s.OpsPerSecond))
			rounds[i] = append(rounds[i], s)
		}
	}

	table := markdownTable{{"scrub", "puts/s", "ratio", "range", "p99"}}
	for i, rate := range scrubRates {
		ratio := ratioOf(rounds[i], rounds[0], throughput)
		table = append(table, []string{
			rate.name,
			formatNumber(medianBy(rounds[i], throughput)),
			fmt.Sprintf("%.2f", ratio.Median),
			fmt.Sprintf("%.2f–%.2f", ratio.Min, ratio.Max),
			formatLatency(medianBy(rounds[i], latencyP99)),
		})
	}

	cpuPerGiB, err := k.measureScrubCPU(ctx)
	o.printProgress("  scrubbing takes %v of CPU time per GiB, including the idle nodes' own\n", cpuPerGiB.Round(time.Millisecond))
	return table, err
}

// restartWithScrub restarts the cluster with a scrub interval, and waits until its files are verified.
func (k *kvd) restartWithScrub(ctx context.Context, interval string) error {
	for _, n := range k.processes {
		n.env = []string{"KVD_SCRUB_INTERVAL=" + interval}
	}
	if _, err := restart(ctx, k, nodes.stop); err != nil {
		return err
	}
	if err := k.awaitVerified(ctx); err != nil {
		return err
	}
	return pause(ctx, 5*time.Second) // the leaders spread out
}

// measureScrubCPU returns the CPU time that the idle cluster takes per GiB that it scrubs.
func (k *kvd) measureScrubCPU(ctx context.Context) (time.Duration, error) {
	if err := k.restartWithScrub(ctx, "10s"); err != nil {
		return 0, err
	}
	before, err := k.sumOverNodes(ctx, "kvd_store_scrubbed_bytes_total")
	if err != nil {
		return 0, err
	}
	window, err := k.nodes().observeCPU(func() error { return pause(ctx, scrubRoundTime) })
	if err != nil {
		return 0, err
	}
	after, err := k.sumOverNodes(ctx, "kvd_store_scrubbed_bytes_total")
	return time.Duration(float64(window.used) * (1 << 30) / (after - before)), err
}

func (k *kvd) sumOverNodes(ctx context.Context, metric string) (total float64, err error) {
	for _, addr := range k.httpAddrs {
		sum, err := scrapeSum(ctx, addr, metric)
		if err != nil {
			return 0, err
		}
		total += sum
	}
	return total, nil
}

// awaitVerified waits until no node has an unverified data file. Releases before 1.2.0 report none.
func (k *kvd) awaitVerified(ctx context.Context) error {
	for {
		unverified, err := k.sumOverNodes(ctx, "kvd_replicas_unverified")
		if err != nil || unverified == 0 {
			return err
		}
		if err := pause(ctx, 200*time.Millisecond); err != nil {
			return err
		}
	}
}

// measureLargeRestarts kills one node or all, as a power loss would, with the baseline and then with this version. The two
// cannot be interleaved, because the baseline removes the page sums.
func measureLargeRestarts(ctx context.Context, o options, k *kvd) (markdownTable, error) {
	table := markdownTable{{"version", "restart", "ready", "verified"}}
	measure := func(version, name string, victims nodes, rounds int) error {
		var ready, verified []float64
		for range rounds {
			untilReady, untilVerified, err := k.restartCold(ctx, victims)
			if err != nil {
				return err
			}
			o.printProgress("  %s, %s: ready after %v, verified after %v\n", version, name, untilReady, untilVerified)
			ready = append(ready, untilReady.Seconds())
			verified = append(verified, untilVerified.Seconds())
		}
		table = append(table, []string{version, name, fmt.Sprintf("%.1f s", medianOf(ready)), fmt.Sprintf("%.0f s", medianOf(verified))})
		return nil
	}
	measureBoth := func(version string) error {
		if err := measure(version, "one node", k.processes[:1], o.rounds); err != nil {
			return err
		}
		return measure(version, "all nodes", k.processes, o.rounds)
	}

	if o.baselineBinary != "" {
		if err := measureBoth("baseline"); err != nil {
			return nil, err
		}
		k.useBinary(o.kvdBinary)
		if err := measure(kvdName, "all nodes, first start after the upgrade", k.processes, 1); err != nil {
			return nil, err
		}
	}
	return table, measureBoth(kvdName)
}

// restartCold kills nodes after a burst of writes, and starts them with their data files out of the page cache.
func (k *kvd) restartCold(ctx context.Context, victims nodes) (ready, verified time.Duration, err error) {
	if err := errors.Join(runBurst(ctx, k), victims.kill()); err != nil {
		return 0, 0, err
	}
	for _, path := range dataFiles(victims) {
		if err := evictFile(path); err != nil {
			return 0, 0, err
		}
	}

	began := time.Now()
	if err := victims.start(); err != nil {
		return 0, 0, err
	}
	readyCtx, cancel := context.WithTimeout(ctx, readyWait)
	defer cancel()
	if err := k.nodes().waitFor(readyCtx, kvdName, k.ready); err != nil {
		return 0, 0, err
	}
	ready = time.Since(began)

	if err := k.awaitVerified(ctx); err != nil {
		return 0, 0, err
	}
	verified = time.Since(began)

	// After an upgrade, only a checkpoint stores the sums.
	return ready, verified, errors.Join(runBurst(ctx, k), waitCheckpointed(ctx, k))
}

// evictFile removes a file from the page cache.
func evictFile(path string) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	return errors.Join(f.Sync(), unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED), f.Close())
}
