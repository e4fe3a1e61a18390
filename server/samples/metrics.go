package samples

import (
	"math"
	"slices"
	"strings"

	dto "github.com/prometheus/client_model/go"
	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// metricKind determines how the series of a metric are aggregated.
type metricKind int

const (
	kindSum          metricKind = iota // sum of all series
	kindMaxMagnitude                   // value furthest from 0
	kindIncrease                       // growth of the sum since the previous sample
	kindBuckets                        // observations in each bucket since the previous sample
)

// series selects all series of a metric, or only those whose label has one of the given values. The suffixes
// "_sum" and "_count" select the sum and the count of a histogram, as in Prometheus.
type series struct {
	metric      string
	labelName   string
	labelValues []string
}

// recordedMetric describes a metric that a node samples. Most are named after their only source metric.
type recordedMetric struct {
	name        string
	kind        metricKind
	series      []series  // if nil, the Prometheus metric called name
	api         string    // if set, selects only series with this api label
	upperBounds []float64 // bucket bounds, except for the last bucket, which is unbounded
	hasRate     bool      // the node also reports its current rate
	namesShard  bool      // the node also reports the shard with the highest value
	skipsAdmin  bool      // omits the requests that query or manage the cluster
}

const requestMetric = "kvd_request_duration_seconds"

// recordedMetrics lists everything that a node samples. TestSamplesFitInMemory bounds their size.
var recordedMetrics = []recordedMetric{
	{
		name:    "reads",
		hasRate: true,
		kind:    kindIncrease,
		series: []series{
			{metric: "kvd_batch_gets_sum"},
			{requestMetric + "_count", "method", []string{"Get", "Range", "History"}},
		},
	},
	{
		name:    "writes",
		hasRate: true,
		kind:    kindIncrease,
		series: []series{
			{metric: "kvd_batch_writes_sum"},
			{requestMetric + "_count", "method", []string{"Put", "Delete", "DeleteRange", "Txn"}},
		},
	},
	{
		name:        "seconds",
		kind:        kindBuckets,
		upperBounds: doublingBounds(200e-6, 16),
		series: []series{
			{requestMetric, "method", []string{"Batch", "Get", "Range", "History", "Put", "Delete", "DeleteRange", "Txn"}},
		},
	},
	{
		// Clients retry these requests.
		name:       "refused",
		skipsAdmin: true,
		kind:       kindIncrease,
		series: []series{
			{requestMetric + "_count", "code", []string{"Unavailable", "ResourceExhausted", "Aborted"}},
		},
	},
	{
		name:       "failed",
		skipsAdmin: true,
		kind:       kindIncrease,
		series: []series{
			{requestMetric + "_count", "code", []string{"DeadlineExceeded", "Unknown", "Internal", "DataLoss"}},
		},
	},
	gatewayFailures("http"),
	gatewayFailures("etcd"),
	gatewayFailures("consul"),
	gatewayFailures("dns"),
	gatewayFailures("zookeeper"),
	{name: "kvd_gateway_request_duration_seconds", kind: kindBuckets, upperBounds: []float64{1}},

	{name: "kvd_log_append_seconds_sum", kind: kindIncrease},
	{name: "kvd_log_append_seconds_count", kind: kindIncrease},
	{name: "kvd_txn_wait_seconds", kind: kindBuckets, upperBounds: []float64{0.8192}},
	{name: "kvd_move_wait_seconds", kind: kindBuckets, upperBounds: []float64{0.8192}},
	{name: "process_cpu_seconds_total", kind: kindIncrease},
	{name: "kvd_cpu_wait_seconds_total", kind: kindIncrease},
	{name: "process_resident_memory_bytes", kind: kindSum},
	{name: "kvd_memory_budget_bytes", kind: kindSum},
	{name: "kvd_memory_used_bytes", kind: kindSum},
	{name: "kvd_memory_rejected_total", kind: kindIncrease},
	{name: "memory_requests_bytes", kind: kindSum, series: memoryUsedFor("requests")},
	{name: "memory_responses_bytes", kind: kindSum, series: memoryUsedFor("responses")},
	{name: "memory_watches_bytes", kind: kindSum, series: memoryUsedFor("watches")},
	{name: "memory_connections_bytes", kind: kindSum, series: memoryUsedFor("connections", "streams")},
	{name: "kvd_store_file_bytes", kind: kindSum},
	{name: "kvd_store_memtable_share", kind: kindSum},
	{name: "kvd_disk_free_bytes", kind: kindSum},
	{name: "kvd_disk_nearly_full", kind: kindMaxMagnitude},
	{name: "kvd_nodelog_segments", kind: kindSum},
	{name: "kvd_nodelog_bytes", kind: kindSum},
	{name: "kvd_nodelog_live_bytes", kind: kindSum},
	{name: "kvd_shard_leaderships_total", kind: kindIncrease},
	{name: "kvd_shard_read_round_failures_total", kind: kindIncrease},
	{name: "kvd_shard_queue_bytes", kind: kindMaxMagnitude, namesShard: true},
	{name: "kvd_shard_staleness_seconds", kind: kindMaxMagnitude, namesShard: true},
	{name: "kvd_fsm_commit_violations_total", kind: kindSum, namesShard: true},
	{name: "kvd_replicas_corrupt", kind: kindSum},
	{name: "kvd_txn_in_doubt_seconds", kind: kindMaxMagnitude, namesShard: true},
	{name: "kvd_queue_oldest_age_seconds", kind: kindMaxMagnitude},
	{name: "kvd_queue_oldest_taken_seconds", kind: kindMaxMagnitude},
	{name: "kvd_queue_paused_seconds", kind: kindMaxMagnitude},
	{name: "kvd_queue_no_worker_seconds", kind: kindMaxMagnitude},
	{name: "kvd_queue_failing_seconds", kind: kindMaxMagnitude},
	{name: "dead_letters", kind: kindSum, series: []series{{"kvd_queue_messages", "state", []string{"dead"}}}},
	{name: "kvd_clock_offset_seconds", kind: kindMaxMagnitude},
	{name: "kvd_certificate_warning", kind: kindMaxMagnitude},
	{name: "kvd_connections_refused_total", kind: kindIncrease},
	{name: "kvd_stderr_dropped_lines_total", kind: kindIncrease},
	{name: "kvd_audit_dropped_total", kind: kindIncrease},
}

// gatewayFailures records the failed requests of an API.
func gatewayFailures(api string) recordedMetric {
	return recordedMetric{
		name:   "gateway_failed_" + api,
		kind:   kindIncrease,
		series: []series{{"kvd_gateway_requests_total", "outcome", []string{"failed"}}},
		api:    api,
	}
}

// memoryUsedFor selects the consumers of the memory budget that have one of the given purposes, on any port.
func memoryUsedFor(purposes ...string) []series {
	var consumers []string
	for _, prefix := range []string{"client", "http", "etcd", "consul", "zookeeper", "waiting"} {
		for _, purpose := range purposes {
			consumers = append(consumers, prefix+"_"+purpose)
		}
	}
	return []series{{"kvd_memory_used_bytes", "consumer", consumers}}
}

// doublingBounds returns upper bounds of buckets, each twice the previous one.
func doublingBounds(first float64, n int) []float64 {
	out := make([]float64, n)
	for i := range out {
		out[i] = first * math.Exp2(float64(i))
	}
	return out
}

// valueCount returns the number of values that the metric occupies in a sample.
func (f *recordedMetric) valueCount() int {
	if f.kind == kindBuckets {
		return len(f.upperBounds) + 1
	}
	return 1
}

// isIncrease reports whether samples store the delta from the previous sample.
func (f *recordedMetric) isIncrease() bool { return f.kind == kindIncrease || f.kind == kindBuckets }

// addValues adds the metric's current values to out, which has valueCount elements. For increases, these are the totals
// since the node started.
func (f *recordedMetric) addValues(families map[string]*dto.MetricFamily, out []float64) {
	sources := f.series
	if sources == nil {
		sources = []series{{metric: f.name}}
	}

	for _, s := range sources {
		name := strings.TrimSuffix(strings.TrimSuffix(s.metric, "_sum"), "_count")
		for _, m := range families[name].GetMetric() {
			if s.labelName != "" && !slices.Contains(s.labelValues, labelOf(m, s.labelName)) {
				continue
			}
			if f.api != "" && labelOf(m, "api") != f.api {
				continue
			}
			if f.skipsAdmin && isAdminMethod(labelOf(m, "method")) {
				continue
			}

			h := m.Histogram
			switch {
			case f.kind == kindBuckets:
				f.addHistogram(h, out)
			case h != nil && strings.HasSuffix(s.metric, "_sum"):
				out[0] += h.GetSampleSum()
			case h != nil:
				out[0] += float64(h.GetSampleCount())
			default:
				v := scalarOf(m)
				if f.kind != kindMaxMagnitude {
					out[0] += v
				} else if math.Abs(v) > math.Abs(out[0]) {
					out[0] = v
				}
			}
		}
	}
}

// labelOf returns the value of a label, or "".
func labelOf(m *dto.Metric, name string) string {
	for _, l := range m.Label {
		if l.GetName() == name {
			return l.GetValue()
		}
	}
	return ""
}

// isAdminMethod reports whether a label of requestMetric is a method that queries or manages the cluster. Whoever monitors an outage makes
// such requests fail, which says nothing about applications.
func isAdminMethod(method string) bool {
	service, _, _ := strings.Cut(method, ".")
	isMethod := func(d grpc.MethodDesc) bool { return d.MethodName == method }
	return service == "Access" || service == "Backup" || service == "Recovery" || slices.ContainsFunc(kvdpb.Cluster_ServiceDesc.Methods, isMethod)
}

// findWorstShards returns the shard with the highest value above 0 for each metric that names one.
func findWorstShards(families map[string]*dto.MetricFamily) (found []*kvdpb.ObjectSample) {
	for i := range recordedMetrics {
		if !recordedMetrics[i].namesShard {
			continue
		}
		worst := &kvdpb.ObjectSample{Figure: recordedMetrics[i].name}
		for _, m := range families[worst.Figure].GetMetric() {
			if v := scalarOf(m); v > worst.Value {
				worst.Name = []byte(labelOf(m, "shard"))
				worst.Value = v
			}
		}
		if worst.Value > 0 {
			found = append(found, worst)
		}
	}
	return found
}

// scalarOf returns the value of a gauge or a counter.
func scalarOf(m *dto.Metric) float64 { return m.GetGauge().GetValue() + m.GetCounter().GetValue() }

// addHistogram adds the observations in each bucket of a histogram. Prometheus buckets are cumulative, and the recorded
// ones are not.
func (f *recordedMetric) addHistogram(h *dto.Histogram, out []float64) {
	below := uint64(0)
	for i, le := range f.upperBounds {
		for _, b := range h.GetBucket() {
			// Allow for floating-point error when matching bounds.
			if math.Abs(b.GetUpperBound()-le) < le/1e6 {
				out[i] += float64(b.GetCumulativeCount() - below)
				below = b.GetCumulativeCount()
			}
		}
	}
	out[len(f.upperBounds)] += float64(h.GetSampleCount() - below)
}
