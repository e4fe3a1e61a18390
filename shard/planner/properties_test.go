package planner

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// forSeeds runs a subtest for each seed. Use -run to repeat one.
func forSeeds(t *testing.T, test func(*testing.T, *rand.Rand)) {
	for seed := range uint64(30) {
		t.Run(fmt.Sprint("seed", seed), func(t *testing.T) { test(t, rand.New(rand.NewPCG(seed, 0))) })
	}
}

// withDiskUsage completes a node's report from its capacity and from the data that its replicas have received.
func (s *simulation) withDiskUsage(name string, report Node) Node {
	report.Replicas = map[uint32]uint64{}
	used := uint64(0)
	for id, g := range s.groups {
		for _, m := range g.Members {
			if id != metaShard && m.ID.Node == name {
				report.Replicas[id] = shardSize - m.BehindBytes
				used += report.Replicas[id]
			}
		}
	}
	report.FreeBytes = max(s.capacity[name]-min(used, s.capacity[name]), NoFreeBytes)
	if used > s.capacity[name] {
		report.DiskFull = "full"
	}
	return report
}

// setCapacity gives a node space for some replicas and a half.
func (s *simulation) setCapacity(name string, replicas int) {
	if s.capacity == nil {
		s.capacity = map[string]uint64{}
	}
	s.capacity[name] = uint64(replicas)*shardSize + shardSize/2
}

// runChecking runs the simulation for half an hour, and calls check after each tick.
func (s *simulation) runChecking(check func()) {
	for range 30 * time.Minute / tick {
		s.run(tick)
		check()
	}
}

func (s *simulation) expectNoFullDisk() {
	for name, n := range s.facts().Nodes {
		if n.DiskFull != "" {
			s.t.Fatalf("the disk on %s is full with %d replicas", name, len(n.Replicas))
		}
	}
}

func (s *simulation) expectNoCriticalZone() {
	for _, id := range s.ids() {
		voters := slices.DeleteFunc(slices.Clone(s.members(id)), func(m *kvdpb.Member) bool { return m.Leaving || m.Learner })
		if most := s.maxReplicasInZone(id); 2*most >= len(voters) {
			s.t.Fatalf("shard %d has %d of %d voters in one zone; nodes: %v", id, most, len(voters), s.clusterMap.Nodes)
		}
	}
}

// TestRandomDisks: no removal, failure or join fills a disk. An accepted removal completes, and replicas leave a full node.
func TestRandomDisks(t *testing.T) {
	forSeeds(t, func(t *testing.T, rng *rand.Rand) {
		nodes := 4 + rng.IntN(3)
		s := newSimulation(t, nodes, 4+rng.IntN(5), 3)
		s.run(time.Hour)
		for _, n := range s.clusterMap.Nodes {
			s.setCapacity(n.Id, s.replicasOn(n.Id)+rng.IntN(3))
		}
		victim := nodeName(2 + rng.IntN(nodes-1))
		err := s.setNodeState(victim, kvdpb.Wish_STATE_LEAVING)
		if err != nil {
			if !strings.Contains(err.Error(), "no space") {
				t.Fatalf("got %v, want an error about space", err)
			}
			s.downFor[victim] = 0
		}
		s.runChecking(s.expectNoFullDisk)
		if left := s.replicasOn(victim); err == nil && left > 0 {
			t.Fatalf("the removal was accepted, but %d replicas remain", left)
		}

		s.join("small")
		s.setCapacity("small", rng.IntN(2))
		s.runChecking(s.expectNoFullDisk)

		s.join("large")
		s.setCapacity("large", 100)
		s.join("larger")
		s.setCapacity("larger", 100)
		s.join("largest")
		s.setCapacity("largest", 100)
		s.setCapacity("n1", rng.IntN(2))
		s.runChecking(func() {})
		s.expectNoFullDisk()
	})
}

// TestRandomZones: with three zones of any sizes no shard depends on one, even while the replication factor falls.
func TestRandomZones(t *testing.T) {
	forSeeds(t, func(t *testing.T, rng *rand.Rand) {
		zones, replicas := []string{"a", "b", "c"}, 3+2*rng.IntN(2)
		zones = append(zones, zones[:replicas-3]...)
		for range rng.IntN(5) {
			zones = append(zones, zones[rng.IntN(len(zones))])
		}
		rng.Shuffle(len(zones), func(i, j int) { zones[i], zones[j] = zones[j], zones[i] })
		s := newSimulation(t, len(zones), 1+rng.IntN(6), replicas)
		s.setZones(zones...)
		s.runChecking(func() {})
		s.expectNoCriticalZone()

		s.clusterMap.Policy = &kvdpb.Policy{Replicas: 3}
		s.runChecking(s.expectNoCriticalZone)
		lost := zones[0]
		if ids := ShardsDependingOn(s.clusterMap, lost); len(ids) > 0 {
			t.Errorf("shards %v depend on zone %s, want none", ids, lost)
		}
		for _, n := range s.clusterMap.Nodes {
			if n.Zone == lost {
				s.downFor[n.Id] = 0
			}
		}
		s.run(time.Hour) // fails if a shard has no quorum
	})
}

// TestRandomSuccessors: healing continues however many nodes have been replaced by nodes with new names.
func TestRandomSuccessors(t *testing.T) {
	forSeeds(t, func(t *testing.T, rng *rand.Rand) {
		running := []string{"n1", "n2", "n3", "n4", "n5"}[:3+rng.IntN(3)]
		s := newSimulation(t, len(running), 1+rng.IntN(4), 3)
		for round := range 6 {
			i := rng.IntN(len(running))
			dead := running[i]
			s.downFor[dead] = 0
			running[i] = nodeName(10 + round)
			s.join(running[i])
			s.run(5 * time.Minute) // balancing, which healing may have to undo
			s.run(time.Hour)
			if left := s.replicasOn(dead); left > 0 {
				t.Fatalf("round %d: %s still has %d replicas", round, dead, left)
			}
		}
	})
}

// TestSpaceKeepsZones: a lack of space in one zone does not push its replicas into another.
func TestSpaceKeepsZones(t *testing.T) {
	s := newSimulation(t, 5, 4, 3)
	s.setZones("a", "a", "b", "b", "c")
	s.run(time.Hour)
	for _, n := range s.clusterMap.Nodes {
		s.setCapacity(n.Id, 100)
	}
	s.setCapacity("n2", s.replicasOn("n2"))
	if err := s.setNodeState("n1", kvdpb.Wish_STATE_LEAVING); err == nil || !strings.Contains(err.Error(), "n2 has no space") {
		t.Errorf("got %v, want a rejection that names n2", err)
	}
	s.setCapacity("n5", 1)
	s.runChecking(s.expectNoCriticalZone)
}
