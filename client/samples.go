package client

import (
	"context"
	"errors"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// NodeSamples contains a node's metrics for the last hour.
type NodeSamples struct {
	Node string
	// Err is set if the node did not respond. Nodes that run earlier releases have no samples.
	Err error
	// Every is the time between two samples, and Age is the time since the last one.
	Every, Age time.Duration
	Figures    []Figure
	// Silences lists the periods in which a peer was unreachable from this node.
	Silences []Silence
}

// Figure is a time series. Name is a metric name, or one of reads, writes, seconds (request latency), refused (requests
// that clients retry) and failed.
type Figure struct {
	Name string
	// UpTo is the upper bound of a histogram bucket in the unit of the metric, or 0 if the series is not a histogram.
	UpTo float64
	// Values has one value for each sample, the newest last. For counters, that is the increase since the previous
	// sample. Missing samples are NaN.
	Values []float32
}

// Silence is a period in which Node was unreachable from the reporting node.
type Silence struct {
	Node string
	// Began and Ended are how long ago the silence began and ended. Ended is 0 if it still lasts.
	Began, Ended time.Duration
}

// Samples returns the last hour of the named time series from all nodes, or all series if no names are given. It works
// without a quorum. Nodes that do not respond within Config.AttemptTimeout are reported in the result. It returns the
// same errors as Status.
func (c *Client) Samples(ctx context.Context, figures ...string) ([]NodeSamples, error) {
	const op = "samples"
	m, err := c.Map(ctx)
	if err != nil {
		return nil, &Error{Op: op, Err: errors.Unwrap(err)}
	}
	all := make([]NodeSamples, len(m.Nodes))
	failed := c.askNodes(ctx, m, func(ctx context.Context, i int, cl kvdpb.ClusterClient) (*kvdpb.ResponseHeader, error) {
		resp, err := cl.GetSamples(ctx, &kvdpb.GetSamplesRequest{Header: c.cluster.Header(0), Figures: figures})
		all[i] = newNodeSamples(resp)
		return resp.GetHeader(), err
	})
	for i, err := range failed {
		if isAccessError(err) {
			return nil, &Error{Op: op, Err: err}
		}
		all[i].Node, all[i].Err = m.Nodes[i].ID, err
	}
	return all, nil
}

func newNodeSamples(resp *kvdpb.GetSamplesResponse) NodeSamples {
	out := NodeSamples{Every: time.Duration(resp.GetStepMs()) * time.Millisecond, Age: time.Duration(resp.GetAgeMs()) * time.Millisecond}
	for _, s := range resp.GetSamples() {
		out.Figures = append(out.Figures, Figure{s.Figure, s.Le, s.Values})
	}
	for _, s := range resp.GetSilences() {
		out.Silences = append(out.Silences, Silence{s.Node, time.Duration(s.BeganMs) * time.Millisecond, time.Duration(s.EndedMs) * time.Millisecond})
	}
	return out
}
