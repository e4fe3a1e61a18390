package planner

import (
	"math"
	"slices"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// isNearMean reports whether a slot count is within 10 % or one slot of the mean.
func isNearMean(count, shards int) bool {
	mean := slot.Count / float64(shards)
	return math.Abs(float64(count)-mean) <= max(mean/10, 1)
}

// plannedOwners returns the owners of all slots after the transfers of a map, and the pairs of old and new owners.
func plannedOwners(m *kvdpb.ClusterMap) (owners []uint32, transfers map[[2]uint32]bool) {
	owners, transfers = slices.Clone(SlotOwners(m)[:]), map[[2]uint32]bool{}
	for _, o := range m.Overrides {
		transfers[[2]uint32{owners[o.Slot], o.Shard}] = true
		owners[o.Slot] = o.Shard
	}
	return owners, transfers
}

// expectLinearChange applies a change to a cluster, and completes its transfers. There must be fewer transfers than
// shards, and all slot counts must end up near the mean. If they were equal before, only the slots of the added or
// removed shards may move.
func (s *simulation) expectLinearChange(w ShardChange) {
	s.t.Helper()
	before := slot.CountByShard(SlotOwners(s.clusterMap)[:])
	wasEqual := !slices.ContainsFunc(s.clusterMap.Shards, func(sh *kvdpb.Shard) bool {
		return math.Abs(float64(before[sh.Id])-slot.Count/float64(len(s.clusterMap.Shards))) >= 1
	})

	next, added, err := SetShards(s.facts(), w)
	if err != nil {
		s.t.Fatal(err)
	}
	owners, transfers := plannedOwners(next)
	s.t.Logf("%d shards, %d added, %d removed: %d moves", len(s.clusterMap.Shards), w.Add, len(w.Remove), len(transfers))
	if len(transfers) >= len(next.Shards) {
		s.t.Errorf("%d transfers, want fewer than %d", len(transfers), len(next.Shards))
	}
	for pair := range transfers {
		if wasEqual && !slices.Contains(w.Remove, pair[0]) && !slices.Contains(added, pair[1]) {
			s.t.Errorf("slots move from shard %d to %d, neither of which is added or removed", pair[0], pair[1])
		}
	}

	next.Shards = slices.DeleteFunc(next.Shards, func(sh *kvdpb.Shard) bool { return sh.Leaving })
	counts, total := slot.CountByShard(owners), 0
	for _, sh := range next.Shards {
		total += counts[sh.Id]
		if !isNearMean(counts[sh.Id], len(next.Shards)) {
			s.t.Fatalf("shard %d has %d slots, want about %d", sh.Id, counts[sh.Id], slot.Count/len(next.Shards))
		}
	}
	if total != slot.Count {
		s.t.Fatalf("the remaining shards have %d slots, want %d", total, slot.Count)
	}

	next.Owners, next.Overrides = owners, nil
	s.clusterMap = next
	s.groups = map[uint32]*Group{metaShard: s.groups[metaShard]}
}

// TestDoubleAndHalve: doubling S shards takes fewer than 2S moves, and so does undoing it.
func TestDoubleAndHalve(t *testing.T) {
	for _, shards := range []int{1, 3, 12, 24, 256, MaxShards / 2} {
		s := newSimulation(t, 3, shards, 3)
		s.expectLinearChange(ShardChange{Add: shards})
		s.expectLinearChange(ShardChange{Remove: s.ids()[1 : shards+1]})
	}
}

// TestRandomResharding: any sequence of changes keeps the slot counts near the mean, with a linear number of moves.
func TestRandomResharding(t *testing.T) {
	r := seeded.Rand(t)
	for range 10 {
		s := newSimulation(t, 3, 1+r.IntN(1<<r.IntN(10)), 3)
		for range 5 {
			ids := s.ids()[1:]
			r.Shuffle(len(ids), func(i, k int) { ids[i], ids[k] = ids[k], ids[i] })
			w := ShardChange{Add: r.IntN(2) * r.IntN(1<<r.IntN(8)), Remove: ids[:r.IntN(2)*r.IntN(len(ids)+1)]}
			if len(w.Remove) == 0 || len(w.Remove) == len(ids) {
				w.Add++
			}
			s.expectLinearChange(w)
		}
	}
}

// TestOnlyShareMoves: in a small cluster that the ring has placed, only the slots of an added or removed shard move.
func TestOnlyShareMoves(t *testing.T) {
	for shards := 2; shards <= 16; shards++ {
		for _, w := range []ShardChange{{Add: 1}, {Remove: []uint32{2}}} {
			next, added, err := SetShards(newSimulation(t, 3, shards, 3).facts(), w)
			if err != nil {
				t.Fatal(err)
			}
			_, transfers := plannedOwners(next)
			for pair := range transfers {
				if !slices.Contains(w.Remove, pair[0]) && !slices.Contains(added, pair[1]) {
					t.Errorf("%d shards, %+v: slots move from shard %d to %d", shards, w, pair[0], pair[1])
				}
			}
		}
	}
}

// TestEmptyShardsGetSlots: shards that the ring leaves empty get slots. Other clusters keep the placement of the ring.
func TestEmptyShardsGetSlots(t *testing.T) {
	if m := newSimulation(t, 3, 64, 3).clusterMap; FillEmptyShards(m) != m {
		t.Error("the map of 64 shards was changed")
	}
	m := FillEmptyShards(newSimulation(t, 3, MaxShards, 3).clusterMap)
	byRing := slot.CountByShard(m.Owners)
	if len(byRing) == MaxShards {
		t.Fatal("the ring left no shard empty")
	}
	owners, transfers := plannedOwners(m)
	if n := len(slot.CountByShard(owners)); n != MaxShards {
		t.Errorf("%d shards get slots, want %d", n, MaxShards)
	}
	for pair := range transfers {
		if byRing[pair[1]] > 0 {
			t.Errorf("slots move to shard %d, which was not empty", pair[1])
		}
	}
}

// TestConcurrentMoves: a large cluster runs more moves at a time than one node may take part in.
func TestConcurrentMoves(t *testing.T) {
	const shards = 12
	s := newSimulation(t, shards, shards, 3)
	h := newSlotMover(s, seeded.Rand(t))
	next, _, err := SetShards(s.facts(), ShardChange{Add: shards})
	if err != nil {
		t.Fatal(err)
	}
	s.clusterMap = next
	s.run(12 * time.Hour)
	s.expectSettled()
	if s.clusterMap.LastMove >= 2*shards {
		t.Errorf("%d moves, want fewer than %d", s.clusterMap.LastMove, 2*shards)
	}
	if h.mostMoves <= maxMovesPerNode {
		t.Errorf("%d concurrent moves, want more than %d", h.mostMoves, maxMovesPerNode)
	}
}
