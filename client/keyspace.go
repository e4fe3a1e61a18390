package client

import (
	"context"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// Keyspace is an etcd keyspace. All of its keys begin with its tag, so they are in one slot.
type Keyspace struct {
	Name  string
	Tag   string
	Shard uint32 // the owner of its slot
}

// CreateKeyspace creates an etcd keyspace on the given shard, or on any shard if it is 0. It does nothing if the keyspace
// exists. Use ClusterMap to list keyspaces. Errors: ErrRefused if the keyspace is on another shard or cannot be created,
// ErrDenied without the operate permission, ErrUnavailable and ErrClosed.
func (a *Admin) CreateKeyspace(ctx context.Context, name string, shard uint32) (Keyspace, error) {
	var resp *kvdpb.CreateSpaceResponse
	create := func(ctx context.Context, cl kvdpb.ClusterClient, h *kvdpb.Header) (_ *kvdpb.ResponseHeader, err error) {
		resp, err = cl.CreateSpace(ctx, &kvdpb.CreateSpaceRequest{Header: h, Name: name, Shard: shard})
		return resp.GetHeader(), err
	}
	if err := a.changeCluster(ctx, "create keyspace "+name, create); err != nil {
		return Keyspace{}, err
	}
	return Keyspace{Name: resp.Space.GetName(), Tag: resp.Space.GetTag(), Shard: resp.Shard}, nil
}

// spacesOf returns the keyspaces in a cluster map.
func spacesOf(m *kvdpb.ClusterMap, owners *[slot.Count]uint32) []Keyspace {
	pbSpaces := kvdpb.AllSpaces(m)
	spaces := make([]Keyspace, len(pbSpaces))
	for i, s := range pbSpaces {
		tagSlot := slot.Of([]byte(s.Tag))
		spaces[i] = Keyspace{Name: s.Name, Tag: s.Tag, Shard: owners[tagSlot]}
	}
	return spaces
}
