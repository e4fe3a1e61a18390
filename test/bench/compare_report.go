package main

import (
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
)

// The report mentions major page faults if there are at least this many per operation. Then the page cache did not hold
// all data that the servers read, so the results depend on the disk.
const minReportedFaults = 0.01

// notMeasured fills the cells of a system that did not run.
const notMeasured = "–"

// comparison is the report for one row.
type comparison struct {
	Work    string                  `json:"work"`
	Unit    string                  `json:"unit"`
	Systems map[string]systemResult `json:"systems"`
	// Ratio is kvd over etcd. In a row with its own number of shards, it is that cluster over the default one.
	Ratio summary `json:"ratio"`
	// Aim is the ratio that kvd should reach.
	Aim      float64         `json:"aim"`
	Reached  bool            `json:"reached"`
	Baseline *baselineRatios `json:"kvd_over_baseline,omitempty"`

	row     row
	subject string // the contender in the kvd columns
}

// systemResult summarizes the rounds of one system. CPU times and faults are per successful operation.
type systemResult struct {
	Value        summary `json:"value"`
	P99          summary `json:"p99_us"`
	ServerCPU    summary `json:"server_cpu_us"`
	DeferredCPU  summary `json:"deferred_cpu_us"`
	ClientCPU    summary `json:"client_cpu_us"`
	Faults       summary `json:"major_faults"`
	StandbyCores summary `json:"standby_cores"`
	// Requests and Errors are totals over all rounds.
	Requests   int64  `json:"requests"`
	Errors     int64  `json:"errors"`
	FirstError string `json:"first_error,omitempty"`
}

// baselineRatios are kvd's results divided by the --baseline results.
type baselineRatios struct {
	Throughput summary `json:"throughput"`
	P50        summary `json:"p50"`
	P99        summary `json:"p99"`
	ServerCPU  summary `json:"server_cpu"`
	TotalCPU   summary `json:"server_and_deferred_cpu"`
}

func newSystemResult(r row, rounds []sample) systemResult {
	summaryOf := func(m metric) summary { return summarizeRounds(rounds, m) }
	res := systemResult{
		Value:        summaryOf(r.comparedValue),
		P99:          summaryOf(latencyP99),
		ServerCPU:    summaryOf(serverCPU),
		DeferredCPU:  summaryOf(deferredCPU),
		ClientCPU:    summaryOf(clientCPU),
		Faults:       summaryOf(func(s sample) float64 { return s.Faults }),
		StandbyCores: summaryOf(func(s sample) float64 { return s.StandbyCores }),
	}
	for _, s := range rounds {
		res.Requests += s.Ops + s.Errors
		res.Errors += s.Errors
		if res.FirstError == "" && len(s.ErrorSamples) > 0 {
			res.FirstError = s.ErrorSamples[0]
		}
	}
	return res
}

func newComparison(r row, got samples) comparison {
	c := comparison{Work: r.name, Unit: r.unit(), Aim: r.wantedRatio, Systems: make(map[string]systemResult), row: r, subject: kvdName}
	for name, rounds := range got {
		c.Systems[name] = newSystemResult(r, rounds)
	}

	reference := etcdName
	if r.shards > 0 {
		c.subject, reference = reshardedName, kvdName
	}
	c.Ratio = ratioOf(got[c.subject], got[reference], r.comparedValue)
	c.Reached = c.Ratio.Median > 0 && r.isAimReached(c.Ratio.Median) && c.Systems[c.subject].Errors == 0

	switch {
	case r.shards > 0:
		c.Reached = c.Reached && c.Systems[c.subject].P99.Median <= c.Systems[etcdName].P99.Median
	case len(got[baselineName]) > 0:
		ratio := func(m metric) summary { return ratioOf(got[kvdName], got[baselineName], m) }
		c.Baseline = &baselineRatios{
			Throughput: ratio(throughput),
			P50:        ratio(latencyP50),
			P99:        ratio(latencyP99),
			ServerCPU:  ratio(serverCPU),
			TotalCPU:   ratio(totalServerCPU),
		}
	}
	return c
}

// printComparisons prints the tables of docs/internals/benchmarks.md, followed by notes.
func printComparisons(w io.Writer, list []comparison) error {
	results := markdownTable{{"workload", "etcd", "range", "kvd", "range", "ratio", "range"}}
	costs := markdownTable{{"etcd, kvd", "p99 ms", "server CPU µs/op", "deferred", "client", "errors"}}
	baseline := markdownTable{{"kvd : baseline", "throughput", "p50", "p99", "server CPU", "with deferred"}}
	var notes []string
	for _, c := range list {
		results = append(results, c.resultCells())
		costs = append(costs, c.costCells())
		if b := c.Baseline; b != nil {
			baseline = append(baseline, []string{
				c.row.label, ratioCell(b.Throughput), ratioCell(b.P50), formatRatio(b.P99.Median), ratioCell(b.ServerCPU), formatRatio(b.TotalCPU.Median),
			})
		}
		notes = append(notes, c.notes()...)
	}

	var text strings.Builder
	for _, t := range []markdownTable{results, costs, baseline} {
		if len(t) > 1 {
			text.WriteString(t.compact() + "\n")
		}
	}
	_, err := fmt.Fprintln(w, text.String()+strings.Join(notes, "\n"))
	return err
}

func formatRatio(v float64) string { return fmt.Sprintf("%.2f", v) }

// cells returns the median, followed by its unit, and the range.
func (s summary) cells(format func(float64) string, unit string) []string {
	if s == (summary{}) {
		return []string{notMeasured, notMeasured}
	}
	return []string{format(s.Median) + unit, format(s.Min) + "–" + format(s.Max)}
}

func ratioCell(s summary) string {
	cells := s.cells(formatRatio, "")
	return cells[0] + " (" + cells[1] + ")"
}

func (c comparison) resultCells() []string {
	unit := "/s"
	if c.row.comparesLatency {
		unit = " µs"
	}
	return slices.Concat([]string{c.row.label},
		c.Systems[etcdName].Value.cells(formatNumber, unit), c.Systems[c.subject].Value.cells(formatNumber, unit), c.Ratio.cells(formatRatio, ""))
}

func (c comparison) costCells() []string {
	pairCell := func(format func(systemResult) string) string {
		cells := []string{notMeasured, notMeasured}
		for i, name := range []string{etcdName, c.subject} {
			if res, ok := c.Systems[name]; ok {
				cells[i] = format(res)
			}
		}
		return strings.Join(cells, ", ")
	}
	return []string{
		c.row.label,
		pairCell(func(r systemResult) string { return formatCost(r.P99.Median / 1000) }),
		pairCell(func(r systemResult) string { return formatCost(r.ServerCPU.Median) }),
		pairCell(func(r systemResult) string { return formatCost(r.DeferredCPU.Median) }),
		pairCell(func(r systemResult) string { return formatCost(r.ClientCPU.Median) }),
		pairCell(systemResult.errorRate),
	}
}

// formatCost keeps a decimal only for small numbers.
func formatCost(v float64) string {
	if v < 10 {
		return fmt.Sprint(roundToTenth(v))
	}
	return fmt.Sprintf("%.0f", v)
}

func (r systemResult) errorRate() string {
	if r.Errors == 0 {
		return "0"
	}
	percent := 100 * float64(r.Errors) / float64(r.Requests)
	if percent < 0.1 {
		return "<0.1%"
	}
	return formatCost(percent) + "%"
}

// notes describes what makes the row's results doubtful, and a missed aim.
func (c comparison) notes() (notes []string) {
	for _, name := range slices.Sorted(maps.Keys(c.Systems)) {
		r := c.Systems[name]
		if r.Errors > 0 {
			notes = append(notes, fmt.Sprintf("%s, %s: %d of %d requests failed: %q", c.Work, name, r.Errors, r.Requests, r.FirstError))
		}
		if r.Faults.Median >= minReportedFaults {
			notes = append(notes, fmt.Sprintf("%s, %s: %.2f major page faults per operation", c.Work, name, r.Faults.Median))
		}
		if r.StandbyCores.Max > maxStandbyCores {
			notes = append(notes, fmt.Sprintf("%s, %s: the other clusters used %.2f cores during a round", c.Work, name, r.StandbyCores.Max))
		}
	}

	if c.row.shards > 0 {
		notes = append(notes, c.Work+": the ratio is to kvd with the shards of --shards")
	}
	if !c.Reached && c.Ratio.Median > 0 {
		notes = append(notes, fmt.Sprintf("%s: aim missed (ratio %.2f, aim %g)", c.Work, c.Ratio.Median, c.Aim))
	}
	return notes
}
