package client

import (
	"context"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// Space is an etcd keyspace. All of its keys begin with its tag, so they are in one slot.
type Space struct {
	Name  string
	Tag   string
	Shard uint32 // the owner of its slot
}

// CreateSpace creates an etcd keyspace on the given shard, or on any shard if it is 0. It does nothing if the keyspace
// exists. Use Map to list keyspaces. Errors: ErrRefused if the keyspace is on another shard or cannot be created,
// ErrDenied without the operate permission, ErrUnavailable and ErrClosed.
func (c *Client) CreateSpace(ctx context.Context, name string, shard uint32) (Space, error) {
	var resp *kvdpb.CreateSpaceResponse
	err := c.askCluster(ctx, "create keyspace "+name, func(ctx context.Context, cl kvdpb.ClusterClient, h *kvdpb.Header) (*kvdpb.ResponseHeader, error) {
		var err error
		resp, err = cl.CreateSpace(ctx, &kvdpb.CreateSpaceRequest{Header: h, Name: name, Shard: shard})
		return resp.GetHeader(), err
	})
	if err != nil {
		return Space{}, err
	}
	return Space{Name: resp.Space.GetName(), Tag: resp.Space.GetTag(), Shard: resp.Shard}, nil
}

// spacesOf returns the keyspaces in a cluster map.
func spacesOf(m *kvdpb.ClusterMap, owners *[slot.Count]uint32) []Space {
	all := kvdpb.AllSpaces(m)
	spaces := make([]Space, len(all))
	for i, s := range all {
		spaces[i] = Space{Name: s.Name, Tag: s.Tag, Shard: owners[slot.Of([]byte(s.Tag))]}
	}
	return spaces
}
