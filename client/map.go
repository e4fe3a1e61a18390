package client

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// Map is the cluster map that a node has returned. It is large, so pass a pointer.
type Map struct {
	Epoch     uint64
	ClusterID string
	Nodes     []MapNode
	Shards    []MapShard
	// Owners maps each slot to the shard that owns it.
	Owners [slot.Count]uint32
	// Leaders maps each shard to its leader, if the node or the client knows it.
	Leaders map[uint32]string
	// Revision is the highest revision that the client has seen.
	Revision uint64
	// FeatureLevel determines which features the nodes use; see FinishUpgrade.
	FeatureLevel int
	// Spaces lists the etcd keyspaces, starting with the default one.
	Spaces []Keyspace
	// Generation changes with each recovery from quorum loss. It is 0 if there has been none.
	Generation uint64
	// MetaReplicas lists the nodes with voting replicas of the meta shard, which stores the map.
	MetaReplicas []string
}

// MapNode is a node of the map.
type MapNode struct {
	ID         string
	ClientAddr string
	PeerAddr   string
	HTTPAddr   string
	EtcdAddr   string // etcd API addresses: HOST:PORT,HOST:PORT=KEYSPACE
	Version    string
	// FeatureLevel is the highest level that the node's binary supports.
	FeatureLevel int
	TLS          bool // the node has certificates
}

// EtcdAddrOf returns the address at which the node serves an etcd keyspace, or "" if it does not serve it.
func (n *MapNode) EtcdAddrOf(space string) string {
	for entry := range strings.SplitSeq(n.EtcdAddr, ",") {
		addr, name, _ := strings.Cut(entry, "=")
		if cmp.Or(name, kvdpb.DefaultSpace) == space {
			return addr
		}
	}
	return ""
}

// MapShard is a shard of the map.
type MapShard struct {
	ID       uint32
	Replicas []string // nodes with voting replicas; the first one is the preferred leader
	Copies   []string // nodes with replicas that do not vote, or do not exist yet
	Weight   uint32   // relative share of the slots
	Slots    int      // slots owned
	Leaving  bool     // the shard is being removed: its slots move to other shards
	// Receiving is set while slots move to the shard. It may own some of them before Slots counts them.
	Receiving bool
}

// ClusterMap returns one node's view of the cluster map, which may be stale. Errors: ErrUnavailable, ErrClosed and ctx.Err().
func (a *Admin) ClusterMap(ctx context.Context) (*Map, error) {
	return a.addLeaders(a.newMap(a.client.cluster.GetMap(ctx)))
}

// LatestClusterMap returns a cluster map that includes all changes made before the call. Unlike ClusterMap, it fails with
// ErrUnavailable if the meta shard has no quorum.
func (a *Admin) LatestClusterMap(ctx context.Context) (*Map, error) {
	return a.addLeaders(a.newMap(a.client.cluster.GetNewestMap(ctx)))
}

// addLeaders adds the leaders that the client has cached, because a node only knows the leaders of the shards that it
// hosts.
func (a *Admin) addLeaders(m *Map, err error) (*Map, error) {
	if err != nil {
		return nil, err
	}
	for _, s := range m.Shards {
		if _, known := m.Leaders[s.ID]; !known {
			if leader := a.client.cluster.LeaderOf(s.ID); leader != "" {
				m.Leaders[s.ID] = leader
			}
		}
	}
	return m, nil
}

func (a *Admin) newMap(resp *kvdpb.GetMapResponse, err error) (*Map, error) {
	if err != nil {
		return nil, &Error{Op: "map", Err: err}
	}

	pb := resp.GetMap()
	m := &Map{
		Epoch:        pb.Epoch,
		ClusterID:    pb.ClusterId,
		Leaders:      make(map[uint32]string),
		Revision:     a.client.cluster.Revision(),
		FeatureLevel: int(pb.FeatureLevel),
		Generation:   pb.Generation,
		MetaReplicas: pb.MetaReplicas,
	}

	for _, n := range pb.Nodes {
		m.Nodes = append(m.Nodes, MapNode{
			ID:           n.Id,
			ClientAddr:   n.ClientAddr,
			PeerAddr:     n.PeerAddr,
			HTTPAddr:     n.HttpAddr,
			EtcdAddr:     n.EtcdAddr,
			Version:      n.Version,
			FeatureLevel: int(n.FeatureLevel),
			TLS:          n.Tls,
		})
	}

	copy(m.Owners[:], resp.SlotOwners)
	slots := slot.CountByShard(resp.SlotOwners)
	m.Spaces = spacesOf(pb, &m.Owners)
	for _, s := range pb.Shards {
		m.Shards = append(m.Shards, MapShard{
			ID:        s.Id,
			Replicas:  s.Replicas,
			Copies:    nonVotingNodes(s),
			Weight:    max(s.Weight, 1),
			Slots:     slots[s.Id],
			Leaving:   s.Leaving,
			Receiving: slices.ContainsFunc(pb.Moves, func(move *kvdpb.Move) bool { return move.To == s.Id }),
		})
	}

	for _, l := range resp.Leaders {
		m.Leaders[l.Shard] = l.Node
	}
	return m, nil
}

// nonVotingNodes returns the nodes that should have a replica of a shard, but do not vote.
func nonVotingNodes(s *kvdpb.Shard) (nodes []string) {
	for _, m := range s.Members {
		if !slices.Contains(s.Replicas, m.Node) {
			nodes = append(nodes, m.Node)
		}
	}
	return nodes
}
