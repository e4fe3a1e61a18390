package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/kvd-io/kvd/cmd/kvctl/bench"
)

const (
	// overwriteSamples is how often a run samples the nodes, at intervals of at least minOverwriteSampleInterval.
	overwriteSamples           = 20
	minOverwriteSampleInterval = 5 * time.Second
	storeMetricsTimeout        = 10 * time.Second
)

// overwriteResult is the result of a run of uniform overwrites.
type overwriteResult struct {
	bench.Result
	fileBytesPerPut float64 // per replica; NaN if the nodes do not report it, or the run was too short
}

// storeSample is the state of a cluster during a run.
type storeSample struct {
	bench.Progress
	usage
	metrics map[string]float64 // by name without "kvd_store_", summed over all replicas
}

// overwrite overwrites random keys, and prints the progress and the result.
func (r *manyKeysRun) overwrite(ctx context.Context, k *kvd, cache string, keys int64, duration time.Duration) (overwriteResult, error) {
	t, err := k.connectTarget(false)
	if err != nil {
		return overwriteResult{}, err
	}

	var first, last storeSample
	sample := func(p bench.Progress) {
		now, err := sampleStores(ctx, k, p)
		if err != nil {
			r.printProgress("  skipped a sample: %v\n", err)
			return
		}
		perNode := func(name string) float64 { return now.metrics[name] / clusterSize }
		r.printProgress("  %3.0f s: %6.0f puts/s; per node: %.0f keys, %.0f checkpoints, memtables %s, files %s, heap %s\n",
			p.Elapsed.Seconds(), now.rateSince(last), perNode("keys"), perNode("checkpoint_seconds_count"),
			formatMiB(int64(perNode("memtable_bytes"))), formatMiB(int64(perNode("file_bytes"))), formatMiB(now.Anon/clusterSize))
		last = now
		// Puts are cheaper while the memtables first fill up, so the costs leave out the beginning.
		if first.metrics == nil && p.Elapsed >= duration/5 {
			first = now
		}
	}

	cfg, interval := manyKeysLoad(keys), max(duration/overwriteSamples, minOverwriteSampleInterval)
	cfg.Duration, cfg.Seed = duration, rand.Uint64()
	cfg.Progress = func(p bench.Progress) {
		if p.Elapsed/interval > last.Elapsed/interval && p.Elapsed < duration {
			sample(p)
		}
	}

	res, err := bench.Run(ctx, t, cfg)
	if err := errors.Join(err, t.close(), ctx.Err(), k.nodes().checkRunning()); err != nil {
		return overwriteResult{}, err
	}

	sample(bench.Progress{Done: res.Ops, Elapsed: time.Duration(res.Seconds * float64(time.Second))})
	fmt.Printf("%d keys, %s, %.0f s: %.0f puts/s, p50 %s, p99 %s, %d errors %v\n",
		keys, cache, res.Seconds, res.OpsPerSecond, formatLatency(res.Latency.P50), formatLatency(res.Latency.P99), res.Errors, res.ErrorSamples)
	return overwriteResult{res, printPutCosts(first, last)}, nil
}

// printPutCosts prints the cost of a put between two samples, and returns overwriteResult.fileBytesPerPut.
func printPutCosts(first, last storeSample) (fileBytes float64) {
	fileBytes = math.NaN()
	puts := float64(clusterSize * (last.Done - first.Done))
	if first.metrics == nil || puts <= 0 {
		return fileBytes
	}
	if written := last.metrics["checkpoint_bytes_total"] - first.metrics["checkpoint_bytes_total"]; written > 0 {
		fileBytes = written / puts
	}
	fmt.Printf("  after %.0f s: %.0f puts/s; per put and replica: %.0f bytes to the data file, %.0f to all files, %.1f us of CPU, %.3f major faults\n",
		first.Elapsed.Seconds(), last.rateSince(first), fileBytes, float64(last.Written-first.Written)/puts,
		float64((last.CPU-first.CPU).Microseconds())/puts, float64(last.Faults-first.Faults)/puts)
	return fileBytes
}

func (s storeSample) rateSince(earlier storeSample) float64 {
	return float64(s.Done-earlier.Done) / (s.Elapsed - earlier.Elapsed).Seconds()
}

func sampleStores(ctx context.Context, k *kvd, p bench.Progress) (storeSample, error) {
	ctx, cancel := context.WithTimeout(ctx, storeMetricsTimeout)
	defer cancel()
	used, err := k.nodes().usage()
	s := storeSample{Progress: p, usage: used, metrics: make(map[string]float64)}
	for _, addr := range k.httpAddrs {
		err = errors.Join(err, addStoreMetrics(ctx, addr, s.metrics))
	}
	return s, err
}

// addStoreMetrics adds the store metrics of a node to sums.
func addStoreMetrics(ctx context.Context, addr string, sums map[string]float64) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+addr+"/metrics", nil)
	if err != nil {
		return err
	}
	res, err := http.DefaultClient.Do(req)
	if err != nil {
		return err
	}
	defer res.Body.Close()
	if res.StatusCode != http.StatusOK {
		return fmt.Errorf("metrics of %s: %s", addr, res.Status)
	}

	lines := bufio.NewScanner(res.Body)
	for lines.Scan() {
		line, ok := strings.CutPrefix(lines.Text(), "kvd_store_")
		if !ok {
			continue
		}
		value, err := strconv.ParseFloat(line[strings.LastIndexByte(line, ' ')+1:], 64)
		if err != nil {
			return fmt.Errorf("metrics of %s: %w", addr, err)
		}
		name, _, _ := strings.Cut(line, "{")
		sums[name] += value
	}
	return lines.Err()
}
