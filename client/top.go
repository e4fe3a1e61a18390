package client

import (
	"context"
	"errors"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// NodeTop describes the load on a node.
type NodeTop struct {
	Node string
	// Err is set if the node did not respond, or runs a release without this API.
	Err error
	// Samples is a sample of the requests that completed within the last Window.
	Window  time.Duration
	Samples []CallSample
	// UnderWay lists the longest-running requests in flight.
	UnderWay []CallUnderWay
	// AllShards is the load of prefixes without a tag. Only one node counts each request, so add up all nodes.
	AllShards []AllShardLoad
}

// AllShardLoad counts the ranges, deletes and watches of a prefix that go to all shards. If Others is set, it stands for all
// prefixes that the user may not read, or that the node has no space to track.
type AllShardLoad struct {
	Prefix            string
	Others            bool
	RequestsPerSecond float64
	Watches           uint64
}

// CallSample represents a number of similar requests. Key is the first key of the request, truncated to 256 bytes. User
// is the user name or, for an unauthenticated client, its address. Bytes is the combined size of the request and the
// response.
type CallSample struct {
	Op, Key, User string
	Calls, Bytes  uint64
}

// CallUnderWay is an in-flight batch of requests. Key is its first key.
type CallUnderWay struct {
	Op, Key, User string
	Shard         uint32
	Calls         int
	Age           time.Duration
	At            string // what the message waits for: the name of a TracePart
	Follower      string // as in TracePart
	FollowerAt    string
}

// Top returns the current load on all nodes. It works without a quorum. Nodes that do not respond within
// Config.AttemptTimeout are reported in the result. It returns the same errors as Status.
func (c *Client) Top(ctx context.Context) ([]NodeTop, error) {
	const op = "top"
	m, err := c.Map(ctx)
	if err != nil {
		return nil, &Error{Op: op, Err: errors.Unwrap(err)}
	}
	all := make([]NodeTop, len(m.Nodes))
	failed := c.askNodes(ctx, m, func(ctx context.Context, i int, cl kvdpb.ClusterClient) (*kvdpb.ResponseHeader, error) {
		resp, err := cl.GetTop(ctx, &kvdpb.GetTopRequest{Header: c.cluster.Header(0)})
		all[i] = newNodeTop(resp)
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

func newNodeTop(resp *kvdpb.GetTopResponse) NodeTop {
	out := NodeTop{Window: time.Duration(resp.GetWindowMs()) * time.Millisecond}
	for _, s := range resp.GetSamples() {
		out.Samples = append(out.Samples, CallSample{s.Op, string(s.Key), s.User, s.Calls, s.Bytes})
	}
	for _, l := range resp.GetAllShards() {
		out.AllShards = append(out.AllShards, AllShardLoad{l.Prefix, l.Others, l.RequestsPerSecond, l.Watches})
	}
	for _, w := range resp.GetUnderWay() {
		out.UnderWay = append(out.UnderWay, CallUnderWay{
			Op: w.Op, Key: string(w.Key), User: w.User, Shard: w.Shard, Calls: int(w.Calls), Age: time.Duration(w.AgeUs) * time.Microsecond, At: w.At,
			Follower: w.Follower, FollowerAt: w.FollowerAt,
		})
	}
	return out
}
