package meta

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// BootstrapPlan determines the first map of a new cluster. All nodes compute the same map from the same plan, so they
// agree on the members of each Raft group before any group runs.
type BootstrapPlan struct {
	Members  []string `json:"members"` // node ids, sorted
	Shards   int      `json:"shards"`
	Replicas int      `json:"replicas"`
	// Zones lists each member's zone. It is empty unless all members have a zone.
	Zones []string `json:"zones,omitempty"`
	// Access is the ID of the initial users, if there are any. Any founder may get to create them, so all must agree.
	Access string `json:"access,omitempty"`
}

// Valid reports whether a cluster can start with the plan.
func (p BootstrapPlan) Valid() bool {
	membersOK := len(p.Members) > 0 && slices.IsSorted(p.Members)
	replicasOK := p.Replicas > 0 && p.Replicas <= len(p.Members)
	zonesOK := len(p.Zones) == 0 || len(p.Zones) == len(p.Members)
	return membersOK && p.Shards > 0 && replicasOK && zonesOK
}

// zoneOf returns the zone of the i-th member, or "" if the plan has no zones.
func (p BootstrapPlan) zoneOf(i int) string {
	if len(p.Zones) == 0 {
		return ""
	}
	return p.Zones[i]
}

// interleaveZones returns the indexes of the members: the first one of each zone, then the second of each, and so on.
func (p BootstrapPlan) interleaveZones() []int {
	order := make([]int, len(p.Members))
	rank := make([]int, len(p.Members))
	seen := make(map[string]int)
	for i := range order {
		order[i] = i
		rank[i] = seen[p.zoneOf(i)]
		seen[p.zoneOf(i)]++
	}
	slices.SortStableFunc(order, func(a, b int) int {
		return cmp.Or(cmp.Compare(rank[a], rank[b]), cmp.Compare(p.zoneOf(a), p.zoneOf(b)))
	})
	return order
}

// roundRobin picks n members in round-robin order, starting with the i-th. It skips a member while another zone has fewer
// picks.
func (p BootstrapPlan) roundRobin(i, n int) []string {
	order := p.interleaveZones()
	start := i % len(order)
	candidates := slices.Concat(order[start:], order[:start])

	inZone := make(map[string]int)
	byZoneUse := func(a, b int) int { return cmp.Compare(inZone[p.zoneOf(a)], inZone[p.zoneOf(b)]) }
	nodes := make([]string, min(n, len(order)))
	for j := range nodes {
		next := slices.MinFunc(candidates, byZoneUse)
		candidates = slices.DeleteFunc(candidates, func(other int) bool { return other == next })
		inZone[p.zoneOf(next)]++
		nodes[j] = p.Members[next]
	}
	return nodes
}

// Founders returns the nodes that have a replica of a shard in the first map, or nil for a shard that was added later.
func (p BootstrapPlan) Founders(shard uint32) []string {
	switch {
	case shard == ShardID:
		// The meta shard is placed as if it came after the last shard, so that its preferred leader is the next member.
		return p.roundRobin(p.Shards, len(p.Members))
	case int64(shard) <= int64(p.Shards):
		return p.roundRobin(int(shard)-1, p.Replicas)
	}
	return nil
}

// Equal reports whether two nodes were started for the same cluster. It ignores Zones: each node knows only its own.
func (p BootstrapPlan) Equal(q BootstrapPlan) bool {
	return slices.Equal(p.Members, q.Members) && p.Shards == q.Shards && p.Replicas == q.Replicas && p.Access == q.Access
}

func (p BootstrapPlan) String() string {
	text := fmt.Sprintf("%s with %d shards and %d replicas", strings.Join(p.Members, ", "), p.Shards, p.Replicas)
	if p.Access != "" {
		text += " (" + p.Access + ")"
	}
	return text
}

// ClusterMap returns the first map, still with epoch 0 and without a cluster id.
func (p BootstrapPlan) ClusterMap(peerAddrs map[string]string) *kvdpb.ClusterMap {
	m := &kvdpb.ClusterMap{MetaReplicas: p.Founders(ShardID)}
	for i, node := range p.Members {
		m.Nodes = append(m.Nodes, &kvdpb.Node{Id: node, PeerAddr: peerAddrs[node], Zone: p.zoneOf(i)})
	}
	for i := range p.Shards {
		id := uint32(i + 1)
		m.Shards = append(m.Shards, &kvdpb.Shard{Id: id, Replicas: p.Founders(id), Weight: 1})
	}
	return m
}

// CheckMap returns an error if m was made from another plan, because the nodes were started with different flags.
func (p BootstrapPlan) CheckMap(m *kvdpb.ClusterMap) error {
	if len(m.Shards) != p.Shards {
		return fmt.Errorf("%w: this node was started with %d shards, but the cluster has %d", ErrConfig, p.Shards, len(m.Shards))
	}
	for i, s := range m.Shards {
		if want := p.roundRobin(i, p.Replicas); !slices.Equal(s.Replicas, want) {
			return fmt.Errorf("%w: this node's flags would place shard %d on %v, but it is on %v",
				ErrConfig, s.Id, want, s.Replicas)
		}
	}
	return nil
}

// Founder is one of the nodes that bootstrap a cluster.
type Founder struct {
	Node string `json:"node"`
	// Incarnation identifies the node's data directory. It is 0 for nodes of the first release.
	Incarnation uint64 `json:"incarnation,string"`
	// FeatureLevel is the highest feature level that the node supports.
	FeatureLevel uint32 `json:"feature_level"`
}

// CommonLevel returns the highest feature level that all founders support.
func CommonLevel(founders []Founder) uint32 {
	if len(founders) == 0 {
		return 0 // the cluster began with the first release, which did not record its founders
	}
	lowest := slices.MinFunc(founders, func(a, b Founder) int { return cmp.Compare(a.FeatureLevel, b.FeatureLevel) })
	return lowest.FeatureLevel
}
