package planner

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestRemoveAgain: a removal can be repeated after the node has left, and a new node may use its name.
func TestRemoveAgain(t *testing.T) {
	s := newSimulation(t, 4, 4, 3)
	remove := func(name string) {
		t.Helper()
		if err := s.setNodeState(name, kvdpb.Wish_STATE_LEAVING); err != nil {
			t.Fatal(err)
		}
		s.run(20 * time.Minute)
		s.expectSettled()
		if len(s.clusterMap.Nodes) != 3 || len(s.clusterMap.Wishes) > 0 || !slices.Equal(s.clusterMap.RemovedIds, []string{"n2"}) {
			t.Fatalf("the map has %d nodes and the wishes %v, and %v were removed", len(s.clusterMap.Nodes), s.clusterMap.Wishes, s.clusterMap.RemovedIds)
		}
	}

	remove("n2")
	remove("n2")
	for _, state := range []kvdpb.Wish_State{kvdpb.Wish_STATE_LEAVING, kvdpb.Wish_STATE_UNSPECIFIED} {
		if err := s.setNodeState("n22", state); err == nil || err.Error() != "there is no node n22" {
			t.Errorf("set the state of an unknown node to %v: %v", state, err)
		}
	}

	if err := s.setNodeState("n2", kvdpb.Wish_STATE_UNSPECIFIED); err != nil || len(s.clusterMap.Wishes) != 1 {
		t.Fatalf("it may not come back: %v, %v", s.clusterMap.Wishes, err)
	}
	remove("n2")

	s.join("n2")
	s.run(20 * time.Minute)
	s.expectSettled()
	if len(s.clusterMap.Nodes) != 4 {
		t.Fatalf("a new node under the name has not joined: %v", s.clusterMap.Nodes)
	}
	remove("n2")
}

// TestRemoveSeveral: if several nodes are removed together, a rejection counts the nodes that would remain, and its advice
// works.
func TestRemoveSeveral(t *testing.T) {
	s := newSimulation(t, 3, 4, 3)
	_, err := SetNodeState(s.facts(), "n1", kvdpb.Wish_STATE_LEAVING, "n1", "n2")
	if err == nil || !strings.Contains(err.Error(), "3 replicas need 3 nodes, but only 1 is left. Add 2, or run `kvctl policy set --replicas 1`") {
		t.Fatal(err)
	}
	s.clusterMap.Policy = &kvdpb.Policy{Replicas: 1}
	for _, name := range []string{"n1", "n2"} {
		s.clusterMap, err = SetNodeState(s.facts(), name, kvdpb.Wish_STATE_LEAVING, "n1", "n2")
		if err != nil {
			t.Fatal(err)
		}
	}
}

// TestRemoveWithoutSuccessor: no node can take over the replicas of a dead one. It can be removed after the policy is
// changed as the rejection advises, and no living replica is lost by that.
func TestRemoveWithoutSuccessor(t *testing.T) {
	s := newSimulation(t, 3, 4, 3)
	s.downFor["n3"] = time.Hour
	if err := s.setNodeState("n3", kvdpb.Wish_STATE_LEAVING); err == nil || !strings.Contains(err.Error(), "`kvctl policy set --replicas 2`") {
		t.Fatal(err)
	}
	s.clusterMap.Policy = &kvdpb.Policy{Replicas: 2}
	s.run(time.Hour)
	if err := s.setNodeState("n3", kvdpb.Wish_STATE_LEAVING); err != nil {
		t.Fatal(err)
	}
	s.run(time.Hour)
	s.expectSettled()
	if len(s.clusterMap.Nodes) != 2 || s.replicasOn("n1") != 4 || s.replicasOn("n2") != 4 || s.newReplicas > 0 {
		t.Errorf("the map has %d nodes, and after %d copies they have %d and %d replicas",
			len(s.clusterMap.Nodes), s.newReplicas, s.replicasOn("n1"), s.replicasOn("n2"))
	}
}

// TestDrainOnlyVoter: a node cannot be drained if no other node could lead one of its shards, because draining would
// never end.
func TestDrainOnlyVoter(t *testing.T) {
	drain := func(s *simulation, node, rejection string) {
		t.Helper()
		err := s.setNodeState(node, kvdpb.Wish_STATE_DRAINED)
		if rejection != "" {
			if err == nil || err.Error() != rejection {
				t.Errorf("got %v, want %s", err, rejection)
			}
			return
		}
		if err != nil {
			t.Fatal(err)
		}

		s.run(time.Hour)
		for id, g := range s.groups {
			if g.Leader.Node == node {
				t.Errorf("%s still leads shard %d", node, id)
			}
		}
	}

	grown := newSimulation(t, 1, 2, 1)
	grown.join("n2")
	grown.run(time.Hour)
	drain(grown, "n1", "n1 cannot be drained: it is the only voter of shard 2. Add a node")
	grown.join("n3")
	grown.run(time.Hour)
	drain(grown, "n1", "")

	single := newSimulation(t, 3, 3, 1)
	drain(single, "n1", "n1 cannot be drained: it is the only voter of shard 1. Add voters with `kvctl policy set --replicas 3`")
	single.clusterMap.Policy.Replicas = 3
	single.run(time.Hour)
	drain(single, "n1", "")
	drain(single, "n2", "")
	drain(single, "n3", "n3 cannot be drained: no other node could lead shard 3. Start one, or return one to service with `kvctl node keep`")
}

// TestRemovedNamesAreForgotten: the map keeps a limited number of removed names.
func TestRemovedNamesAreForgotten(t *testing.T) {
	m := new(kvdpb.ClusterMap)
	for i := range 1000 {
		RecordRemovedID(m, fmt.Sprint(i))
	}
	if n := len(m.RemovedIds); n != maxRemovedIDs || m.RemovedIds[n-1] != "999" {
		t.Errorf("the map remembers %v", m.RemovedIds)
	}
}

// TestLoweredFactorWhilePaused: a lower replication factor costs no replica and no vote while placement is paused, so the
// Helm hook can be killed before it has marked the surplus nodes.
func TestLoweredFactorWhilePaused(t *testing.T) {
	s := newSimulation(t, 3, 4, 3)
	s.clusterMap.Policy = &kvdpb.Policy{Replicas: 1, Paused: true}
	s.run(time.Minute)

	if voters := s.clusterMap.MetaReplicas; len(voters) != 3 {
		t.Errorf("the meta shard has the voters %v, want 3", voters)
	}
	for _, shard := range s.clusterMap.Shards {
		if len(shard.Replicas) != 3 {
			t.Errorf("shard %d has the voters %v, want 3", shard.Id, shard.Replicas)
		}
	}
}
