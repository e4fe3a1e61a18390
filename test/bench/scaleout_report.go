package main

import (
	"fmt"
	"io"
	"slices"
	"strings"
)

const (
	// A round in which no node used saturatedPercent of its budget was limited by something else, such as the host.
	saturatedPercent = 95
	// The aim: aimNodes nodes serve wantedScaleOut times as much as clusterSize nodes.
	aimNodes       = 12
	wantedScaleOut = 3
)

// scaleResults is the content of the file of --results.
type scaleResults struct {
	Machine       string        `json:"machine"`
	Limiter       string        `json:"limiter"`
	BudgetPercent float64       `json:"budget_percent_of_core"`
	WindowSeconds float64       `json:"window_seconds"`
	Points        []*scalePoint `json:"points"`
}

// scalePoint has all rounds of a row on a cluster: one point of a chart.
type scalePoint struct {
	Work string `json:"work"`
	scaleCluster
	// These are operations per second, over all rounds.
	Median float64 `json:"median"`
	Min    float64 `json:"min"`
	Max    float64 `json:"max"`

	Errors            int64        `json:"errors"`
	UnsaturatedRounds int          `json:"unsaturated_rounds"`
	Rounds            []scaleRound `json:"rounds"`
}

// point returns nil if the row was not measured on the cluster.
func (r *scaleResults) point(work string, c scaleCluster) *scalePoint {
	i := slices.IndexFunc(r.Points, func(p *scalePoint) bool { return p.Work == work && p.scaleCluster == c })
	if i < 0 {
		return nil
	}
	return r.Points[i]
}

func (r *scaleResults) add(work string, c scaleCluster, round scaleRound) {
	p := r.point(work, c)
	if p == nil {
		p = &scalePoint{Work: work, scaleCluster: c}
		r.Points = append(r.Points, p)
	}

	p.Rounds = append(p.Rounds, round)
	p.Errors += round.Errors
	if round.BusiestPercent < saturatedPercent {
		p.UnsaturatedRounds++
	}

	var rates []float64
	for _, m := range p.Rounds {
		rates = append(rates, m.OpsPerSecond)
	}
	p.Median = medianOf(rates)
	p.Min = slices.Min(rates)
	p.Max = slices.Max(rates)
}

// missedAims describes the rows that miss their aim. It is empty unless both sizes of the aim were measured. A small
// cluster that did not use its budget would inflate the ratio, so it misses the aim, too.
func (r *scaleResults) missedAims(rows []scaleRow) (missed []string) {
	for _, row := range rows {
		small, large := r.point(row.name, scaleCluster{kvdName, clusterSize}), r.point(row.name, scaleCluster{kvdName, aimNodes})
		switch {
		case !row.hasAim || small == nil || large == nil:
		case small.Errors+large.Errors > 0:
			missed = append(missed, row.label+": requests failed")
		case small.UnsaturatedRounds > 0:
			missed = append(missed, fmt.Sprintf("%s: %d nodes did not use their budget", row.label, clusterSize))
		case large.Median < wantedScaleOut*small.Median:
			missed = append(missed, fmt.Sprintf("%s: %d nodes serve less than %d times as much as %d", row.label, aimNodes, wantedScaleOut, clusterSize))
		}
	}
	return missed
}

// printTable prints a table for each system, because one for both would be too wide for docs/internals/benchmarks.md.
func (r *scaleResults) printTable(w io.Writer, clusters []scaleCluster, rows []scaleRow) error {
	fmt.Fprintf(w, "\nOperations per second with %g %% of a core per node (limiter: %s): median and range of the rounds.\n", r.BudgetPercent, r.Limiter)
	for _, kind := range []string{kvdName, etcdName} {
		systemClusters := slices.DeleteFunc(slices.Clone(clusters), func(c scaleCluster) bool { return c.System != kind })
		if len(systemClusters) == 0 {
			continue
		}
		fmt.Fprintln(w)
		if err := r.table(systemClusters, rows).print(w); err != nil {
			return err
		}
	}
	_, err := fmt.Fprintf(w, "\n%s\n", strings.Join(r.notes(rows), "\n"))
	return err
}

// table has a column for each of the clusters, which belong to one system, and the ratio of the last to the first.
func (r *scaleResults) table(clusters []scaleCluster, rows []scaleRow) markdownTable {
	first, last := clusters[0], clusters[len(clusters)-1]
	head := []string{first.System}
	for _, c := range clusters {
		head = append(head, fmt.Sprintf("%d nodes", c.Nodes))
	}
	t := markdownTable{append(head, fmt.Sprintf("%d : %d", last.Nodes, first.Nodes))}

	for _, row := range rows {
		small, large := r.point(row.name, first), r.point(row.name, last)
		if small == nil {
			continue
		}

		line := []string{row.label}
		for _, c := range clusters {
			line = append(line, r.point(row.name, c).cell())
		}
		ratio := ""
		if large != nil && small.Median > 0 {
			ratio = fmt.Sprintf("%.2f", large.Median/small.Median)
		}
		t = append(t, append(line, ratio))
	}
	return t
}

func (p *scalePoint) cell() string {
	if p == nil {
		return ""
	}
	text := formatNumber(p.Median)
	if len(p.Rounds) > 1 {
		text += fmt.Sprintf(" (%s–%s)", formatNumber(p.Min), formatNumber(p.Max))
	}
	if p.UnsaturatedRounds > 0 {
		text += " *"
	}
	return text
}

func (r *scaleResults) notes(rows []scaleRow) (notes []string) {
	if slices.ContainsFunc(r.Points, func(p *scalePoint) bool { return p.UnsaturatedRounds > 0 }) {
		notes = append(notes, fmt.Sprintf("`*` In at least one round, the busiest node used less than %d %% of its budget.", saturatedPercent))
	}
	var failed int64
	for _, p := range r.Points {
		failed += p.Errors
		if i := slices.IndexFunc(p.Rounds, func(m scaleRound) bool { return m.Errors > 0 }); i >= 0 {
			notes = append(notes, fmt.Sprintf("%s, %s: %d requests failed, the first with %q", p.Work, p.scaleCluster, p.Errors, p.Rounds[i].FirstError))
		}
	}
	notes = append(notes, fmt.Sprintf("Failed requests: %d.", failed))
	for _, text := range r.missedAims(rows) {
		notes = append(notes, "Aim missed: "+text+".")
	}
	return notes
}
