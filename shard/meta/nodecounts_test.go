package meta

import (
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/shard/member"
	"github.com/kvd-io/kvd/shard/planner"
)

// TestMetaShardCounts: the state of a node says how much of its counts is due to the meta shard.
func TestMetaShardCounts(t *testing.T) {
	m := BootstrapPlan{Members: []string{"n1", "n2", "n3"}, Shards: 2, Replicas: 3}.ClusterMap(nil)
	m.FeatureLevel = level.Oldest
	facts := planner.Facts{
		Map: m,
		Now: time.Now(),
		Groups: map[uint32]planner.Group{
			ShardID: {Leader: member.ID{Node: "n1"}, Members: []planner.Member{{ID: member.ID{Node: "n1"}, Votes: true}}},
			1:       {Leader: member.ID{Node: "n2"}},
		},
	}
	want := map[string][3]uint32{"n1": {1, 1, 1}, "n2": {0, 1, 0}, "n3": {0, 1, 0}}
	for _, n := range nodeStates(facts) {
		if got := [3]uint32{n.MetaReplicas, n.MetaWanted, n.MetaLeads}; got != want[n.Node] {
			t.Errorf("%s: meta replicas, wanted and leads are %v, want %v", n.Node, got, want[n.Node])
		}
	}
}
