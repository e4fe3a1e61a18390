package jsonapi

import (
	"strings"

	"github.com/kvd-io/kvd/client"
)

// Status is the state of a cluster, as reported by its nodes.
type Status struct {
	Epoch     uint64 `json:"epoch"`
	ClusterID string `json:"cluster_id"`
	Revision  uint64 `json:"revision"`
	// FeatureLevel is the level that the cluster uses. 'kvctl upgrade finish' raises it to the lowest level of all
	// nodes.
	FeatureLevel int     `json:"feature_level"`
	Nodes        []Node  `json:"nodes"`
	Shards       []Shard `json:"shards"`
}

// Node is a node in a Status.
type Node struct {
	ID         string `json:"id"`
	ClientAddr string `json:"client_addr"`
	PeerAddr   string `json:"peer_addr"`
	HTTPAddr   string `json:"http_addr"`
	Alive      bool   `json:"alive"`
	Version    string `json:"version"`
	// Problem is the reason why the node is unreachable or not ready.
	Problem string `json:"problem,omitempty"`
	// Warnings are problems that leave the node available.
	Warnings      []string `json:"warnings,omitempty"`
	SlowReason    string   `json:"slow,omitempty"` // why the node is considered slow, if it is
	ClockOffsetMS int64    `json:"clock_offset_ms"`
	FeatureLevel  int      `json:"feature_level"` // highest level that the node's binary supports
	// AvoidsLeadership is why the node leaves some or all of its shards to other leaders.
	AvoidsLeadership string `json:"avoids_leadership,omitempty"`
	// ZooKeeperConnections is the number of ZooKeeper client connections to the node.
	ZooKeeperConnections int `json:"zookeeper_connections,omitempty"`
}

// Shard is a shard in a Status.
type Shard struct {
	ID           uint32    `json:"id"`
	Leader       string    `json:"leader"` // empty if unknown
	Term         uint64    `json:"term"`
	AppliedIndex uint64    `json:"applied"`
	Revision     uint64    `json:"revision"`
	Keys         uint64    `json:"keys"`
	Bytes        uint64    `json:"bytes"`
	BytesInUse   uint64    `json:"bytes_in_use"`
	Slots        int       `json:"slots"`
	Replicas     []Replica `json:"replicas"`
	Copies       []Replica `json:"copies"` // non-voting replicas
	// Leaving is set while the shard is being removed.
	Leaving bool `json:"leaving,omitempty"`
	// Receiving is set while slots move to the shard.
	Receiving bool `json:"receiving,omitempty"`
	// FailedCalls and SlowestCallMS cover the last ten seconds. SlowestCallMS is 0 if no request took longer than a second.
	FailedCalls   int   `json:"failed_calls,omitempty"`
	SlowestCallMS int64 `json:"slowest_call_ms,omitempty"`
}

// Replica is one copy of a shard.
type Replica struct {
	Node         string `json:"node"`
	Role         string `json:"role"` // empty if the node is unreachable
	AppliedIndex uint64 `json:"applied"`
}

// NewStatus converts the state of a cluster.
func NewStatus(st client.Status) Status {
	out := Status{
		Epoch:        st.Epoch,
		ClusterID:    st.ClusterID,
		Revision:     st.Revision,
		FeatureLevel: st.FeatureLevel,
		Nodes:        make([]Node, 0, len(st.Nodes)),
		Shards:       make([]Shard, 0, len(st.Shards)),
	}

	for _, n := range st.Nodes {
		out.Nodes = append(out.Nodes, Node{
			ID:                   n.ID,
			ClientAddr:           n.ClientAddr,
			PeerAddr:             n.PeerAddr,
			HTTPAddr:             n.HTTPAddr,
			Alive:                n.Alive,
			Version:              n.Version,
			Problem:              DescribeProblem(n),
			Warnings:             n.Warnings,
			SlowReason:           n.Slow,
			AvoidsLeadership:     n.AvoidsLeadership,
			ClockOffsetMS:        n.ClockOffset.Milliseconds(),
			FeatureLevel:         n.FeatureLevel,
			ZooKeeperConnections: n.ZooKeeperConnections,
		})
	}

	for _, s := range st.Shards {
		shard := Shard{
			ID:            s.ID,
			Leader:        s.Leader,
			Term:          s.Term,
			AppliedIndex:  s.Applied,
			Revision:      s.Revision,
			Keys:          s.Keys,
			Bytes:         s.Bytes,
			BytesInUse:    s.BytesInUse,
			Slots:         s.Slots,
			Leaving:       s.Leaving,
			Receiving:     s.Receiving,
			Replicas:      NewReplicas(s.Replicas),
			Copies:        NewReplicas(s.Copies),
			FailedCalls:   s.FailedCalls,
			SlowestCallMS: s.SlowestCall.Milliseconds(),
		}
		out.Shards = append(out.Shards, shard)
	}
	return out
}

// NewReplicas converts replicas.
func NewReplicas(replicas []client.ReplicaStatus) []Replica {
	out := make([]Replica, len(replicas))
	for i, r := range replicas {
		out[i] = Replica{Node: r.Node, Role: r.Role, AppliedIndex: r.Applied}
	}
	return out
}

// DescribeProblem returns why a node is unreachable or is not ready, or "".
func DescribeProblem(n client.NodeStatus) string {
	switch {
	case n.Err != nil:
		return OneLine(n.Err.Error())
	case !n.Alive:
		return "no response"
	default:
		return OneLine(n.NotReady)
	}
}

// OneLine joins the non-empty lines of s with "; ".
func OneLine(s string) string {
	lines := strings.FieldsFunc(s, func(r rune) bool { return r == '\n' || r == '\r' })
	return strings.Join(lines, "; ")
}

// ClusterHealth is the health of a cluster, with its state.
type ClusterHealth struct {
	Healthy  bool     `json:"healthy"`
	Serving  bool     `json:"serving"` // all shards with slots have a leader
	Problems []string `json:"problems"`
	Warnings []string `json:"warnings"` // warnings do not make the cluster unhealthy
	Status
}

// NewClusterHealth converts the health of a cluster.
func NewClusterHealth(h client.Health) ClusterHealth {
	out := ClusterHealth{
		Healthy:  h.Healthy,
		Serving:  h.Serving,
		Problems: []string{},
		Warnings: []string{},
		Status:   NewStatus(h.Status),
	}

	for _, p := range h.Problems {
		out.Problems = append(out.Problems, OneLine(p))
	}
	for _, n := range h.Status.Nodes {
		for _, w := range n.Warnings {
			out.Warnings = append(out.Warnings, n.ID+": "+OneLine(w))
		}
	}
	return out
}
