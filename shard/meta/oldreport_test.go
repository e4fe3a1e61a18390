package meta

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/shard/planner"
)

// TestFormerLeadersReport: a shard has moved from n1, whose last report is from before the move, to n2, and is about to move
// on. n2 restarts. Its replica, which is the only voter, stays in the map.
func TestFormerLeadersReport(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := BootstrapPlan{Members: []string{"n1", "n2", "n3"}, Shards: 1, Replicas: 1}.ClusterMap(nil)
		m.FeatureLevel, m.LastReplica = level.Oldest, 2
		m.Shards[0].Replicas = []string{"n2"}
		m.Shards[0].Members = []*kvdpb.Member{{Node: "n2", Number: 1, Leaving: true}, {Node: "n3", Number: 2}}
		s := &reports{unreachableSinceStart: func(string) time.Duration { return 0 }}
		s.startTerm(1)
		report := func(node string, number, term uint64) planner.Facts {
			replica := &peerpb.ReplicaReport{Shard: 1, Number: number, Term: term}
			if term > 0 {
				replica.Members = []*peerpb.MemberReport{{Node: node, Number: number, Voter: true, CaughtUp: true}}
			}
			s.accept(node, &peerpb.NodeReport{Replicas: []*peerpb.ReplicaReport{replica}})
			return s.facts(m)
		}

		report("n1", 0, 2)
		report("n2", 1, 3)
		facts := report("n2", 1, 0)
		for next := m; next != nil; next, _ = planner.Plan(facts) {
			facts.Map = next
		}
		members := facts.Map.Shards[0].Members
		if !slices.ContainsFunc(members, func(r *kvdpb.Member) bool { return r.Number == 1 }) {
			t.Errorf("the map has the members %v, want n2 among them", members)
		}

		// A term that has really decreased, after a disk rollback, does not block the planner for good.
		time.Sleep(groupReportTTL)
		if leader := report("n2", 1, 2).Groups[1].Leader.Node; leader != "n2" {
			t.Errorf("the leader is %q, want n2", leader)
		}
	})
}

// TestFormerLeadersUsage: a deposed leader's late report does not replace the load and quota usage from its successor.
func TestFormerLeadersUsage(t *testing.T) {
	m := BootstrapPlan{Members: []string{"n1", "n2", "n3"}, Shards: 1, Replicas: 3}.ClusterMap(nil)
	s := &reports{unreachableSinceStart: func(string) time.Duration { return 0 }}
	s.startTerm(1)
	report := func(node string, term, usage uint64) planner.Facts {
		replica := &peerpb.ReplicaReport{Shard: 1, Term: term, Load: usage, QuotaUsage: []*peerpb.PrefixUsage{{Keys: usage}}}
		s.accept(node, &peerpb.NodeReport{Replicas: []*peerpb.ReplicaReport{replica}})
		return s.facts(m)
	}

	report("n2", 3, 10)
	load := report("n1", 2, 100).Groups[1].Load
	if keys := s.quotas.byShard[1][0].Keys; keys != 10 || load != 10 {
		t.Errorf("got %d keys and load %d, want 10 for both", keys, load)
	}
}
