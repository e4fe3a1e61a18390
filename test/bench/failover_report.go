package main

import (
	"fmt"
	"io"
	"slices"
	"time"
)

// failoverRow is the report for one fault.
type failoverRow struct {
	Fault string         `json:"fault"`
	Etcd  *outageSummary `json:"etcd,omitempty"`
	Kvd   *outageSummary `json:"kvd,omitempty"`
	// Aim is the limit for kvd's longest time without writes.
	Aim     float64 `json:"aim_ms"`
	Reached bool    `json:"reached"`

	fault fault
}

// outageSummary are times without writes, in milliseconds.
type outageSummary struct {
	Median  float64 `json:"median_ms"`
	Worst   float64 `json:"worst_ms"`
	Samples int     `json:"samples"`
	// These cover the groups that the failed node did not lead.
	OthersMedian  float64 `json:"others_median_ms,omitempty"`
	OthersWorst   float64 `json:"others_worst_ms,omitempty"`
	OthersSamples int     `json:"others_samples,omitempty"`
}

// newOutageSummary summarizes outages. It returns nil if there are none.
func newOutageSummary(o *outages) *outageSummary {
	if o == nil || len(o.ledGroups) == 0 {
		return nil
	}
	f := &outageSummary{Samples: len(o.ledGroups), OthersSamples: len(o.otherGroups)}
	f.Median, f.Worst = medianAndWorst(o.ledGroups)
	f.OthersMedian, f.OthersWorst = medianAndWorst(o.otherGroups)
	return f
}

func medianAndWorst(list []time.Duration) (median, worst float64) {
	if len(list) == 0 {
		return 0, 0
	}
	values := make([]float64, len(list))
	for i, d := range list {
		values[i] = float64(d) / float64(time.Millisecond)
	}
	return roundToTenth(medianOf(values)), roundToTenth(slices.Max(values))
}

// reportOutages prints a row for each fault. With --check it returns errAimMissed if kvd missed an aim.
func reportOutages(o options, selected []fault, byFault results) error {
	var list []failoverRow
	missed := false
	for _, f := range selected {
		r := failoverRow{Fault: f.name, Aim: float64(f.maxOutage.Milliseconds()), fault: f}
		r.Etcd, r.Kvd = newOutageSummary(byFault[f.name][etcdName]), newOutageSummary(byFault[f.name][kvdName])
		r.Reached = r.Kvd != nil && r.Kvd.Worst < r.Aim
		missed = missed || (r.Kvd != nil && !r.Reached)
		list = append(list, r)
	}
	return printReport(o, list, missed, printFailoverTable)
}

func printFailoverTable(w io.Writer, list []failoverRow) error {
	t := markdownTable{{"fault of the node that leads most", "etcd: median, worst", "kvd: median, worst", "aim", "kvd's other shards"}}
	for _, r := range list {
		t = append(t, r.line())
	}
	if err := t.print(w); err != nil {
		return err
	}
	_, err := fmt.Fprintln(w, "\ntime without writes; aim: for the worst of kvd")
	return err
}

func (r failoverRow) line() []string {
	line := []string{r.fault.label, "-", "-", "< " + formatMillis(r.Aim), "-"}
	if r.Etcd != nil {
		line[1] = medianAndWorstText(r.Etcd.Median, r.Etcd.Worst)
	}
	if r.Kvd == nil {
		return line
	}
	line[2] = medianAndWorstText(r.Kvd.Median, r.Kvd.Worst)
	if !r.Reached {
		line[3] = "missed: " + line[3]
	}
	if r.Kvd.OthersSamples > 0 {
		line[4] = medianAndWorstText(r.Kvd.OthersMedian, r.Kvd.OthersWorst)
	}
	return line
}

func medianAndWorstText(median, worst float64) string {
	return formatNumber(median) + ", " + formatMillis(worst)
}

func formatMillis(v float64) string { return formatNumber(v) + " ms" }
