package planner

import (
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// newGrownCluster returns a cluster with four shards that has grown from three nodes.
func newGrownCluster(t *testing.T, nodes int) *simulation {
	s := newSimulation(t, 3, 4, 3)
	s.clusterMap.FeatureLevel, s.clusterMap.Policy = level.Oldest, &kvdpb.Policy{AutoShards: true}
	for i := 4; i <= nodes; i++ {
		s.join(nodeName(i))
	}
	s.run(time.Hour)
	return s
}

// planWithStableNodes returns the next map, if the nodes have been stable.
func (s *simulation) planWithStableNodes() *kvdpb.ClusterMap {
	f := s.facts()
	f.StableNodes = ActiveNodes(f)
	next, _ := Plan(f)
	return next
}

// TestShardsFollowNodes: the planner adds a shard for each node, and each node ends up leading exactly one.
func TestShardsFollowNodes(t *testing.T) {
	for _, nodes := range []int{5, 7, 12} {
		s := newGrownCluster(t, nodes)
		newSlotMover(s, seeded.Rand(t))
		s.clusterMap = s.planWithStableNodes()
		if n := len(s.clusterMap.GetShards()); n != nodes {
			t.Fatalf("%d shards, want %d", n, nodes)
		}

		s.run(12 * time.Hour)
		leaders := map[string]bool{}
		for _, sh := range s.clusterMap.Shards {
			leaders[sh.Replicas[0]] = true
		}
		if len(leaders) != nodes {
			t.Errorf("%d nodes lead data, want %d", len(leaders), nodes)
		}

		if err := s.setNodeState("n1", kvdpb.Wish_STATE_LEAVING); err != nil {
			t.Fatal(err)
		}
		s.run(12 * time.Hour)
		if next := s.planWithStableNodes(); next != nil {
			t.Errorf("the shards change after a node has left: %v", next.Shards)
		}
	}
}

// TestShardsWait: no shard is added while the nodes are changing, while the plan is paused, or if the policy is off.
// Then the advice recommends the policy.
func TestShardsWait(t *testing.T) {
	s := newGrownCluster(t, 6)
	f := s.facts()
	f.StableNodes = ActiveNodes(f)[:5]
	if next, _ := Plan(f); next != nil {
		t.Error("shards were added although a node has just joined")
	}

	for _, policy := range []*kvdpb.Policy{{AutoShards: true, Paused: true}, nil} {
		s.clusterMap.Policy = policy
		if s.planWithStableNodes() != nil {
			t.Errorf("shards were added with the policy %v", policy)
		}
	}

	const want = "`kvctl shard add --count 2`, or `kvctl policy set --auto-shards on`"
	if got := ShardAdvice(s.facts()); !strings.Contains(got, want) {
		t.Errorf("the advice is %q, want it to contain %q", got, want)
	}
	s.clusterMap.Policy = &kvdpb.Policy{AutoShards: true, Paused: true}
	if got := ShardAdvice(s.facts()); !strings.Contains(got, "kvctl plan resume") {
		t.Errorf("the advice is %q, want it to mention resuming the plan", got)
	}
}

// TestRemovalEndsAutoShards: the planner does not undo an operator's removal of shards.
func TestRemovalEndsAutoShards(t *testing.T) {
	s := newGrownCluster(t, 3)
	for i, want := range []bool{true, false} {
		next, _, err := SetShards(s.facts(), ShardChange{Remove: []uint32{uint32(i + 1)}})
		if err != nil {
			t.Fatal(err)
		}
		s.clusterMap = next
		if next.Policy.AutoShards != want {
			t.Errorf("with %d shards on 3 nodes, AutoShards is %t, want %t", 3-i, !want, want)
		}
	}
}
