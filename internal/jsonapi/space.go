package jsonapi

import "github.com/kvd-io/kvd/client"

// Space is an etcd keyspace, as kvctl etcd prints it.
type Space struct {
	Name  string `json:"name"`
	Shard uint32 `json:"shard"`
	// Prefix is the prefix of the keyspace's keys in kvd, for use in role permissions.
	Prefix string `json:"prefix"`
	// Endpoints are the addresses that etcd clients connect to.
	Endpoints []string `json:"endpoints"`
}

// NewSpace returns a keyspace with its endpoints from a cluster map.
func NewSpace(s client.Keyspace, m *client.Map) Space {
	out := Space{
		Name:      s.Name,
		Shard:     s.Shard,
		Prefix:    s.Tag,
		Endpoints: []string{},
	}
	for i := range m.Nodes {
		if addr := m.Nodes[i].EtcdAddrOf(s.Name); addr != "" {
			out.Endpoints = append(out.Endpoints, addr)
		}
	}
	return out
}
