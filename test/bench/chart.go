package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"os"
	"slices"
	"strings"
)

// Layout of the chart, in pixels. The plot's coordinates are relative to its panel.
const (
	panelWidth, panelHeight = 290, 230
	chartHeader             = 62
	plotLeft, plotRight     = 62, 262
	plotTop, plotBottom     = 36, 186
	maxGridSteps            = 4
)

// chartStyle gives the chart its own background, so that it stays readable on a page whose theme differs from the browser's.
const chartStyle = `<style>
text { font: 12px system-ui, sans-serif; fill: currentColor }
.title { font-size: 14px; font-weight: 600 }
.chart { color: #1f2328 } .background { fill: #fff } .kvd { color: #0969da } .etcd { color: #bc4c00 }
path, polyline { stroke: currentColor; fill: none } circle { fill: currentColor }
polyline { stroke-width: 2 } .etcd polyline { stroke-dasharray: 5 3 } .grid { opacity: .15 }
@media (prefers-color-scheme: dark) {
.chart { color: #e6edf3 } .background { fill: #0d1117 } .kvd { color: #58a6ff } .etcd { color: #f0883e }
}
</style>
`

// chartPanel shows one row of scale-out.
type chartPanel struct{ work, title string }

// chartPanels is the grid of panels. etcd's client does not batch, so kvd's batched results get panels of their own.
var chartPanels = [][]chartPanel{
	{{"get-unary", "Gets, one per RPC"}, {"put-unary", "Puts, one per RPC"}, {"txn-unary", "Transactions, one per RPC"}},
	{{"get", "Gets, batched"}, {"put", "Puts, batched"}, {"txn", "Transactions, batched"}},
}

// runChart prints the results of scale-out as an SVG chart.
func runChart(_ context.Context, o options) error {
	file := o.scaling.resultsFile
	if file == "" {
		return errors.New("--results is required: name the file that scale-out wrote")
	}
	text, err := os.ReadFile(file)
	if err != nil {
		return err
	}
	var results scaleResults
	if err := json.Unmarshal(text, &results); err != nil {
		return fmt.Errorf("%s is not a result of scale-out: %w", file, err)
	}
	svg, err := results.chart()
	if err != nil {
		return fmt.Errorf("%s: %w", file, err)
	}
	_, err = fmt.Print(svg)
	return err
}

// chart draws throughput against nodes. It takes only numbers from the results, so nothing needs escaping.
func (r *scaleResults) chart() (string, error) {
	var b strings.Builder
	width, height := len(chartPanels[0])*panelWidth, chartHeader+len(chartPanels)*panelHeight
	const title = "Operations per second by cluster size"
	fmt.Fprintf(&b, `<svg xmlns="http://www.w3.org/2000/svg" class="chart" role="img" width="%d" height="%d" viewBox="0 0 %[1]d %[2]d">
<title>%s</title>
%s<rect class="background" width="100%%" height="100%%" rx="6"/>
<text class="title" x="16" y="26">%[3]s</text>
<text x="16" y="46">All nodes share one host, with %[5]g%% of a core each. Medians and ranges. Transactions put two keys, in kvd on two shards.</text>
`, width, height, title, chartStyle, r.BudgetPercent)

	for y, panels := range chartPanels {
		for x, p := range panels {
			kvd, etcd := r.series(p.work, kvdName), r.series(p.work, etcdName)
			if len(kvd) == 0 {
				return "", fmt.Errorf("no kvd results for row %q: run scale-out without --only and --systems", p.work)
			}

			fmt.Fprintf(&b, `<g transform="translate(%d %d)"><text class="title" x="16" y="18">%s</text>`+"\n", x*panelWidth, chartHeader+y*panelHeight, p.title)
			axes := newChartAxes(slices.Concat(kvd, etcd))
			axes.drawGrid(&b)
			axes.drawSeries(&b, etcdName, etcd)
			axes.drawSeries(&b, kvdName, kvd)
			b.WriteString("</g>\n")
		}
	}

	return b.String() + "</svg>\n", nil
}

// series returns the points of a row on a system, by ascending cluster size.
func (r *scaleResults) series(work, system string) []*scalePoint {
	points := slices.DeleteFunc(slices.Clone(r.Points), func(p *scalePoint) bool { return p == nil || p.Work != work || p.System != system })
	slices.SortFunc(points, func(a, b *scalePoint) int { return cmp.Compare(a.Nodes, b.Nodes) })
	return points
}

// chartAxes are the linear axes of a panel. Throughput starts at zero.
type chartAxes struct {
	sizes []int   // ascending
	step  float64 // throughput between two grid lines
	steps int
}

func newChartAxes(points []*scalePoint) chartAxes {
	var a chartAxes
	highest := float64(maxGridSteps)
	for _, p := range points {
		a.sizes = append(a.sizes, p.Nodes)
		highest = max(highest, p.Max)
	}
	slices.Sort(a.sizes)
	a.sizes = slices.Compact(a.sizes)
	magnitude := math.Pow(10, math.Floor(math.Log10(highest/maxGridSteps)))
	for _, factor := range []float64{1, 2, 3, 4, 5, 6, 8, 10} {
		a.step = factor * magnitude
		if a.step*maxGridSteps >= highest {
			break
		}
	}
	a.steps = int(math.Ceil(highest / a.step))
	return a
}

// x leaves a margin of one node on both sides.
func (a chartAxes) x(nodes int) float64 {
	first, last := a.sizes[0]-1, a.sizes[len(a.sizes)-1]+1
	return plotLeft + (plotRight-plotLeft)*float64(nodes-first)/float64(last-first)
}

func (a chartAxes) y(rate float64) float64 {
	return plotBottom - (plotBottom-plotTop)*rate/(a.step*float64(a.steps))
}

func (a chartAxes) drawGrid(b *strings.Builder) {
	for i := range a.steps + 1 {
		rate := float64(i) * a.step
		fmt.Fprintf(b, `<path class="grid" d="M%d %.1fH%d"/><text x="%[1]d" y="%.1[2]f" dx="-6" dy="4" text-anchor="end">%[4]s</text>`+"\n",
			plotLeft, a.y(rate), plotRight, formatNumber(rate))
	}
	for _, n := range a.sizes {
		fmt.Fprintf(b, `<text x="%.1f" y="%d" dy="16" text-anchor="middle">%d</text>`+"\n", a.x(n), plotBottom, n)
	}
	fmt.Fprintf(b, `<text x="%d" y="%d" dy="32" text-anchor="middle">nodes</text>`+"\n", (plotLeft+plotRight)/2, plotBottom)
}

// drawSeries draws a line through the medians, a bar for each range, and the system's name.
func (a chartAxes) drawSeries(b *strings.Builder, system string, points []*scalePoint) {
	if len(points) == 0 {
		return
	}
	fmt.Fprintf(b, `<g class="%s">`+"\n", system)
	var line []string
	var x, y float64
	for _, p := range points {
		x, y = a.x(p.Nodes), a.y(p.Median)
		line = append(line, fmt.Sprintf("%.1f,%.1f", x, y))
		fmt.Fprintf(b, `<path d="M%.1f %.1fh6m-3 0V%.1fm-3 0h6"/><circle cx="%.1f" cy="%.1f" r="3"/>`+"\n", x-3, a.y(p.Min), a.y(p.Max), x, y)
	}
	fmt.Fprintf(b, `<polyline points="%s"/><text x="%.1f" y="%.1f" dx="7" dy="9">%s</text></g>`+"\n", strings.Join(line, " "), x, y, system)
}
