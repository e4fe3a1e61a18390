package client

import (
	"context"
	"errors"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// NodeMetrics contains a node's metrics for the last hour.
type NodeMetrics struct {
	Node string
	// Err is set if the node did not respond.
	Err     error
	Every   time.Duration // sampling interval
	Age     time.Duration // time since the last sample
	Figures []TimeSeries
	// Silences lists the periods in which a peer was unreachable from this node.
	Silences []Outage
	// NeverHeard lists the peers that the node has not heard from during its whole Uptime. They are not among the Silences.
	NeverHeard []string
	Uptime     time.Duration
	// ByObject has the shards or queues with the highest values in the newest sample, by time series and then by shard ID or queue
	// name. It is set only if all series were requested, and includes only queues that the caller may read.
	ByObject map[string]map[string]float64
	// Rates has the reads and writes per second during the last RateWindow, which is 0 if the node reports none.
	Rates      map[string]float64
	RateWindow time.Duration
}

// TimeSeries is a time series. Name is a metric name, or one of reads, writes, seconds (request latency), refused (requests
// that clients retry) and failed.
type TimeSeries struct {
	Name string
	// UpTo is the upper bound of a histogram bucket in the unit of the metric, or 0 if the series is not a histogram.
	UpTo float64
	// Values has one value for each sample, the newest last. For counters, that is the increase since the previous
	// sample. Missing samples are NaN.
	Values []float32
}

// Outage is a period in which Node was unreachable from the reporting node.
type Outage struct {
	Node string
	// Began and Ended are how long ago the outage began and ended. Ended is 0 for an ongoing outage.
	Began, Ended time.Duration
}

// Metrics returns the last hour of the named time series from all nodes, or all series if no names are given. It works
// without a quorum. Nodes that do not respond within Config.AttemptTimeout are reported in the result. It returns the
// same errors as Status.
func (a *Admin) Metrics(ctx context.Context, names ...string) ([]NodeMetrics, error) {
	const op = "samples"
	m, err := a.ClusterMap(ctx)
	if err != nil {
		return nil, &Error{Op: op, Err: errors.Unwrap(err)}
	}

	metrics := make([]NodeMetrics, len(m.Nodes))
	errs := a.queryNodes(ctx, m, func(ctx context.Context, i int, cl kvdpb.ClusterClient) (*kvdpb.ResponseHeader, error) {
		resp, err := cl.GetSamples(ctx, &kvdpb.GetSamplesRequest{Header: a.client.cluster.Header(0), Figures: names})
		metrics[i] = newNodeMetrics(resp)
		return resp.GetHeader(), err
	})

	for i, err := range errs {
		if isAccessError(err) {
			return nil, &Error{Op: op, Err: err}
		}
		metrics[i].Node = m.Nodes[i].ID
		metrics[i].Err = err
	}
	return metrics, nil
}

func newNodeMetrics(resp *kvdpb.GetSamplesResponse) NodeMetrics {
	out := NodeMetrics{
		Every: time.Duration(resp.GetStepMs()) * time.Millisecond,
		Age:   time.Duration(resp.GetAgeMs()) * time.Millisecond,

		NeverHeard: resp.GetNeverHeard(),
		Uptime:     time.Duration(resp.GetUptimeMs()) * time.Millisecond,
		ByObject:   map[string]map[string]float64{},
		Rates:      map[string]float64{},
		RateWindow: time.Duration(resp.GetRateWindowMs()) * time.Millisecond,
	}
	for _, s := range resp.GetObjects() {
		if out.ByObject[s.Figure] == nil {
			out.ByObject[s.Figure] = map[string]float64{}
		}
		out.ByObject[s.Figure][string(s.Name)] = s.Value
	}
	for _, rate := range resp.GetRates() {
		out.Rates[rate.Figure] = rate.PerSecond
	}
	for _, s := range resp.GetSamples() {
		out.Figures = append(out.Figures, TimeSeries{Name: s.Figure, UpTo: s.Le, Values: s.Values})
	}
	for _, s := range resp.GetSilences() {
		out.Silences = append(out.Silences, Outage{
			Node:  s.Node,
			Began: time.Duration(s.BeganMs) * time.Millisecond,
			Ended: time.Duration(s.EndedMs) * time.Millisecond,
		})
	}
	return out
}
