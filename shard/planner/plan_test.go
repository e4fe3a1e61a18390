package planner

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard/member"
)

// TestGrowFromOne: two nodes join a single one. All shards get three replicas, and each node leads some.
func TestGrowFromOne(t *testing.T) {
	s := newSimulation(t, 1, 4, 1)
	s.run(time.Minute)
	s.expectSettled()
	if s.mapChanges > 0 {
		t.Errorf("a cluster in order was changed %d times", s.mapChanges)
	}
	s.join("n2")
	s.run(10 * time.Minute)
	s.join("n3")
	s.run(20 * time.Minute)
	s.expectSettled()
}

// TestOpenWork checks the open work while a second node receives its replicas, one after the other. They stay learners, and
// each counts as unreachable at first.
func TestOpenWork(t *testing.T) {
	s := newSimulation(t, 1, 2, 1)
	s.join("n2")
	expect := func(want ...string) {
		t.Helper()
		var got []string
		_, open := Plan(s.facts())
		for _, w := range open {
			got = append(got, strings.TrimSpace(fmt.Sprintf("%d %s %s %s", w.Shard, w.To, w.Doing, w.Why)))
		}
		if !slices.Equal(got, want) {
			t.Errorf("at %s this is open: %q, want %q", s.now.Sub(time.Unix(0, 0)), got, want)
		}
	}

	const later = "waits queued behind other replica changes"
	s.step()
	expect("1 n2 changes", "2  "+later)
	s.applyNextStep(s.groups[1])
	expect("1 n2 waits the replica is not responding yet", "2  "+later)
	s.groups[1].Members[1].BehindBytes--
	expect("1 n2 copies", "2  "+later)
	s.run(20 * time.Minute)
	expect()
}

// TestFullDisk: a node whose disk is nearly full gets no replicas, and the open work names the disk.
func TestFullDisk(t *testing.T) {
	s := newSimulation(t, 1, 2, 1)
	s.diskFull = map[string]string{"n2": "node n2 has 40 of 60 MiB left"}
	s.join("n2")
	s.run(10 * time.Minute)

	_, open := Plan(s.facts())
	if len(open) != 2 {
		t.Fatalf("open are %v", open)
	}
	const why = "the disk on n2 is nearly full: add space, or run `kvctl node remove n2`"
	for _, w := range open {
		if w.Doing != waiting || w.Why != why || w.To != "" {
			t.Errorf("open is %v", w)
		}
	}

	s.diskFull = nil
	s.run(10 * time.Minute)
	_, open = Plan(s.facts())
	if len(open) > 0 || s.newReplicas != 2 {
		t.Errorf("with more space %v are open, and %d replicas were given", open, s.newReplicas)
	}
}

// TestRemoveNode removes a node, and then another one that has lost its disk.
func TestRemoveNode(t *testing.T) {
	s := newSimulation(t, 5, 10, 3)
	if err := s.setNodeState("n2", kvdpb.Wish_STATE_LEAVING); err != nil {
		t.Fatal(err)
	}
	s.run(20 * time.Minute)
	s.expectSettled()
	if len(s.clusterMap.Nodes) != 4 || !slices.Equal(s.clusterMap.Removed, []uint64{2}) {
		t.Errorf("the map has %d nodes, and %v were removed", len(s.clusterMap.Nodes), s.clusterMap.Removed)
	}

	s.downFor["n5"] = time.Hour
	if err := s.setNodeState("n5", kvdpb.Wish_STATE_LEAVING); err != nil {
		t.Fatal(err)
	}
	s.run(20 * time.Minute)
	s.expectSettled()
	if len(s.clusterMap.Nodes) != 3 {
		t.Errorf("the map has %d nodes", len(s.clusterMap.Nodes))
	}

	err := s.setNodeState("n1", kvdpb.Wish_STATE_LEAVING)
	if err == nil ||
		err.Error() !=
			"n1 cannot be removed: 3 replicas need 3 nodes, but only 2 are left. "+
				"Add one, or run `kvctl policy set --replicas 2` and revert with `--replicas 0` once there are more nodes" {
		t.Error(err)
	}
}

// TestReplaceWipedNode: a node that has lost its disk gets new replicas of all its shards.
func TestReplaceWipedNode(t *testing.T) {
	s := newSimulation(t, 3, 6, 3)
	s.downFor["n3"] = 5 * time.Second
	if err := CheckReplaceable(s.facts(), "n3"); err != nil {
		t.Fatal(err)
	}
	s.join("n3")
	s.run(20 * time.Minute)
	s.expectSettled()
}

// TestReplacedReplicaIsNotHealthy: a node can come back with its old directory after the cluster has replaced it. Its replicas
// respond until they learn that, but must not make a second node dispensable.
func TestReplacedReplicaIsNotHealthy(t *testing.T) {
	s := newSimulation(t, 3, 6, 3)
	s.downFor["n1"] = 5 * time.Second
	f := s.facts()
	if err := CheckReplaceable(f, "n1"); err != nil {
		t.Fatal(err)
	}

	s.join("n2")
	f.Map = s.clusterMap
	if err := CheckReplaceable(f, "n1"); err == nil || !strings.Contains(err.Error(), "n2 is being rebuilt") {
		t.Errorf("got %v, want to wait for the rebuild of n2", err)
	}
}

// TestOldReportAfterRecovery: a recovery sets Alone for the replica that continues a shard by itself. The planner
// clears the field once this replica reports as the leader. A report from before the recovery must not have this
// effect.
func TestOldReportAfterRecovery(t *testing.T) {
	s := newSimulation(t, 3, 1, 3)
	s.clusterMap.LastReplica = 50
	s.clusterMap.Shards[0].Replicas = []string{"n1"}
	s.clusterMap.Shards[0].Members = []*kvdpb.Member{{Node: "n1", Number: 50, HeirOf: new(uint64), Alone: 7}}
	expect := func(alone uint64) {
		t.Helper()
		f := s.facts()
		for next := f.Map; next != nil; next, _ = Plan(f) {
			f.Map = next
		}
		if m := f.Map.Shards[0].Members[0]; m.Number != 50 || m.Leaving || m.Alone != alone {
			t.Errorf("shard 1 has the members %v", f.Map.Shards[0].Members)
		}
	}
	expect(7) // an old report, from before the recovery
	id := member.ID{Node: "n1", Number: 50}
	s.groups[1] = &Group{Shard: 1, Leader: id, Members: []Member{{ID: id, Votes: true, CaughtUp: true}}}
	expect(0)
}

// TestPausedPlanner: while the planner is paused, it starts no new changes, but finishes those under way. The open work says
// what would follow. Dead leaders are still replaced.
func TestPausedPlanner(t *testing.T) {
	s := newSimulation(t, 5, 10, 3)
	if err := s.setNodeState("n1", kvdpb.Wish_STATE_LEAVING); err != nil {
		t.Fatal(err)
	}
	const steps = 2
	s.clusterMap.Policy = &kvdpb.Policy{Steps: steps}
	s.step()

	s.clusterMap.Policy = &kvdpb.Policy{Paused: true}
	s.downFor["n3"] = 0
	s.join("n6")
	s.run(time.Hour)
	if s.newReplicas != steps || s.incompleteReplicas() > 0 {
		t.Errorf("%d replicas were given, and %d are on their way", s.newReplicas, s.incompleteReplicas())
	}
	for _, sh := range s.clusterMap.Shards {
		if sh.Replicas[0] == "n1" || sh.Replicas[0] == "n3" {
			t.Errorf("%s is to lead shard %d", sh.Replicas[0], sh.Id)
		}
	}

	open := AllOpenWork(s.facts())
	for _, w := range open {
		if w.Doing != waiting || w.Why != pausedReason {
			t.Errorf("open is %v", w)
		}
	}
	if len(open) == 0 {
		t.Error("the plan has nothing to do")
	}

	s.clusterMap.Policy = nil
	s.run(2 * time.Hour)
	s.expectSettled()
}

// TestLeaderlessShards: the open work suggests a recovery only for shards whose majority is unreachable. The other shards soon
// elect a leader.
func TestLeaderlessShards(t *testing.T) {
	s := newSimulation(t, 3, 1, 3)
	delete(s.groups, 1)
	reason := func() string {
		open := AllOpenWork(s.facts())
		i := slices.IndexFunc(open, func(w *kvdpb.OpenWork) bool { return w.Shard == 1 })
		return open[i].Why
	}
	if got, want := reason(), "none of its replicas on n1, n2 and n3 has reported as leader yet"; got != want {
		t.Errorf("all nodes report: %q, want %q", got, want)
	}
	s.downFor["n1"], s.downFor["n3"] = time.Minute, time.Minute
	if got, want := reason(), "n1 and n3 are unreachable. If they are permanently lost, see `kvctl recover`"; got != want {
		t.Errorf("one node reports: %q, want %q", got, want)
	}
}
