package main

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"math"
	"os"
	"strings"
	"unicode/utf8"
)

// comparison is the report for one row.
type comparison struct {
	Work  string  `json:"work"`
	Etcd  float64 `json:"etcd"`
	Kvd   float64 `json:"kvd"`
	Unit  string  `json:"unit"`
	Ratio float64 `json:"ratio"`
	// Aim is the ratio that kvd should reach.
	Aim     float64 `json:"aim"`
	Reached bool    `json:"reached"`
	// CPU time per operation, for the three servers and for the client.
	EtcdCPU       float64 `json:"etcd_cpu_us"`
	KvdCPU        float64 `json:"kvd_cpu_us"`
	EtcdClientCPU float64 `json:"etcd_client_cpu_us"`
	KvdClientCPU  float64 `json:"kvd_client_cpu_us"`
	EtcdP99       float64 `json:"etcd_p99_us"`
	KvdP99        float64 `json:"kvd_p99_us"`
	EtcdErrors    int64   `json:"etcd_errors,omitempty"`
	KvdErrors     int64   `json:"kvd_errors,omitempty"`
	// Major page faults of the three servers per operation.
	EtcdFaults float64 `json:"etcd_major_faults"`
	KvdFaults  float64 `json:"kvd_major_faults"`

	row row
}

// newComparison compares the medians of kvd and etcd for a row. If the row has a baseline row, etcd's figures are those
// of the baseline.
func newComparison(r row, all map[string]samples) comparison {
	c := comparison{Work: r.name, Unit: r.unit(), Aim: r.wantedRatio, row: r}
	s := samples{etcdName: all[cmp.Or(r.baselineRow, r.name)][etcdName], kvdName: all[r.name][kvdName]}
	figure := func(s sample) float64 { return r.comparedValue(s.Result) }
	pick := func(f func(sample) float64) (etcd, kvd float64) {
		return roundToTenth(medianBy(s[etcdName], f)), roundToTenth(medianBy(s[kvdName], f))
	}
	faults := func(s sample) float64 { return s.Faults }
	c.EtcdFaults, c.KvdFaults = medianBy(s[etcdName], faults), medianBy(s[kvdName], faults)
	c.Etcd, c.Kvd = pick(figure)
	c.EtcdCPU, c.KvdCPU = pick(func(s sample) float64 { return s.ServerCPU })
	c.EtcdClientCPU, c.KvdClientCPU = pick(func(s sample) float64 { return s.ClientCPU })
	c.EtcdP99, c.KvdP99 = pick(func(s sample) float64 { return s.Latency.P99 })
	c.EtcdErrors, c.KvdErrors = errorsOf(s[etcdName]), errorsOf(s[kvdName])
	base := c.Etcd
	if r.baselineRow != "" {
		base = medianBy(all[r.baselineRow][kvdName], figure)
	}
	if base > 0 && c.Kvd > 0 {
		c.Ratio = math.Round(c.Kvd/base*100) / 100
		c.Reached = r.isAimReached(c.Ratio) && (r.baselineRow == "" || c.KvdP99 <= c.EtcdP99)
	}
	return c
}

func errorsOf(list []sample) (n int64) {
	for _, s := range list {
		n += s.Errors
	}
	return n
}

func roundToTenth(v float64) float64 { return math.Round(v*10) / 10 }

// reportRows compares the systems in each row.
func reportRows(o options, rows []row, all map[string]samples) error {
	var list []comparison
	missed := false
	for _, r := range rows {
		c := newComparison(r, all)
		missed = missed || !c.Reached
		list = append(list, c)
	}
	return printReport(o, list, missed, printTable)
}

// printReport prints the rows with printTable, or as JSON with --json. With --check it returns errAimMissed if missed
// is set.
func printReport[T any](o options, list []T, missed bool, printTable func(io.Writer, []T) error) error {
	if o.json {
		printTable = printJSONLines[T]
	}
	if err := printTable(os.Stdout, list); err != nil {
		return err
	}
	if o.checkAims && missed {
		return errAimMissed
	}
	return nil
}

func printJSONLines[T any](w io.Writer, list []T) error {
	enc := json.NewEncoder(w)
	for _, c := range list {
		if err := enc.Encode(c); err != nil {
			return err
		}
	}
	return nil
}

// The report mentions major page faults if there are at least this many per operation. Then the page cache did not hold
// all data that the servers read, so the figures depend on the disk.
const minReportedFaults = 0.01

// printTable prints the table of docs/internals/benchmarks.md. That page leaves out the column of aims, which is for developers.
func printTable(w io.Writer, list []comparison) error {
	t := markdownTable{{"work", "etcd", "kvd", "ratio", "aim", "p99 etcd, kvd", "CPU us/op etcd, kvd"}}
	for _, c := range list {
		sign, unit := ">=", "/s"
		if c.row.comparesLatency {
			sign, unit = "<=", " us"
		}
		aim := fmt.Sprintf("%s %g", sign, c.Aim)
		if !c.Reached {
			aim = "missed: " + aim
		}
		t = append(t, []string{
			c.row.label, formatNumber(c.Etcd) + unit, formatNumber(c.Kvd) + unit, fmt.Sprintf("%.2f", c.Ratio), aim,
			fmt.Sprintf("%.0f, %.0f ms", c.EtcdP99/1000, c.KvdP99/1000),
			fmt.Sprintf("%.0f+%.0f, %.0f+%.0f", c.EtcdCPU, c.EtcdClientCPU, c.KvdCPU, c.KvdClientCPU),
		})
	}
	if err := t.print(w); err != nil {
		return err
	}
	_, err := fmt.Fprintln(w,
		"\nratio: kvd over etcd; of rows with other numbers of shards, over kvd with 4.\nCPU: the three servers + the client (this process).")
	for _, c := range list {
		if c.EtcdFaults+c.KvdFaults >= minReportedFaults {
			fmt.Fprintf(w, "%s: major page faults per operation: etcd %.2f, kvd %.2f\n", c.Work, c.EtcdFaults, c.KvdFaults)
		}
		if c.EtcdErrors+c.KvdErrors > 0 {
			fmt.Fprintf(w, "%s: errors: etcd %d, kvd %d\n", c.Work, c.EtcdErrors, c.KvdErrors)
		}
	}
	return err
}

// markdownTable is a Markdown table. The first row has the headings.
type markdownTable [][]string

func (m markdownTable) print(w io.Writer) error {
	widths := make([]int, len(m[0]))
	for _, r := range m {
		for i, c := range r {
			widths[i] = max(widths[i], utf8.RuneCountInString(c))
		}
	}
	var b strings.Builder
	for i, r := range m {
		for j, c := range r {
			align := "%*s"
			if j == 0 {
				align = "%-*s"
			}
			fmt.Fprintf(&b, "| "+align+" ", widths[j], c)
		}
		b.WriteString("|\n")
		if i > 0 {
			continue
		}
		for j, width := range widths {
			line, end := strings.Repeat("-", width+1), ":"
			if j == 0 {
				end = "-"
			}
			b.WriteString("|" + line + end)
		}
		b.WriteString("|\n")
	}
	_, err := io.WriteString(w, b.String())
	return err
}

// formatNumber formats a number with thousands separators.
func formatNumber(v float64) string {
	s := fmt.Sprintf("%.0f", v)
	for i := len(s) - 3; i > 0; i -= 3 {
		s = s[:i] + "," + s[i:]
	}
	return s
}

func formatLatency(us float64) string { return fmt.Sprintf("%.1f ms", us/1000) }

func formatMiB(bytes int64) string { return fmt.Sprintf("%.0f MiB", float64(bytes)/(1<<20)) }
