package planner

import (
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// day is a simulated day of a large cluster in four zones.
type day struct {
	*simulation
	rng            *rand.Rand
	next           int // number of the next new node
	neededReplicas int // number of replicas that had to be copied; the planner may not copy many more
}

// TestDayOfLargeCluster simulates a day of 100 nodes. Nodes join, leave, restart, lose their disks, and die. Operators
// revoke decisions and pause the planner. The planner must respect the policy's limit on concurrent copies, must not
// move replicas back and forth or take the last spare voter of a shard, and copies no more than necessary. In the end
// all shards are complete.
func TestDayOfLargeCluster(t *testing.T) {
	d := day{newSimulation(t, 100, 400, 3), seeded.Rand(t), 101, 0}
	d.setZones("a", "b", "c", "d")
	for d.now.Before(time.Unix(0, 0).Add(24 * time.Hour)) {
		d.randomEvent()
		d.run(time.Duration(d.rng.IntN(120)) * time.Minute)
	}
	d.run(12 * time.Hour)
	d.expectSettled()
	for _, id := range d.ids()[1:] {
		if d.maxReplicasInZone(id) > 1 {
			t.Errorf("shard %d has two replicas in one zone: %v", id, d.members(id))
		}
	}
	if d.newReplicas > d.neededReplicas+d.neededReplicas/5+20 {
		t.Errorf("%d replicas were copied, %d were needed", d.newReplicas, d.neededReplicas)
	}
	t.Logf("%d nodes, %d of them dead; %d replicas given, of which %d were needed, %d changes of the map, %d leaderships moved",
		len(d.clusterMap.Nodes), len(d.downFor), d.newReplicas, d.neededReplicas, d.mapChanges, d.transfers)
}

// replicasPerNode is the number of replicas that a new node should get.
func (d *day) replicasPerNode() int {
	return 3*len(d.clusterMap.Shards)/(len(d.clusterMap.Nodes)-len(d.downFor)) + 1
}

// hasDownVoter reports whether a node is down that still has a vote in some shard.
func (d *day) hasDownVoter() bool {
	for _, g := range d.groups {
		if slices.ContainsFunc(g.Members, func(m Member) bool { return m.Votes && g.Shard != metaShard && !d.responds(m.ID) }) {
			return true
		}
	}
	return false
}

// randomEvent causes a random event. Nodes stop only while all shards are complete, because three replicas do not
// survive two concurrent failures.
func (d *day) randomEvent() {
	node := d.clusterMap.Nodes[d.rng.IntN(len(d.clusterMap.Nodes))].Id
	_, isDown := d.downFor[node]
	next, open := Plan(d.facts())
	healthy := next == nil && len(open) == 0 && !isDown && !d.hasDownVoter()

	switch event := d.rng.IntN(9); {
	case event == 0:
		d.join(nodeName(d.next))
		d.clusterMap.Nodes[len(d.clusterMap.Nodes)-1].Zone = string(rune('a' + d.rng.IntN(4)))
		d.neededReplicas += d.replicasPerNode()
		d.next++

	case event == 1:
		d.neededReplicas += d.replicasOn(node)
		if err := d.setNodeState(node, kvdpb.Wish_STATE_LEAVING); err != nil {
			d.t.Error(err)
		}

	case event == 2:
		for _, w := range slices.Clone(d.clusterMap.Wishes) {
			if err := d.setNodeState(w.Node, kvdpb.Wish_STATE_UNSPECIFIED); err != nil {
				d.t.Error(err)
			}
		}

	case event == 3 && len(d.downFor) > 0:
		d.neededReplicas += d.replicasPerNode()
		delete(d.downFor, slices.Sorted(maps.Keys(d.downFor))[0])

	case event == 4 && healthy:
		zone := d.clusterMap.Nodes[slices.IndexFunc(d.clusterMap.Nodes, func(n *kvdpb.Node) bool { return n.Id == node })].Zone
		d.neededReplicas += d.replicasOn(node)
		d.join(node)
		d.clusterMap.Nodes[len(d.clusterMap.Nodes)-1].Zone = zone

	case event == 5 && healthy:
		d.downFor[node] = 0
		d.run(time.Duration(d.rng.IntN(500)) * time.Second)
		delete(d.downFor, node)

	case event == 6 && healthy:
		d.clusterMap.Policy = &kvdpb.Policy{Paused: true}
		d.neededReplicas += d.replicasOn(node)
		d.downFor[node] = 0
		d.run(time.Hour)
		d.clusterMap.Policy = nil

	case healthy:
		d.neededReplicas += d.replicasOn(node)
		d.downFor[node] = 0
	}
}
