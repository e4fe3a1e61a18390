package meta

import (
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/shard/planner"
)

// TestNodeStatesWithoutLeader: replicas count as present while their shard has no leader.
func TestNodeStatesWithoutLeader(t *testing.T) {
	m := BootstrapPlan{Members: []string{"n1", "n2", "n3"}, Shards: 2, Replicas: 3}.ClusterMap(nil)
	m.FeatureLevel = level.Oldest
	for _, n := range nodeStates(planner.Facts{Map: m, Now: time.Now()}) {
		if n.State != "in" || n.Replicas != 3 || n.Wanted != 3 {
			t.Errorf("%s is %s, with %d of %d replicas", n.Node, n.State, n.Replicas, n.Wanted)
		}
	}
}

// TestAdviceIsNotOpenWork: advice for operators does not count as open work.
func TestAdviceIsNotOpenWork(t *testing.T) {
	p := new(Controller)
	p.trackOpenWork([]*kvdpb.OpenWork{{Shard: 1, Slots: 1, Doing: "waits", Why: "one key is busy"}})
	if kinds, oldest := p.OpenWork(); kinds["waits"] != 0 || oldest != 0 {
		t.Errorf("metrics count advice: %v, %s", kinds, oldest)
	}
}

// TestAgeOfOpenWork: if the planner knows the age of open work, a new leader of the meta shard does not start at zero.
func TestAgeOfOpenWork(t *testing.T) {
	p, empty := new(Controller), &kvdpb.OpenWork{Shard: 1, Doing: "waits", SinceMs: 60_000}
	p.trackOpenWork([]*kvdpb.OpenWork{empty})
	if empty.SinceMs < 60_000 || empty.SinceMs > 120_000 {
		t.Errorf("the shard waits for %d ms", empty.SinceMs)
	}
}
