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
	Samples []RequestSample
	// UnderWay lists the longest-running requests in flight.
	UnderWay []InFlightRequest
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

// RequestSample represents a number of similar requests. Key is a random key of the request, truncated to 256 bytes, and
// empty if the caller may not read it. User is the user name or, for an unauthenticated client, its address. Bytes is the
// combined size of the request and the response.
type RequestSample struct {
	Op    string
	Key   string
	User  string
	Calls uint64
	Bytes uint64
}

// InFlightRequest is an in-flight batch of requests. Key is its first key, if the caller may read that.
type InFlightRequest struct {
	Op         string
	Key        string
	User       string
	Shard      uint32
	Calls      int
	Age        time.Duration
	At         string // what the message waits for: the name of a TracePart
	Follower   string // as in TracePart
	FollowerAt string
}

// Top returns the current load on all nodes. It works without a quorum. Nodes that do not respond within
// Config.AttemptTimeout are reported in the result. It returns the same errors as Status.
func (a *Admin) Top(ctx context.Context) ([]NodeTop, error) {
	const op = "top"
	m, err := a.ClusterMap(ctx)
	if err != nil {
		return nil, &Error{Op: op, Err: errors.Unwrap(err)}
	}

	tops := make([]NodeTop, len(m.Nodes))
	errs := a.queryNodes(ctx, m, func(ctx context.Context, i int, cl kvdpb.ClusterClient) (*kvdpb.ResponseHeader, error) {
		resp, err := cl.GetTop(ctx, &kvdpb.GetTopRequest{Header: a.client.cluster.Header(0)})
		tops[i] = newNodeTop(resp)
		return resp.GetHeader(), err
	})

	for i, err := range errs {
		if isAccessError(err) {
			return nil, &Error{Op: op, Err: err}
		}
		tops[i].Node = m.Nodes[i].ID
		tops[i].Err = err
	}
	return tops, nil
}

func newNodeTop(resp *kvdpb.GetTopResponse) NodeTop {
	out := NodeTop{Window: time.Duration(resp.GetWindowMs()) * time.Millisecond}
	for _, s := range resp.GetSamples() {
		out.Samples = append(out.Samples, RequestSample{
			Op:    s.Op,
			Key:   string(s.Key),
			User:  s.User,
			Calls: s.Calls,
			Bytes: s.Bytes,
		})
	}

	for _, l := range resp.GetAllShards() {
		out.AllShards = append(out.AllShards, AllShardLoad{
			Prefix:            l.Prefix,
			Others:            l.Others,
			RequestsPerSecond: l.RequestsPerSecond,
			Watches:           l.Watches,
		})
	}

	for _, w := range resp.GetUnderWay() {
		out.UnderWay = append(out.UnderWay, InFlightRequest{
			Op:         w.Op,
			Key:        string(w.Key),
			User:       w.User,
			Shard:      w.Shard,
			Calls:      int(w.Calls),
			Age:        time.Duration(w.AgeUs) * time.Microsecond,
			At:         w.At,
			Follower:   w.Follower,
			FollowerAt: w.FollowerAt,
		})
	}
	return out
}
