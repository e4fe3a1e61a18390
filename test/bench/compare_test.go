package main

import (
	"slices"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/kvd-io/kvd/cmd/kvctl/bench"
)

// TestInterleave: each round measures each system once, and the first system changes with the round and the row.
func TestInterleave(t *testing.T) {
	for _, c := range []struct {
		systems string
		row     int
		want    string
	}{{"abc", 0, "abcbcacab"}, {"abc", 4, "bcacababc"}, {"ab", 0, "abbaab"}, {"ab", 1, "baabba"}, {"a", 2, "aaa"}} {
		if got := string(interleave([]byte(c.systems), c.row, 3)); got != c.want {
			t.Errorf("%s, row %d: got %s, want %s", c.systems, c.row, got, c.want)
		}
	}
}

func roundsAt(rates ...float64) (rounds []sample) {
	for _, rate := range rates {
		result := bench.Result{Ops: int64(rate), OpsPerSecond: rate, Latency: bench.Latency{P50: 1e6 / rate, P99: 1e7 / rate}}
		rounds = append(rounds, sample{Result: result, ServerCPU: 1e5 / rate})
	}
	return rounds
}

// TestStatistics: summaries have the median and range, and the range of a ratio pairs the rounds.
func TestStatistics(t *testing.T) {
	for name, c := range map[string]struct{ got, want summary }{
		"odd":            {summarizeRounds(roundsAt(9, 1, 2), throughput), summary{2, 1, 9}},
		"even":           {summarizeRounds(roundsAt(9, 1, 2, 4), throughput), summary{3, 1, 9}},
		"empty":          {summarizeRounds(nil, throughput), summary{}},
		"drifting host":  {ratioOf(roundsAt(2, 20, 8), roundsAt(1, 10, 4), throughput), summary{2, 2, 2}},
		"varying ratio":  {ratioOf(roundsAt(8, 6, 4), roundsAt(1, 4, 2), throughput), summary{3, 1.5, 8}},
		"no reference":   {ratioOf(roundsAt(1), nil, throughput), summary{}},
		"zero reference": {ratioOf(roundsAt(1, 1), roundsAt(1, 0), throughput), summary{}},
	} {
		if c.got != c.want {
			t.Errorf("%s: got %v, want %v", name, c.got, c.want)
		}
	}
}

// TestCPUAboveIdle: heartbeats do not count as deferred work, however long the wait for a checkpoint is.
func TestCPUAboveIdle(t *testing.T) {
	const idle = time.Second / 8
	windows := []cpuWindow{{elapsed: 2 * time.Second, used: 2 * idle}, {elapsed: time.Second, used: idle + time.Second}, {elapsed: time.Second, used: idle}}
	if got := cpuAboveIdle(windows); got != time.Second {
		t.Errorf("got %v, want 1s", got)
	}
}

func printed(t *testing.T, c comparison) string {
	t.Helper()
	var out strings.Builder
	if err := printComparisons(&out, []comparison{c}); err != nil {
		t.Fatal(err)
	}
	return out.String()
}

// TestComparisonTables: errors, deferred CPU time and disturbed rounds are reported separately from the results.
func TestComparisonTables(t *testing.T) {
	got := samples{etcdName: roundsAt(800, 1000, 900), kvdName: roundsAt(2000, 4000, 1800), baselineName: roundsAt(1000, 1000, 1000)}
	got[etcdName][1].Errors, got[etcdName][1].ErrorSamples = 300, []string{"future revision"}
	got[baselineName][0].StandbyCores = 0.5
	for i := range got[kvdName] {
		got[kvdName][i].DeferredCPU = 20
	}

	out := printed(t, newComparison(row{name: "txn", label: "txn", wantedRatio: 3}, got))
	for _, want := range []string{
		"| txn | 900/s | 800–1,000 | 2,000/s | 1,800–4,000 | 2.22 | 2.00–4.00 |",
		"| txn | 11, 5 | 111, 50 | 0, 20 | 0, 0 | 10%, 0 |",
		"| txn | 2.00 (1.80–4.00) | 0.50 (0.25–0.56) | 0.50 | 0.50 (0.25–0.56) | 0.70 |",
		`txn, etcd: 300 of 3000 requests failed: "future revision"`,
		"txn, baseline: the other clusters used 0.50 cores",
		"txn: aim missed",
	} {
		if !strings.Contains(out, want) {
			t.Errorf("got\n%s\nwant it to contain %q", out, want)
		}
	}
}

// TestComparisonWidth: all rows fit the line limit of the docs.
func TestComparisonWidth(t *testing.T) {
	got := samples{etcdName: roundsAt(20_000), kvdName: roundsAt(300_000), baselineName: roundsAt(200_000), reshardedName: roundsAt(200_000)}
	for _, r := range slices.Concat(rows(), toolRows()) {
		for line := range strings.SplitSeq(printed(t, newComparison(r, got)), "\n") {
			if n := utf8.RuneCountInString(line); n > 120 {
				t.Errorf("got %d columns, want at most 120: %s", n, line)
			}
		}
	}
}
