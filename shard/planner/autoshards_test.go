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

// TestSplitOnlyShard: the only shard is split if it is large, or if its leader stays busy and more leaders would help. A node
// that may be a replacement makes no difference.
func TestSplitOnlyShard(t *testing.T) {
	busy := func(multiSlotShare float64, busiestSlot uint64) Group {
		return Group{StaysBusy: true, MultiSlotShare: multiSlotShare, BusySlots: []SlotLoad{{Load: busiestSlot}}}
	}
	for _, c := range []struct {
		name          string
		report        Group
		nodes, shards int
		advice        string
	}{
		{"idle", Group{}, 3, 1, ""},
		{"idle with spare nodes", Group{}, 6, 1, "3 of 6 nodes store no data"},
		{"large", Group{Large: true}, 3, 4, "is large"},
		{"large with spare nodes", Group{Large: true}, 6, 6, "is large"},
		{"mostly single keys", busy(0.1, 10), 3, 3, "stays busy"},
		{"one tag", busy(0, 19_000), 6, 1, "store no data"},
		{"just over half on one tag", busy(0, 10_400), 3, 1, ""},
		{"many transactions", busy(0.3, 10), 3, 1, ""},
		{"many transactions while a node is replaced", busy(0.3, 10), 4, 1, "store no data"},
		{"many transactions with spare nodes", busy(0.3, 10), 6, 6, "stays busy"},
		{"only transactions", busy(1, 10), 6, 1, "store no data"},
		{"only transactions with many nodes", busy(1, 10), 12, 12, "stays busy"},
	} {
		s := newSimulation(t, 3, 1, 3)
		s.clusterMap.Policy = &kvdpb.Policy{AutoShards: true}
		for i := 4; i <= c.nodes; i++ {
			s.join(nodeName(i))
		}
		s.run(time.Hour)
		s.loads = map[uint32]uint64{metaShard: 1, 1: 20_000}
		s.reports = map[uint32]Group{1: c.report}

		f := s.facts()
		f.StableNodes = ActiveNodes(f)
		if got := len(planFully(t, f).Shards); got != c.shards {
			t.Errorf("%s: got %d shards, want %d", c.name, got, c.shards)
		}
		if got := ShardAdvice(f); !strings.Contains(got, c.advice) || (c.advice == "" && got != "") {
			t.Errorf("%s: got the advice %q, want %q", c.name, got, c.advice)
		}
		s.clusterMap.Policy = nil
		if got := len(planFully(t, s.facts()).Shards); got != 1 {
			t.Errorf("%s: got %d shards without the policy, want 1", c.name, got)
		}
	}
}
