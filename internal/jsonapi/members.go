package jsonapi

import (
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
)

// Member is a node, as kvctl node list prints it.
type Member struct {
	ID             string `json:"id"`
	State          string `json:"state"` // "in", "joining", "drained", "leaving" or "silent" (unreachable)
	Zone           string `json:"zone"`
	Replicas       int    `json:"replicas"`
	LedShards      int    `json:"leads"`
	Bytes          uint64 `json:"bytes"`
	HeardMS        int64  `json:"heard_ms"`
	WantedReplicas int    `json:"wanted"` // replicas that the node should have
	Note           string `json:"note"`   // what happens to the node next; may be empty
	// The same counts without the meta shard, which text output and the dashboard do not show.
	DataReplicas       int `json:"data_replicas"`
	WantedDataReplicas int `json:"data_wanted"`
	LedDataShards      int `json:"data_leads"`
}

// NewMember converts a node.
func NewMember(n client.Member) Member {
	return Member{
		ID:                 n.ID,
		State:              n.State,
		Zone:               n.Zone,
		Bytes:              n.Bytes,
		HeardMS:            n.Heard.Milliseconds(),
		Note:               n.Note,
		Replicas:           n.Replicas,
		WantedReplicas:     n.Wanted,
		LedShards:          n.Leads,
		DataReplicas:       n.Replicas - n.MetaReplicas,
		WantedDataReplicas: n.Wanted - n.MetaWanted,
		LedDataShards:      n.Leads - n.MetaLeads,
	}
}

// StateUnreachable is the state of a node that its peers cannot reach. Text output shows it as "unreachable".
const StateUnreachable = "silent"

// Move is a change in progress: a replica moves to another node, or slots move to another shard.
type Move struct {
	Shard       uint32 `json:"shard"`    // 0 is the meta shard
	From        string `json:"from"`     // node that loses the replica; may be empty
	To          string `json:"to"`       // node that gets the replica; may be empty
	ToShard     uint32 `json:"to_shard"` // destination of the slots; 0 for a replica move
	Slots       int    `json:"slots"`
	Doing       string `json:"doing"`
	SinceMS     int64  `json:"since_ms"`
	Why         string `json:"why"`             // why the move waits; may be empty
	Cause       string `json:"cause,omitempty"` // why the slots move
	CopiedBytes uint64 `json:"copied"`
	TotalBytes  uint64 `json:"of"`
}

// NewMoves converts moves.
func NewMoves(moves []client.Move) []Move {
	out := make([]Move, len(moves))
	for i, m := range moves {
		out[i] = Move{
			Shard:       m.Shard,
			From:        m.From,
			To:          m.To,
			ToShard:     m.ToShard,
			Slots:       m.Slots,
			Doing:       m.Doing,
			SinceMS:     m.Since.Milliseconds(),
			Why:         m.Why,
			Cause:       m.Cause,
			CopiedBytes: m.Copied,
			TotalBytes:  m.Of,
		}
	}
	return out
}

// Plan is the output of kvctl plan.
type Plan struct {
	Open   []Move   `json:"open"`
	Silent []Silent `json:"silent"`
	// ShardAdvice is set if the cluster may need more shards.
	ShardAdvice string `json:"shard_advice,omitempty"`
}

// Silent is a node that its peers cannot reach.
type Silent struct {
	ID   string `json:"id"`
	Note string `json:"note"` // what happens to the node next; may be empty
}

// NewPlan returns the pending moves and the unreachable nodes.
func NewPlan(m client.Members) Plan {
	out := Plan{Open: NewMoves(m.Open), Silent: []Silent{}, ShardAdvice: m.ShardAdvice}
	for _, n := range UnreachableNodes(m) {
		out.Silent = append(out.Silent, Silent{n.ID, n.Note})
	}
	return out
}

// UnreachableNodes returns the nodes that their peers cannot reach.
func UnreachableNodes(m client.Members) []client.Member {
	return slices.DeleteFunc(slices.Clone(m.Nodes), func(n client.Member) bool { return n.State != StateUnreachable })
}

// Policy is the output of kvctl policy. Zero means the default.
type Policy struct {
	Replicas    int    `json:"replicas"`
	HealAfterMS *int64 `json:"heal_after_ms"` // null means never
	Steps       int    `json:"steps"`
	Paused      bool   `json:"paused"`
	PausedMS    int64  `json:"paused_ms"`   // how long the plan has been paused
	Join        string `json:"join"`        // "open" or "ask"
	AutoShards  bool   `json:"auto_shards"` // the cluster adds shards when more would help
}

// NewPolicy converts a policy.
func NewPolicy(p client.Policy) Policy {
	out := Policy{
		Replicas:   p.Replicas,
		Steps:      p.Steps,
		Paused:     p.Paused,
		PausedMS:   PausedFor(p).Milliseconds(),
		Join:       FormatJoinPolicy(p.AskToJoin),
		AutoShards: p.AutoShards,
	}
	if p.HealAfter != client.Never {
		out.HealAfterMS = MillisecondsPtr(p.HealAfter)
	}
	return out
}

// FormatJoinPolicy returns the value of --join.
func FormatJoinPolicy(askToJoin bool) string {
	if askToJoin {
		return "ask"
	}
	return "open"
}

// PausedFor returns how long the plan has been paused.
func PausedFor(p client.Policy) time.Duration {
	if !p.Paused {
		return 0
	}
	return max(time.Since(p.PausedSince), 0)
}

// Members describes a cluster's nodes, pending moves and replication policy.
type Members struct {
	Nodes  []Member `json:"nodes"`
	Open   []Move   `json:"open"`
	Policy Policy   `json:"policy"`
	// ShardAdvice is set if the cluster may need more shards.
	ShardAdvice string `json:"shard_advice,omitempty"`
}

// NewMembers converts the nodes of a cluster.
func NewMembers(m client.Members) Members {
	out := Members{Nodes: make([]Member, len(m.Nodes)), Open: NewMoves(m.Open), Policy: NewPolicy(m.Policy), ShardAdvice: m.ShardAdvice}
	for i, n := range m.Nodes {
		out.Nodes[i] = NewMember(n)
	}
	return out
}
