package planner

import (
	"testing"
	"time"
)

// TestEachSetOfDeadNodes tries all clusters of up to six nodes, with each number of replicas, with and without zones,
// and lets each subset of the nodes die. Every shard that still has a majority must get all its replicas on the
// remaining nodes, or the open work must say what is missing. Then the dead nodes return.
func TestEachSetOfDeadNodes(t *testing.T) {
	const nodesMax, copiesMax = 6, 5
	for nodes := 1; nodes <= nodesMax; nodes++ {
		for copies := 1; copies <= min(nodes, copiesMax); copies++ {
			for dead := replicaSet(0); dead < 1<<nodes; dead++ {
				for _, zones := range [][]string{{""}, {"a", "b", "c"}} {
					s := newSimulation(t, nodes, nodes, copies)
					s.setZones(zones...)
					s.run(2 * time.Hour)
					s.expectSettled()

					s.mayLoseMajority = true
					for i := range nodes {
						if dead.has(i) {
							s.downFor[nodeName(i+1)] = 0
						}
					}
					if s.ensureLeader(s.groups[metaShard]) {
						s.expectHealed(nodes-dead.len(), copies)
					}

					clear(s.downFor)
					s.run(6 * time.Hour)
					s.expectSettled()
					if t.Failed() {
						t.Fatalf("%d nodes in the zones %q, %d copies, dead are %06b", nodes, zones, copies, dead)
					}
				}
			}
		}
	}
}

// expectHealed lets time pass, and checks that the replicas on dead nodes are replaced.
func (s *simulation) expectHealed(living, copies int) {
	s.t.Helper()
	given := s.newReplicas
	s.run(6 * time.Hour)
	next, open := Plan(s.facts())
	if next != nil {
		s.t.Error("the plan does not rest")
	}
	if 2*living <= len(s.clusterMap.Nodes) && s.newReplicas > given {
		s.t.Errorf("%d replicas were given while half of the nodes are unreachable", s.newReplicas-given)
	}

	for _, id := range s.ids() {
		g := s.groups[id]
		if !s.ensureLeader(g) {
			continue
		}
		able, voters := 0, 0
		for _, m := range s.updateFollowers(g).Members {
			if m.Votes {
				voters++
				if m.healthy() {
					able++
				}
			}
		}

		want := min(living, copies)
		if id == metaShard {
			want = min(living, maxMetaVoters)
		}
		spare, reachable := able-majority(voters), want-majority(max(want|1, MinVoters(s.clusterMap, id)))
		reported := false
		for _, w := range open {
			reported = reported || (w.Shard == id && w.Why != "")
		}
		if (spare < reachable && 2*living > len(s.clusterMap.Nodes)) || (id != metaShard && able < copies && !reported) {
			s.t.Errorf("shard %d has %d able voters of %d, open are %v", id, able, voters, open)
		}
	}
}
