package diagnostics

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"strconv"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

// HourSummary holds a cluster's metrics for the last hour, for graphs. Its JSON field names are a stable API.
type HourSummary struct {
	EveryMS int64 `json:"every_ms"` // sampling interval
	// Figures are sums over the reachable nodes, newest last. A value is null if no node has a sample.
	Figures struct {
		Reads    Values `json:"reads"` // per second, like the next three
		Writes   Values `json:"writes"`
		Refused  Values `json:"refused"` // clients retry these requests
		Failed   Values `json:"failed"`
		MedianMS Values `json:"median_ms"` // p50 latency
		SlowMS   Values `json:"slow_ms"`   // p99 latency

		// These are set only for a single node. They are the history of the fields of Node.
		CPU         Values `json:"cpu,omitempty"`
		MemoryBytes Values `json:"memory_bytes,omitempty"`
		SyncMS      Values `json:"sync_ms,omitempty"`
	} `json:"figures"`
	// Current is omitted unless every reachable node reports its rates.
	Current  *CurrentRates `json:"current,omitempty"`
	AgeMS    int64         `json:"age_ms"` // mean age of the nodes' newest samples
	Nodes    []Node        `json:"nodes"`
	Silences []Silence     `json:"silences"`
}

// CurrentRates are the requests per second during the last WindowMS.
type CurrentRates struct {
	WindowMS int64   `json:"window_ms"`
	Reads    float64 `json:"reads"`
	Writes   float64 `json:"writes"`
}

// Node is the current state of a node.
type Node struct {
	ID             string  `json:"id"`
	Problem        string  `json:"problem,omitempty"` // why the node has no samples
	OldestSampleMS int64   `json:"reach_ms"`          // age of the oldest sample
	CPU            float64 `json:"cpu"`               // processors in use
	MemoryBytes    float64 `json:"memory_bytes"`
	DiskShare      float64 `json:"disk_share"` // fraction of the data space in use, 0 to 1
	// SlowSyncMS is the mean log append latency in the newest sample with writes, or null if there were no recent writes.
	SlowSyncMS *float64 `json:"slow_sync_ms"`

	Unreachable  *Downtime     `json:"unreachable,omitempty"`
	MemoryBudget *MemoryBudget `json:"memory_budget,omitempty"`
}

// Silence is a period during which a node was unreachable from the other nodes.
type Silence struct {
	Node       string `json:"node"`
	BeganAgoMS int64  `json:"began_ms"` // how long ago it began
	EndedAgoMS *int64 `json:"ended_ms"` // how long ago it ended, or null if it is ongoing
}

// Values is a series of samples. NaN marks a missing sample and is encoded as null.
type Values []float64

// MarshalJSON implements json.Marshaler. Four digits are enough for a graph.
func (v Values) MarshalJSON() ([]byte, error) {
	out := make([]byte, 1, 6*len(v)+2)
	out[0] = '['
	for i, x := range v {
		if i > 0 {
			out = append(out, ',')
		}
		if math.IsNaN(x) || math.IsInf(x, 0) {
			out = append(out, "null"...)
		} else {
			out = strconv.AppendFloat(out, x, 'g', 4, 64)
		}
	}
	return append(out, ']'), nil
}

// HourFigures names the time series that SummarizeHour needs.
var HourFigures = append([]string{
	"reads", "writes", "refused", "failed", "seconds", appendSecondsMetric, appendCountMetric,
	"process_cpu_seconds_total", "process_resident_memory_bytes", fileBytesMetric, freeBytesMetric,
}, memoryMetrics()...)

const (
	appendSecondsMetric = "kvd_log_append_seconds_sum"
	appendCountMetric   = "kvd_log_append_seconds_count"
	fileBytesMetric     = "kvd_store_file_bytes"
	freeBytesMetric     = "kvd_disk_free_bytes"
)

// SummarizeHour adds up the samples of all nodes.
func SummarizeHour(nodes []client.NodeMetrics) HourSummary { return summarize(nodes, nodes) }

// SummarizeNodeHour is like SummarizeHour, but sums only one node's metrics. ok is false if there is no such node.
func SummarizeNodeHour(nodes []client.NodeMetrics, id string) (_ HourSummary, ok bool) {
	index := slices.IndexFunc(nodes, func(n client.NodeMetrics) bool { return n.Node == id })
	if index < 0 {
		return HourSummary{}, false
	}
	node := nodes[index : index+1]
	out := summarize(nodes, node)

	f := &out.Figures
	f.CPU = perSecond(sumNamed(node, "process_cpu_seconds_total"), out.EveryMS)
	f.MemoryBytes = sumNamed(node, "process_resident_memory_bytes")
	seconds, counts := sumNamed(node, appendSecondsMetric), sumNamed(node, appendCountMetric)
	for i := range min(len(seconds), len(counts)) {
		f.SyncMS = append(f.SyncMS, 1000*seconds[i]/counts[i]) // NaN without writes
	}
	return out, true
}

// summarize returns the state of all nodes, and the sums of the selected nodes' figures.
func summarize(nodes, selected []client.NodeMetrics) HourSummary {
	out := HourSummary{Nodes: make([]Node, len(nodes)), Silences: findSilences(nodes)}
	for i := range nodes {
		n := (*nodeSamples)(&nodes[i])
		out.Nodes[i] = n.summary()
		out.Nodes[i].Unreachable = FindDowntime(nodes, n.Node)
		out.EveryMS = max(out.EveryMS, n.Every.Milliseconds())
	}

	f := &out.Figures
	f.Reads = perSecond(sumNamed(selected, "reads"), out.EveryMS)
	f.Writes = perSecond(sumNamed(selected, "writes"), out.EveryMS)
	f.Refused = perSecond(sumNamed(selected, "refused"), out.EveryMS)
	f.Failed = perSecond(sumNamed(selected, "failed"), out.EveryMS)
	f.MedianMS, f.SlowMS = callDurationPercentiles(selected)

	reachable := slices.DeleteFunc(slices.Clone(selected), func(n client.NodeMetrics) bool { return n.Err != nil })
	out.Current = sumRates(reachable)
	for _, n := range reachable {
		out.AgeMS += n.Age.Milliseconds() / int64(len(reachable))
	}
	return out
}

// sumRates returns nil if there are no nodes, or the sum would lack one.
func sumRates(nodes []client.NodeMetrics) *CurrentRates {
	var sum *CurrentRates
	for _, n := range nodes {
		if n.RateWindow == 0 {
			return nil
		}
		sum = cmp.Or(sum, new(CurrentRates))
		sum.WindowMS = max(sum.WindowMS, n.RateWindow.Milliseconds())
		sum.Reads += n.Rates["reads"]
		sum.Writes += n.Rates["writes"]
	}
	return sum
}

// sumNamed is sumFigures for the time series with a name.
func sumNamed(nodes []client.NodeMetrics, name string) Values {
	return sumFigures(nodes, func(series client.TimeSeries) bool { return series.Name == name })
}

// perSecond converts increases per sample to increases per second, in place.
func perSecond(values Values, everyMS int64) Values {
	for i := range values {
		values[i] *= 1000 / float64(everyMS)
	}
	return values
}

// summary returns the current state of a node.
func (n *nodeSamples) summary() Node {
	out := Node{ID: n.Node}
	if n.Err != nil {
		out.Problem = jsonapi.OneLine(n.Err.Error())
		return out
	}

	out.OldestSampleMS = n.oldestAge().Milliseconds()
	out.CPU = n.lastValue("process_cpu_seconds_total") / n.Every.Seconds()
	out.MemoryBytes = n.lastValue("process_resident_memory_bytes")
	out.MemoryBudget = n.memoryBudget()
	used := n.lastValue(fileBytesMetric)
	free := n.lastValue(freeBytesMetric)
	if used+free > 0 {
		out.DiskShare = used / (used + free)
	}
	if mean := n.meanAppendSeconds(); !math.IsNaN(mean) {
		out.SlowSyncMS = new(1000 * mean)
	}
	return out
}

// recentPeriod is the aggregation window for metrics that have too few events in a single sample.
const recentPeriod = 5 * time.Minute

// sumFigures adds up the matching time series of all nodes, aligning samples by age.
func sumFigures(nodes []client.NodeMetrics, matches func(client.TimeSeries) bool) Values {
	var backwards Values // the newest first
	for _, node := range nodes {
		if node.Every <= 0 {
			continue
		}

		// A node whose newest sample is old contributes nothing to the most recent positions.
		missing := int(max(0, node.Age-node.Every/2) / node.Every)
		for _, series := range node.Figures {
			if !matches(series) {
				continue
			}

			for i, v := range slices.Backward(series.Values) {
				index := missing + len(series.Values) - 1 - i
				for len(backwards) <= index {
					backwards = append(backwards, math.NaN())
				}
				switch {
				case math.IsNaN(float64(v)):
				// The sample is missing.
				case math.IsNaN(backwards[index]):
					backwards[index] = float64(v)
				default:
					backwards[index] += float64(v)
				}
			}
		}
	}

	slices.Reverse(backwards)
	return backwards
}

// callDurationPercentiles returns the p50 and p99 request latency across all nodes.
func callDurationPercentiles(nodes []client.NodeMetrics) (median, p99 Values) {
	countsByBound := map[float64]Values{}
	for _, n := range nodes {
		for _, f := range n.Figures {
			if f.Name == "seconds" {
				countsByBound[f.UpTo] = nil
			}
		}
	}

	bounds := slices.Sorted(maps.Keys(countsByBound))
	length := 0
	for _, bound := range bounds {
		countsByBound[bound] = sumFigures(nodes, func(f client.TimeSeries) bool { return f.Name == "seconds" && f.UpTo == bound })
		length = max(length, len(countsByBound[bound]))
	}

	for i := range length {
		var b buckets
		for _, bound := range bounds {
			// The series all end now, but may differ in length.
			counts := countsByBound[bound]
			index := i - (length - len(counts))
			if index >= 0 && !math.IsNaN(counts[index]) {
				b = append(b, bucket{bound, counts[index]})
			}
		}
		median = append(median, 1000*b.quantile(0.5))
		p99 = append(p99, 1000*b.quantile(0.99))
	}
	return median, p99
}
