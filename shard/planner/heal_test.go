package planner

import (
	"slices"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestDeadNodeIsReplaced: a dead node is replaced after ten minutes. If it returns later, it gets replicas like a new node.
func TestDeadNodeIsReplaced(t *testing.T) {
	s := newSimulation(t, 5, 10, 3)
	s.downFor["n2"] = 0
	s.run(9 * time.Minute)
	if s.newReplicas > 0 {
		t.Fatalf("%d replicas were replaced after 9 minutes", s.newReplicas)
	}
	s.run(time.Hour)
	s.expectSettled()
	if s.replicasOn("n2") > 0 || s.newReplicas != 6 {
		t.Errorf("n2 still has %d replicas, and %d were given to others", s.replicasOn("n2"), s.newReplicas)
	}
	delete(s.downFor, "n2")
	s.run(time.Hour)
	s.expectSettled()
	if s.newReplicas != 12 {
		t.Errorf("%d replicas were given after n2 was back", s.newReplicas-6)
	}
}

// TestNodeReturnsInTime: nothing moves if a node is down for less than the policy's time.
func TestNodeReturnsInTime(t *testing.T) {
	s := newSimulation(t, 5, 10, 3)
	s.clusterMap.Policy = &kvdpb.Policy{HealAfterMs: uint64(time.Hour / time.Millisecond)}
	s.downFor["n2"] = 0
	s.run(59 * time.Minute)
	delete(s.downFor, "n2")
	s.run(time.Hour)
	s.expectSettled()
	if s.newReplicas > 0 {
		t.Errorf("%d replicas were given", s.newReplicas)
	}
}

// TestNodeReturnsDuringReplacement: a node that returns before its replicas are copied elsewhere keeps them.
func TestNodeReturnsDuringReplacement(t *testing.T) {
	s := newSimulation(t, 5, 10, 3)
	s.downFor["n2"] = 0
	for s.newReplicas == 0 {
		s.run(tick)
	}

	started := s.newReplicas
	delete(s.downFor, "n2")
	s.run(time.Hour)
	s.expectSettled()

	if s.replicasOn("n2") != 6 || s.newReplicas > started {
		t.Errorf("n2 has %d replicas, and %d were given", s.replicasOn("n2"), s.newReplicas)
	}
	for _, sh := range s.clusterMap.Shards {
		for _, m := range sh.Members {
			if m.Number != 0 {
				t.Errorf("shard %d has the new replica %v", sh.Id, m)
			}
		}
	}
}

// TestPartitionedLeaderReplacesNothing: a node is not replaced if only the leaders of the meta shard and of one other shard
// cannot reach it. This also holds for a new leader that does not have all reports yet.
func TestPartitionedLeaderReplacesNothing(t *testing.T) {
	for _, n2 := range []Node{{UnreachableFor: time.Hour, SeenByPeers: true}, {UnreachableFor: 5 * time.Second}} {
		s := newSimulation(t, 5, 10, 3)
		s.run(time.Minute)

		f := s.facts()
		f.Nodes["n2"] = n2
		for _, id := range []uint32{metaShard, 1} {
			for i, m := range f.Groups[id].Members {
				if m.ID.Node == "n2" {
					f.Groups[id].Members[i].UnreachableFor, f.Groups[id].Members[i].CaughtUp = time.Hour, false
				}
			}
		}

		for next := f.Map; next != nil; next, _ = Plan(f) {
			f.Map = next
		}
		for _, sh := range f.Map.Shards {
			for _, m := range sh.Members {
				if m.Leaving || m.Number > 0 {
					t.Errorf("shard %d has %v", sh.Id, sh.Members)
				}
			}
		}
	}
}

// TestVoterDiesDuringReplacement: a node dies while a replica of the same shard is being moved away from a node that is
// to leave. The group needs all its living voters. So the new replica replaces the dead one, and the leaving node waits
// for another.
func TestVoterDiesDuringReplacement(t *testing.T) {
	s := newSimulation(t, 6, 1, 3)
	if err := s.setNodeState("n1", kvdpb.Wish_STATE_LEAVING); err != nil {
		t.Fatal(err)
	}
	s.step()
	s.downFor["n2"] = 0
	s.run(9 * time.Minute)
	if s.replicasOn("n2") != 1 || s.newReplicas != 1 {
		t.Errorf("shard 1 has the members %v", s.clusterMap.Shards[0].Members)
	}
	s.run(time.Hour)
	s.expectSettled()
	if len(s.clusterMap.Nodes) != 5 || s.replicasOn("n2") > 0 || s.newReplicas != 2 {
		t.Errorf("shard 1 has the members %v", s.clusterMap.Shards[0].Members)
	}
}

// TestTwoDead: two dead nodes are replaced, within the policy's limit on concurrent copies.
func TestTwoDead(t *testing.T) {
	s := newSimulation(t, 7, 14, 3)
	s.clusterMap.Policy = &kvdpb.Policy{Steps: 2}
	s.downFor["n1"], s.downFor["n4"] = 0, 0 // no shard is on both
	s.run(time.Hour)
	if s.mostCopies != 2 {
		t.Errorf("%d replicas were copied concurrently, want 2", s.mostCopies)
	}
	s.expectSettled()
	if s.replicasOn("n1")+s.replicasOn("n4") > 0 {
		t.Errorf("n1 still has %d replicas, n4 %d", s.replicasOn("n1"), s.replicasOn("n4"))
	}
}

// TestDrainedAndDead: a drained node that dies is replaced like any other. When it returns, it gets replicas only after
// "kvctl node keep".
func TestDrainedAndDead(t *testing.T) {
	s := newSimulation(t, 5, 5, 3)
	if err := s.setNodeState("n1", kvdpb.Wish_STATE_DRAINED); err != nil {
		t.Fatal(err)
	}
	s.downFor["n1"] = 0
	s.run(time.Hour)
	delete(s.downFor, "n1")
	s.run(time.Hour)
	if n := s.replicasOn("n1"); n != 0 {
		t.Errorf("n1 has %d replicas", n)
	}
	if err := s.setNodeState("n1", kvdpb.Wish_STATE_UNSPECIFIED); err != nil {
		t.Fatal(err)
	}
	s.run(time.Hour)
	s.expectSettled()
}

// TestNodeNotes: the notes say what happens to the replicas of an unreachable node, and how long a node will still receive
// some.
func TestNodeNotes(t *testing.T) {
	s := newSimulation(t, 4, 2, 3)
	expect := func(node, want string) {
		t.Helper()
		f := s.facts()
		open := AllOpenWork(f)
		for _, w := range open {
			w.SinceMs = 30_000
		}
		if got := DescribeNodes(f, open)[node]; got != want {
			t.Errorf("at %s the note of %s is %q, want %q", s.now.Sub(time.Unix(0, 0)), node, got, want)
		}
	}

	s.downFor["n1"] = 0
	expect("n1", "")
	s.run(4 * time.Minute)
	expect("n1", "will be replaced in 6m by n4")
	s.clusterMap.Policy = &kvdpb.Policy{HealAfterMs: 1 << 63}
	expect("n1", "not replaced: disabled by policy")
	s.clusterMap.Policy = &kvdpb.Policy{Paused: true}
	expect("n1", "not replaced: the plan is paused: run `kvctl plan resume`")

	s.clusterMap.Policy = nil
	for s.newReplicas == 0 {
		s.run(tick)
	}
	expect("n1", "being replaced by n4")
	s.run(2 * tick)
	expect("n4", "4s left")
	s.run(time.Hour)
	expect("n1", "replaced: start it, or run `kvctl node remove n1`")

	s.downFor["n2"] = 0
	s.run(time.Minute)
	expect("n2", "not replaced: n1 is unreachable. Start it, or add a node")

	s = newSimulation(t, 4, 1, 3)
	s.mayLoseMajority = true
	s.downFor["n2"], s.downFor["n4"] = 0, 0
	s.run(time.Minute)
	expect("n2", "not replaced: "+outageReason)

	s = newSimulation(t, 3, 2, 3)
	s.downFor["n2"] = 0
	s.run(time.Minute)
	expect("n2", "not replaced: no spare node is available. Add a node to the cluster")
}

// TestHalfUnreachable: nothing is replaced while half of the nodes are unreachable.
func TestHalfUnreachable(t *testing.T) {
	s := newSimulation(t, 7, 1, 3) // its shard is on n1, n2 and n3
	s.run(time.Minute)
	for _, node := range []string{"n1", "n5", "n6", "n7"} {
		s.downFor[node] = 0
	}
	s.run(time.Hour)
	if _, open := Plan(s.facts()); s.newReplicas > 0 || len(open) != 1 || open[0].From != "n1" || open[0].Why != outageReason {
		t.Errorf("%d replicas were given, open are %v", s.newReplicas, open)
	}
	delete(s.downFor, "n7")
	s.run(time.Hour)
	if s.replicasOn("n1") > 0 || s.newReplicas != 1 {
		t.Errorf("%d replicas were given, n1 has %d", s.newReplicas, s.replicasOn("n1"))
	}
}

// TestVoterDiesWhileGrowing: a dead voter is replaced even if the replication factor has just been raised, so that the new
// replicas cannot be promoted until it is gone.
func TestVoterDiesWhileGrowing(t *testing.T) {
	s := newSimulation(t, 7, 4, 3)
	s.run(time.Hour)
	s.clusterMap.Policy = &kvdpb.Policy{Replicas: 5}
	s.run(tick)
	s.downFor["n3"] = 0
	s.run(6 * time.Hour)
	if n := s.replicasOn("n3"); n > 0 {
		t.Errorf("n3 still has %d replicas, want 0", n)
	}
	s.expectSettled()
}

// TestCancelWithOldReport: a move is canceled after it has completed, while the last report is from before it began. The new
// replica, which is the only voter by now, stays in the map. Otherwise its node would delete it.
func TestCancelWithOldReport(t *testing.T) {
	for _, cause := range []string{"source is kept", "target is removed"} {
		t.Run(cause, func(t *testing.T) {
			s := newSimulation(t, 3, 1, 1)
			if err := s.setNodeState("n1", kvdpb.Wish_STATE_LEAVING); err != nil {
				t.Fatal(err)
			}
			s.plan()
			successor := idOf(s.members(1)[1])
			name, state := "n1", kvdpb.Wish_STATE_UNSPECIFIED
			if cause == "target is removed" {
				name, state = successor.Node, kvdpb.Wish_STATE_LEAVING
			}
			if err := s.setNodeState(name, state); err != nil {
				t.Fatal(err)
			}

			old := s.facts()
			s.groups[1].Leader = successor
			s.groups[1].Members = []Member{{ID: successor, Votes: true}}
			for next := old.Map; next != nil; next, _ = Plan(old) {
				old.Map = next
			}
			s.clusterMap = old.Map
			if !slices.ContainsFunc(s.members(1), func(m *kvdpb.Member) bool { return idOf(m) == successor }) {
				t.Fatalf("the map has the members %v, want %s among them", s.members(1), successor)
			}
			s.run(time.Hour)
			s.expectSettled()
		})
	}
}

// TestSmallReplicasReserveNoSpace: a replica may be much smaller than its peers, whose files have grown and been emptied. The
// difference is not data that is still to come, so it does not keep the node from replacing a dead one.
func TestSmallReplicasReserveNoSpace(t *testing.T) {
	s := newSimulation(t, 4, 4, 3)
	s.smallFiles = "n2"
	s.freeBytes = map[string]uint64{"n2": 2 * shardSize}
	s.downFor["n3"] = 0
	s.run(time.Hour)
	if left := s.replicasOn("n3"); left > 0 {
		t.Errorf("the dead node still has %d replicas", left)
	}
}
