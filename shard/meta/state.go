package meta

import (
	"context"
	"slices"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/shard/member"
	"github.com/kvd-io/kvd/shard/planner"
)

// unreachableNodeAfter is the time without messages after which the status shows a node as unreachable.
const unreachableNodeAfter = 5 * time.Second

// getMembers returns the replicas that a shard should have. The shard's leader queries them before each membership change.
func (c *Controller) getMembers(ctx context.Context, req request, reply *peerpb.MetaReply) error {
	m, err := c.records.newestMap(ctx)
	reply.Members, reply.Voters = MembersOfShard(m, req.GetMembers()), uint32(planner.MinVoters(m, req.GetMembers()))
	reply.Epoch = m.GetEpoch()
	return err
}

// getState returns the state of all nodes, and the open work. It implements Node.ClusterState of package shard.
func (c *Controller) getState(ctx context.Context, req request, reply *peerpb.MetaReply) error {
	m, err := c.records.newestMap(ctx)
	if err == nil {
		err = c.reports.awaitComplete(ctx, m)
	}
	if err != nil {
		return err
	}
	facts := c.reports.facts(m)
	open := planner.AllOpenWork(facts)
	c.trackOpenWork(open)
	nodes, notes := c.NodeStates(facts), planner.DescribeNodes(facts, open)
	for _, n := range nodes {
		n.Note = notes[n.Node]
	}
	reply.State = &kvdpb.ClusterState{Nodes: nodes, Open: open, Policy: m.Policy, ShardAdvice: planner.ShardAdvice(facts)}
	return nil
}

// nodeStates returns the state of each node in the map. sinceContact returns the time since the last message from a node.
// It is used until the cluster's upgrade is finished, because nodes of the first release do not report.
func nodeStates(f planner.Facts, sinceContact func(node string) time.Duration) []*kvdpb.NodeState {
	upgraded := f.Map.FeatureLevel >= level.Replicas
	if upgraded {
		sinceContact = func(node string) time.Duration { return f.Nodes[node].UnreachableFor }
	}

	byName := make(map[string]*kvdpb.NodeState, len(f.Map.Nodes))
	var states []*kvdpb.NodeState
	for _, n := range f.Map.Nodes {
		s := &kvdpb.NodeState{Node: n.Id, Zone: n.Zone, HeardMs: uint64(sinceContact(n.Id).Milliseconds())}
		if upgraded {
			s.HeardByPeers = new(f.Nodes[n.Id].SeenByPeers)
		}
		for _, bytes := range f.Nodes[n.Id].Replicas {
			s.Bytes += bytes
		}
		byName[n.Id] = s
		states = append(states, s)
	}

	count := func(shard uint32, voters []string) {
		group, led := f.Groups[shard]
		if n := byName[group.Leader.Node]; led && n != nil {
			n.Leads++
		}
		hasData := make(map[member.ID]bool, len(group.Members))
		for _, m := range group.Members {
			hasData[m.ID] = m.Votes || m.CaughtUp
		}
		for _, m := range MembersOfShard(f.Map, shard) {
			if n := byName[m.Node]; n != nil && !m.Leaving {
				n.Wanted++
				if !upgraded || hasData[member.ID{Node: m.Node, Number: m.Number}] || (!led && slices.Contains(voters, m.Node)) {
					n.Replicas++
				}
			}
		}
	}

	// Count the meta shard first, so that its share of the totals can be reported separately.
	count(ShardID, f.Map.MetaReplicas)
	for _, s := range states {
		s.MetaReplicas = s.Replicas
		s.MetaWanted = s.Wanted
		s.MetaLeads = s.Leads
	}
	for _, s := range f.Map.Shards {
		count(s.Id, s.Replicas)
	}

	desired := make(map[string]kvdpb.Wish_State, len(f.Map.Wishes))
	for _, w := range f.Map.Wishes {
		desired[w.Node] = w.State
	}
	for _, s := range states {
		switch {
		case desired[s.Node] == kvdpb.Wish_STATE_LEAVING:
			s.State = "leaving"
		case sinceContact(s.Node) >= unreachableNodeAfter: // even if it is drained, because its replicas will be replaced
			s.State = "silent"
		case desired[s.Node] == kvdpb.Wish_STATE_DRAINED:
			s.State = "drained"
		case s.Replicas < s.Wanted:
			s.State = "joining"
		default:
			s.State = "in"
		}
	}
	return states
}
