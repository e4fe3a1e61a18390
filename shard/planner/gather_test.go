package planner

import (
	"slices"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// newContendedCluster returns a settled cluster of three nodes and four shards, whose slots can move.
func newContendedCluster(t *testing.T) *simulation {
	s := newSimulation(t, 3, 4, 3)
	s.run(time.Hour)
	newSlotMover(s, seeded.Rand(t))
	s.reports = map[uint32]Group{}
	return s
}

// lastSlotsOf returns the highest slots of a shard, which it would give up first.
func (s *simulation) lastSlotsOf(shard uint32, n int) (slots []uint16) {
	owners := SlotOwners(s.clusterMap)
	for i := slot.Count - 1; len(slots) < n; i-- {
		if owners[i] == shard {
			slots = append(slots, uint16(i))
		}
	}
	return slots
}

func (s *simulation) contend(pairs ...[2]uint16) { s.reports[1] = Group{ContendedPairs: pairs} }

func (s *simulation) expectOwner(want uint32, slots ...uint16) {
	s.t.Helper()
	for _, slotID := range slots {
		if got := SlotOwners(s.clusterMap)[slotID]; got != want {
			s.t.Errorf("slot %d is on shard %d, want %d", slotID, got, want)
		}
	}
}

// planFully returns the map after all changes that are due.
func planFully(t *testing.T, f Facts) *kvdpb.ClusterMap {
	t.Helper()
	for range 100 {
		next, _ := Plan(f)
		if next == nil {
			return f.Map
		}
		f.Map = next
	}
	t.Fatal("the plan does not end")
	return nil
}

// TestGatherGroup: connected slots move once each, straight to their lowest shard. Other groups stay elsewhere, and a paused
// plan moves nothing.
func TestGatherGroup(t *testing.T) {
	s := newContendedCluster(t)
	on2, on3, on4 := s.lastSlotsOf(2, 1), s.lastSlotsOf(3, 2), s.lastSlotsOf(4, 2)
	s.contend([2]uint16{on4[0], on3[0]}, [2]uint16{on3[0], on2[0]}, [2]uint16{on4[1], on3[1]})

	s.clusterMap.Policy = &kvdpb.Policy{Paused: true}
	s.run(time.Hour)
	s.expectOwner(4, on4...)
	for _, w := range AllOpenWork(s.facts()) {
		if want := DescribeCause(contention); w.Cause != want {
			t.Errorf("got the cause %q, want %q", w.Cause, want)
		}
	}

	s.clusterMap.Policy = nil
	s.run(time.Hour)
	s.expectOwner(2, on2[0], on3[0], on4[0])
	s.expectOwner(3, on3[1], on4[1])
	if s.slots.moved != 3 {
		t.Errorf("%d slots have moved, want 3", s.slots.moved)
	}
}

// TestGatheringEnds: whatever the leaders report, no slot moves up, so each moves at most once per shard.
func TestGatheringEnds(t *testing.T) {
	s, rng := newContendedCluster(t), seeded.Rand(t)
	slots := slices.Concat(s.lastSlotsOf(1, 1), s.lastSlotsOf(2, 4), s.lastSlotsOf(3, 4), s.lastSlotsOf(4, 4))
	for range 60 {
		before := *SlotOwners(s.clusterMap)
		s.contend([2]uint16{slots[rng.IntN(len(slots))], slots[rng.IntN(len(slots))]})
		for range 1 + rng.IntN(3) {
			s.step()
		}
		for _, slotID := range slots {
			if now := SlotOwners(s.clusterMap)[slotID]; now > before[slotID] {
				t.Fatalf("slot %d has moved up from shard %d to %d", slotID, before[slotID], now)
			}
		}
	}
	s.run(time.Hour)
	if s.slots.moved == 0 || len(s.clusterMap.Overrides) > 0 {
		t.Errorf("%d slots have moved and %d are pending, want some and none", s.slots.moved, len(s.clusterMap.Overrides))
	}
}

// TestMoreContendedSlotsThanMarks: groups that do not fit into the map's marks together do not keep displacing each other,
// which would keep all later rules of the plan from running.
func TestMoreContendedSlotsThanMarks(t *testing.T) {
	s := newContendedCluster(t)
	var pairs [][2]uint16
	for _, to := range []uint32{1, 3} {
		stays := s.lastSlotsOf(to, 1)[0]
		for _, slotID := range s.lastSlotsOf(to+1, maxGathered/2+8) {
			pairs = append(pairs, [2]uint16{stays, slotID})
		}
	}

	s.contend(pairs...)
	if got := len(planFully(t, s.facts()).Moves); got != 2 {
		t.Errorf("got %d moves, want one for each of the 2 groups", got)
	}
}

// TestGatheringOverloadsNoShard: a shard gets no slots that would make it hot, or give it a quarter more than the mean. The
// plan then says so.
func TestGatheringOverloadsNoShard(t *testing.T) {
	expectAdvice := func(s *simulation) {
		t.Helper()
		open := AllOpenWork(s.facts())
		HideKeys(open)
		if !slices.ContainsFunc(open, func(w *kvdpb.OpenWork) bool { return w.Why == noCapacityAdvice }) {
			t.Errorf("got the open work %v, want advice about the capacity", open)
		}
	}

	s := newContendedCluster(t)
	stays, busy := s.lastSlotsOf(1, 1)[0], s.lastSlotsOf(2, 1)[0]
	s.loads = map[uint32]uint64{metaShard: 1, 1: 15_000, 2: 15_000, 3: 1, 4: 1}
	s.reports[2] = Group{BusySlots: []SlotLoad{{Slot: busy, Load: 14_000}}}
	s.contend([2]uint16{stays, busy})
	s.run(time.Hour)
	s.expectOwner(2, busy)
	expectAdvice(s)

	s = newContendedCluster(t)
	for range 12 {
		var pairs [][2]uint16
		for _, slotID := range s.lastSlotsOf(2, 200) {
			pairs = append(pairs, [2]uint16{stays, slotID})
		}
		s.contend(pairs...)
		s.run(time.Hour)
	}
	if got, limit := slot.CountByShard(s.clusterMap.Owners)[1], slot.Count/4*5/4; got > limit || got < limit-200 {
		t.Errorf("shard 1 has %d slots, want nearly %d", got, limit)
	}
	if got := len(s.clusterMap.Gathered); got > maxGathered {
		t.Errorf("the map marks %d slots, want at most %d", got, maxGathered)
	}
	expectAdvice(s)
}

// TestGatheredSlotsStayTogether: neither load balancing nor resharding separates gathered slots.
func TestGatheredSlotsStayTogether(t *testing.T) {
	s := newContendedCluster(t)
	a, b := s.lastSlotsOf(1, 1)[0], s.lastSlotsOf(2, 1)[0]
	s.contend([2]uint16{a, b})
	s.run(time.Hour)

	s.now = time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC) // the loads have settled
	s.loads = map[uint32]uint64{metaShard: 1, 1: 90_000, 2: 1, 3: 1, 4: 1}
	for load, wantMoves := range map[uint64]bool{10_000: true, 40_000: false} {
		s.reports[1] = Group{BusySlots: []SlotLoad{{Slot: a, Load: load}, {Slot: b, Load: load}}}
		overrides := planFully(t, s.facts()).Overrides
		if slices.ContainsFunc(overrides, func(o *kvdpb.SlotOverride) bool { return o.Slot == uint32(a) || o.Slot == uint32(b) }) {
			t.Errorf("load balancing moves a gathered slot with a load of %d", load)
		}
		if got := len(overrides) > 0; got != wantMoves {
			t.Errorf("next to gathered slots with a load of %d each, other slots move: %t, want %t", load, got, wantMoves)
		}
	}

	s.loads, s.reports = nil, nil
	for _, change := range []ShardChange{{Add: 4}, {Remove: []uint32{1}}} {
		next, _, err := SetShards(s.facts(), change)
		if err != nil {
			t.Fatal(err)
		}
		s.clusterMap = next
		s.run(12 * time.Hour)
		s.expectOwner(SlotOwners(s.clusterMap)[a], b)
	}
}

// TestGatheringGoesFirst: gathering preempts a long copy, also one that has a contended slot, but waits for a short one.
func TestGatheringGoesFirst(t *testing.T) {
	for remainingBytes, wantCause := range map[uint64]kvdpb.MoveCause{1 << 30: contention, 1 << 20: kvdpb.MoveCause_MOVE_CAUSE_SHARD_REMOVED} {
		s := newContendedCluster(t)
		next, _, err := SetShards(s.facts(), ShardChange{Remove: []uint32{4}})
		if err != nil {
			t.Fatal(err)
		}
		s.clusterMap = next
		s.clusterMap = planFully(t, s.facts())
		running := s.clusterMap.Moves[0]
		moving := slices.Collect(slotsOfMove(running).All())[0]

		s.contend([2]uint16{s.lastSlotsOf(1, 1)[0], moving})
		f := s.facts()
		group := f.Groups[running.To]
		group.Moves = []Move{{ID: running.Id, Doing: copying, CopiedBytes: 1, TotalBytes: remainingBytes}}
		f.Groups[running.To] = group
		if moves := planFully(t, f).Moves; len(moves) != 1 || moves[0].Cause != wantCause {
			t.Errorf("with %d bytes to copy, got %d moves and the cause %v, want one and %v", remainingBytes, len(moves), moves[0].Cause, wantCause)
		}
	}
}

// TestBlockedGatheringYields: a contended slot that cannot be handed over does not keep preempting other moves.
func TestBlockedGatheringYields(t *testing.T) {
	s := newContendedCluster(t)
	s.contend([2]uint16{s.lastSlotsOf(1, 1)[0], s.lastSlotsOf(4, 1)[0]})
	s.clusterMap = planFully(t, s.facts())
	next, _, err := SetShards(s.facts(), ShardChange{Remove: []uint32{4}})
	if err != nil {
		t.Fatal(err)
	}
	s.clusterMap = next

	for _, doing := range []string{HandoverBlocked, copying} {
		running := s.clusterMap.Moves[0]
		f := s.facts()
		group := f.Groups[running.To]
		group.Moves = []Move{{ID: running.Id, Doing: doing, CopiedBytes: 1, TotalBytes: 1 << 30}}
		f.Groups[running.To] = group
		s.clusterMap = planFully(t, f)
		if got := slotsOfMove(s.clusterMap.Moves[0]).Len(); got == 1 {
			t.Fatalf("the contended slot moves next to a move that %s, want the resharding", doing)
		}
	}
}
