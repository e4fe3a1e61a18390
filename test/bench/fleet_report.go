package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
)

// fleetResult is a row of the fleet report.
type fleetResult struct {
	Row     string `json:"row"`
	Label   string `json:"label"`
	Clients int    `json:"clients"`
	// CPURatio is etcd's server CPU time per operation divided by kvd's, including deferred work.
	CPURatio summary `json:"cpu_ratio"`
	// DefaultCPURatio is the same for kvd's default layout.
	DefaultCPURatio summary `json:"default_cpu_ratio"`
	Aim             float64 `json:"aim,omitempty"`
	Rounds          samples `json:"rounds"`
}

func (r fleetResult) missesAim() bool {
	failed := slices.ContainsFunc(slices.Concat(r.Rounds[kvdName], r.Rounds[defaultName]), func(s sample) bool { return s.Errors > 0 })
	return failed || r.CPURatio.Median < r.Aim
}

// runFleet compares the systems with separate clients.
func runFleet(ctx context.Context, o options) error {
	rows, err := selectRows(fleetRows(), o.onlyRows)
	if err != nil {
		return err
	}

	o.withDefaultLayout = true
	// Report the complete rows even if another one fails.
	measured, err := compare(ctx, o, rows)
	var results []fleetResult
	for _, r := range rows {
		if rounds, ok := measured[r.name]; ok {
			results = append(results, newFleetResult(r, rounds))
		}
	}

	missed := err == nil && slices.ContainsFunc(results, fleetResult.missesAim)
	return errors.Join(err, printReport(o, results, missed, o.printFleet))
}

func newFleetResult(r row, rounds samples) fleetResult {
	return fleetResult{
		Row:             r.name,
		Label:           r.label,
		Clients:         r.fleet.clients,
		CPURatio:        ratioOf(rounds[etcdName], rounds[kvdName], totalServerCPU),
		DefaultCPURatio: ratioOf(rounds[etcdName], rounds[defaultName], totalServerCPU),
		Aim:             r.wantedRatio,
		Rounds:          rounds,
	}
}

func (o options) printFleet(w io.Writer, results []fleetResult) error {
	names := o.contenderNames()
	table := markdownTable{{
		strings.Join(names, ", "), "clients", "ops/s", "server CPU µs/op", "CPU ratio (range)", "busiest node µs/op",
		"p50 ms", "p99 ms", "checkpoints", "errors",
	}}
	milliseconds := func(us float64) string { return fmt.Sprintf("%.1f", us/1000) }

	for _, r := range results {
		cell := func(combine func([]sample, metric) float64, m metric, format func(float64) string) string {
			var values []string
			for _, name := range names {
				values = append(values, format(combine(r.Rounds[name], m)))
			}
			return strings.Join(values, ", ")
		}

		var ratios []string
		for _, ratio := range []summary{r.DefaultCPURatio, r.CPURatio} {
			if ratio != (summary{}) {
				ratios = append(ratios, fmt.Sprintf("%.2f (%.2f–%.2f)", ratio.Median, ratio.Min, ratio.Max))
			}
		}
		during := sumBy(r.Rounds[kvdName], func(s sample) float64 { return s.Checkpoints })
		after := sumBy(r.Rounds[kvdName], func(s sample) float64 { return s.DeferredCheckpoints })

		table = append(table, []string{
			r.Label,
			fmt.Sprint(r.Clients),
			cell(medianBy, throughput, formatNumber),
			cell(medianBy, totalServerCPU, formatNumber),
			strings.Join(ratios, ", "),
			cell(medianBy, busiestCPU, formatNumber),
			cell(medianBy, latencyP50, milliseconds),
			cell(medianBy, latencyP99, milliseconds),
			fmt.Sprintf("%.0f + %.0f", during, after),
			cell(sumBy, func(s sample) float64 { return float64(s.Errors) }, formatNumber),
		})
	}

	_, duration := o.fleetDurations()
	_, err := fmt.Fprintf(w, "%s\nMedians of %d interleaved rounds of %v. A CPU ratio above 1 favors kvd. Server CPU time runs until every write is\n"+
		"checkpointed; the table counts kvd's checkpoints during + after the load, over all replicas and rounds.\n",
		table.compact(), o.interleavedPlan().rounds, duration)
	return err
}

func sumBy(rounds []sample, m metric) (sum float64) {
	for _, s := range rounds {
		sum += m(s)
	}
	return sum
}
