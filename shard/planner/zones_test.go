package planner

import (
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// setZones assigns the nodes to the zones a, b and so on, in turn.
func (s *simulation) setZones(zones ...string) {
	for i, n := range s.clusterMap.Nodes {
		n.Zone = zones[i%len(zones)]
	}
}

// maxReplicasInZone returns the largest number of replicas that any shard has in one zone. For the meta shard, it only counts
// voters.
func (s *simulation) maxReplicasInZone(id uint32) (most int) {
	in := map[string]int{}
	for _, m := range s.members(id) {
		for _, n := range s.clusterMap.Nodes {
			if n.Id == m.Node && !m.Leaving && !m.Learner {
				in[n.Zone]++
				most = max(most, in[n.Zone])
			}
		}
	}
	return most
}

// TestZones: once the nodes have zones, the replicas of each shard are spread over them, and so are the voters of the
// meta shard.
func TestZones(t *testing.T) {
	s := newSimulation(t, 9, 18, 3)
	s.setZones("a", "a", "a", "b", "b", "b", "c", "c", "c")
	s.run(6 * time.Hour)
	s.expectSettled()
	for _, id := range s.ids() {
		if most := s.maxReplicasInZone(id); (id == metaShard && most > 2) || (id != metaShard && most > 1) {
			t.Errorf("shard %d has %d replicas in one zone: %v", id, most, s.members(id))
		}
	}
	if s.newReplicas > 24+3 { // 24 replicas were in the same zone as another of their shard
		t.Errorf("%d replicas were given", s.newReplicas)
	}
}

// TestZonesOneByOne: no more replicas move than in TestZones if the nodes get their zones one after the other.
func TestZonesOneByOne(t *testing.T) {
	s := newSimulation(t, 9, 18, 3)
	for i := range 9 {
		s.clusterMap.Nodes[i].Zone = string(rune('a' + i/3))
		s.run(20 * time.Minute)
	}
	s.run(6 * time.Hour)
	s.expectSettled()
	if s.newReplicas > 24+6 {
		t.Errorf("%d replicas were given", s.newReplicas)
	}
}

// TestZoneDies: the only node of a zone dies and is replaced by others. When it returns, it gets one replica of each
// shard.
func TestZoneDies(t *testing.T) {
	s := newSimulation(t, 5, 5, 3)
	s.setZones("a", "b", "b", "c", "c")
	s.run(3 * time.Hour)
	if n := s.replicasOn("n1"); n != 5 {
		t.Errorf("n1 has %d replicas", n)
	}

	s.downFor["n1"] = 0
	s.run(3 * time.Hour)
	if n := s.replicasOn("n1"); n != 0 {
		t.Errorf("n1 still has %d replicas", n)
	}

	delete(s.downFor, "n1")
	s.run(3 * time.Hour)
	for _, sh := range s.clusterMap.Shards {
		if s.maxReplicasInZone(sh.Id) > 1 {
			t.Errorf("shard %d has %v", sh.Id, sh.Members)
		}
	}
	if next, open := Plan(s.facts()); next != nil || len(open) > 0 {
		t.Errorf("open are %v", open)
	}
}

// TestSuccessorElsewhere: the successor of a replica is in a zone that the shard does not have yet, even if a node
// elsewhere has less data.
func TestSuccessorElsewhere(t *testing.T) {
	s := newSimulation(t, 5, 1, 3)
	s.clusterMap.Shards = append(s.clusterMap.Shards, &kvdpb.Shard{Id: 2, Replicas: []string{"n3", "n4", "n1"}})
	s.groups[2] = &Group{Shard: 2, Leader: idOf(&kvdpb.Member{Node: "n3"})}
	for _, node := range s.clusterMap.Shards[1].Replicas {
		s.groups[2].Members = append(s.groups[2].Members, Member{ID: idOf(&kvdpb.Member{Node: node}), Votes: true, CaughtUp: true})
	}
	s.setZones("a", "b", "c", "c", "a")
	if err := s.setNodeState("n3", kvdpb.Wish_STATE_LEAVING); err != nil {
		t.Fatal(err)
	}
	s.run(time.Hour)
	if s.replicasOn("n4") != 2 {
		t.Errorf("shard 1 is on %v", s.clusterMap.Shards[0].Members)
	}
}
