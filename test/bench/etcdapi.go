package main

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/kvd-io/kvd/cmd/kvctl/bench"
)

// Parameters of the load by etcd's benchmark tool.
const (
	toolClients = 256
	toolConns   = 16
	toolKeys    = 100_000
	rangeKey    = "range" // the key that the range row reads; it is written before the measurement
	toolTimeout = 5 * time.Minute
)

// toolLoad is a run of etcd's benchmark tool.
type toolLoad struct {
	args         []string
	requestCount int    // number of requests; a tenth of it with --quick
	flag         string // the tool's flag for the number of requests; default: total
	addUpReports bool   // the tool reports reads and writes separately, and the row shows their sum
	preloadKeys  int    // number of keys to add before the first round
}

// toolRows returns the rows in the order of their measurement. The mixed transactions come first, because their ranges
// count all keys in the cluster.
func toolRows() []row {
	value := fmt.Sprintf("--val-size=%d", valueSize)
	keys := fmt.Sprintf("--key-space-size=%d", toolKeys)
	mixed := []string{"txn-mixed", "range", "--limit=100", "--key-space-size=1000", value}

	return []row{
		{
			name:        "txn-mixed",
			label:       "puts and ranges, 1,000 keys",
			wantedRatio: 1.5,
			tool:        &toolLoad{args: mixed, requestCount: 50_000, addUpReports: true},
		},
		{
			name:        "txn-pages",
			label:       "puts and ranges, 20,000 keys",
			wantedRatio: 1.2,
			tool:        &toolLoad{args: mixed, requestCount: 15_000, addUpReports: true, preloadKeys: 19_000},
		},
		{name: "put", label: "put", wantedRatio: 2, tool: &toolLoad{args: []string{"put", keys, value}, requestCount: 120_000}},
		{name: "range", label: "single-key range", wantedRatio: 1.5, tool: &toolLoad{args: []string{"range", rangeKey}, requestCount: 200_000}},
		{
			name:        "txn-put",
			label:       "4-put transaction",
			wantedRatio: 1.5,
			tool:        &toolLoad{args: []string{"txn-put", "--txn-ops=4", keys, value}, requestCount: 70_000},
		},
		{
			name:        "stm",
			label:       "STM on 2 of 1,000 keys",
			wantedRatio: 1.5,
			tool:        &toolLoad{args: []string{"stm", "--keys=1000", "--keys-per-txn=2", value}, requestCount: 35_000},
		},
		{
			name:        "watch",
			label:       "events to 100 watchers",
			wantedRatio: 1.2,
			tool:        &toolLoad{args: []string{"watch", "--streams=10", "--watch-per-stream=10"}, requestCount: 20_000, flag: "put-total"},
		},
		{
			name:            "watch-latency",
			label:           "watch latency, p50",
			comparesLatency: true,
			wantedRatio:     1,
			tool:            &toolLoad{args: []string{"watch-latency", "--streams=10", "--watchers-per-stream=10", value}, requestCount: 1000, flag: "put-total"},
		},
		// This row is last, because its leases would expire during later rows.
		{name: "lease-keepalive", label: "lease keep-alive", wantedRatio: 1.2, tool: &toolLoad{args: []string{"lease-keepalive"}, requestCount: 100_000}},
	}
}

// runEtcdAPI compares the systems with the benchmark tool from etcd's repository.
func runEtcdAPI(ctx context.Context, o options) error { return compareAndReport(ctx, o, toolRows()) }

// etcdEndpoints returns the addresses of a system for etcd clients.
func etcdEndpoints(sys system) []string {
	switch sys := sys.(type) {
	case *etcd:
		return sys.endpoints
	case *kvd:
		return sys.etcdAddrs
	}
	return nil
}

// preload writes preloadKeys keys through the etcd API.
func (l *toolLoad) preload(ctx context.Context, sys system) error {
	t, err := new(etcd).connect(1, etcdEndpoints(sys))
	if err != nil {
		return err
	}
	keys := make([]string, l.preloadKeys)
	for i := range keys {
		keys[i] = numberedKey(i)
	}
	return errors.Join(storeKeys(ctx, t, keys, randomValue(valueSize)), t.close())
}

// writeRangeKey writes rangeKey through each node, and so waits until each of them serves.
func writeRangeKey(ctx context.Context, endpoints []string) error {
	ctx, cancel := context.WithTimeout(ctx, readyWait)
	defer cancel()
	for i := range endpoints {
		t, err := new(etcd).connect(1, endpoints[i:i+1])
		if err != nil {
			return err
		}
		err = t.Put(ctx, rangeKey, make([]byte, valueSize))
		err = errors.Join(err, t.close())
		if err != nil {
			return fmt.Errorf("put through %s: %w", endpoints[i], err)
		}
	}
	return nil
}

// measure runs the tool once.
func (l *toolLoad) measure(ctx context.Context, o options, sys system) (s sample, err error) {
	before, err := sys.nodes().usage()
	if err != nil {
		return s, err
	}

	ctx, cancel := context.WithTimeout(ctx, toolTimeout)
	defer cancel()
	requests := l.requestCount
	if o.quick {
		requests /= 10
	}
	args := append(slices.Clone(l.args), fmt.Sprintf("--%s=%d", cmp.Or(l.flag, "total"), requests), "--precise",
		"--endpoints="+strings.Join(etcdEndpoints(sys), ","), fmt.Sprintf("--conns=%d", toolConns), fmt.Sprintf("--clients=%d", toolClients))

	cmd := exec.CommandContext(ctx, o.etcdBenchmark, args...)
	var out, stderr bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &stderr
	if err := cmd.Run(); err != nil {
		text := stderr.Bytes()
		return s, fmt.Errorf("%w: %s", err, text[max(0, len(text)-logTail):])
	}
	after, err := sys.nodes().usage()
	if err != nil {
		return s, err
	}

	reports := toolReports(out.String())
	if len(reports) == 0 {
		return s, fmt.Errorf("the tool printed no report: %s", out.String())
	}
	s.Result = reports[len(reports)-1]
	if l.addUpReports {
		for _, other := range reports[:len(reports)-1] {
			s.Result = addReports(s.Result, other)
		}
	}

	s.setCosts(before, after, cmd.ProcessState.UserTime()+cmd.ProcessState.SystemTime())
	return s, nil
}

// addReports adds up two reports of the same run. It keeps the higher latencies.
func addReports(a, b bench.Result) bench.Result {
	a.Ops += b.Ops
	a.Errors += b.Errors
	a.OpsPerSecond += b.OpsPerSecond
	a.Latency.P50, a.Latency.P99 = max(a.Latency.P50, b.Latency.P50), max(a.Latency.P99, b.Latency.P99)
	a.ErrorSamples = slices.Concat(a.ErrorSamples, b.ErrorSamples)
	return a
}

// toolReports parses the tool's output, which has a summary for each kind of request.
func toolReports(text string) (reports []bench.Result) {
	const micros = 1e6
	for line := range strings.Lines(text) {
		f := strings.Fields(line)
		if len(f) == 1 && f[0] == "Summary:" {
			reports = append(reports, bench.Result{})
		}
		if len(reports) == 0 || len(f) < 2 {
			continue
		}

		r := &reports[len(reports)-1]
		switch {
		case f[0] == "Total:":
			r.Seconds = parseFloat(f[1])
		case f[0] == "Requests/sec:":
			r.OpsPerSecond = parseFloat(f[1])
			r.Ops = int64(r.OpsPerSecond*r.Seconds + 0.5)
		case f[0] == "50%" && len(f) > 2:
			r.Latency.P50 = parseFloat(f[2]) * micros
		case f[0] == "99%" && len(f) > 2:
			r.Latency.P99 = parseFloat(f[2]) * micros
		case strings.HasPrefix(f[0], "[") && strings.HasSuffix(f[0], "]"): // a number of equal errors
			r.Errors += atoi(f[0][1 : len(f[0])-1])
			r.ErrorSamples = append(r.ErrorSamples, strings.Join(f[1:], " "))
		}
	}
	return reports
}

func parseFloat(s string) float64 {
	v, _ := strconv.ParseFloat(s, 64) // the tool prints valid numbers
	return v
}
