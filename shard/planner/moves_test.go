package planner

import (
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// ownedSlots is the set of slots that a shard owns. Its layout is the revision at which the set last changed.
type ownedSlots struct {
	layout uint64
	slots  slot.Set
}

// slotMover moves slots between the shards of a simulation, in place of their leaders, and reports the result.
type slotMover struct {
	sim       *simulation
	rng       *rand.Rand
	revision  uint64
	owned     map[uint32]ownedSlots // what each shard owns
	reported  map[uint32]ownedSlots // what each shard has last reported
	inTransit []*kvdpb.Move         // moves whose slots have left the old owner, and have not reached the new one
	moved     int                   // number of slots that have moved
	mostMoves int                   // highest number of concurrent moves
	stuck     bool                  // shards do not hand over slots
}

func newSlotMover(s *simulation, r *rand.Rand) *slotMover {
	h := &slotMover{sim: s, rng: r, owned: map[uint32]ownedSlots{}, reported: map[uint32]ownedSlots{}}
	for i, id := range SlotOwners(s.clusterMap) {
		l := h.owned[id]
		l.slots.Add(uint16(i))
		h.owned[id] = l
	}
	maps.Copy(h.reported, h.owned)
	s.slots = h
	return h
}

func (h *slotMover) changeSlots(shard uint32, edit func(*slot.Set)) {
	h.revision++
	l := h.owned[shard]
	l.layout = h.revision
	edit(&l.slots)
	h.owned[shard] = l
}

// report adds the shard's last report to a group. Some time after its last slot has left, the shard is removable.
func (h *slotMover) report(g Group) Group {
	if h == nil || g.Shard == metaShard {
		return g
	}
	l := h.reported[g.Shard]
	g.LayoutRevision = l.layout
	if sh := h.sim.shard(g.Shard); sh.Layout != l.layout {
		g.Slots = &l.slots
	}
	g.Removable = h.sim.shard(g.Shard).Leaving && l == h.owned[g.Shard] && l.slots.Len() == 0 && h.rng.IntN(3) == 0 &&
		!slices.ContainsFunc(h.inTransit, func(m *kvdpb.Move) bool { return m.To == g.Shard })
	return g
}

// advanceMoves advances some moves of the map: the old owner gives up the slots, and then the new owner takes them, or
// the old one gets them back. Some shards report immediately, others later. It returns false if there is nothing to do.
func (h *slotMover) advanceMoves() bool {
	among := func(moves []*kvdpb.Move) func(*kvdpb.Move) bool {
		return func(m *kvdpb.Move) bool {
			return slices.ContainsFunc(moves, func(other *kvdpb.Move) bool { return other.Id == m.Id })
		}
	}

	for _, m := range append(slices.Clone(h.sim.clusterMap.Moves), slices.DeleteFunc(slices.Clone(h.inTransit), among(h.sim.clusterMap.Moves))...) {
		from, rest := h.owned[m.From], *slotsOfMove(m)
		rest.Subtract(&from.slots)
		switch {
		case h.rng.IntN(3) == 0:
		case among(h.inTransit)(m):
			h.inTransit = slices.DeleteFunc(h.inTransit, among([]*kvdpb.Move{m}))
			to := m.To
			if h.rng.IntN(4) == 0 {
				to = m.From // aborted
			} else {
				h.moved += slotsOfMove(m).Len()
			}
			h.changeSlots(to, func(s *slot.Set) { s.Union(slotsOfMove(m)) })
		case rest.Len() > 0: // the slots have arrived, but the map does not say so yet
		case !h.sim.shard(m.To).Leaving && !h.stuck:
			h.inTransit = append(h.inTransit, m)
			h.changeSlots(m.From, func(s *slot.Set) { s.Subtract(slotsOfMove(m)) })
		case h.sim.shard(m.To).Leaving && h.owned[m.To] == ownedSlots{}:
			h.changeSlots(m.To, func(*slot.Set) {}) // the new owner cancels the move, which counts as a change of its slots
		}
	}

	busy := len(h.sim.clusterMap.Moves)+len(h.inTransit) > 0
	for _, sh := range h.sim.clusterMap.Shards {
		busy = busy || sh.Leaving || h.reported[sh.Id] != h.owned[sh.Id]
		if h.rng.IntN(2) == 0 {
			h.reported[sh.Id] = h.owned[sh.Id]
		}
	}
	return busy
}

// expectConsistentMap fails the test if the map has the newest layout of a shard, and yet other slots than the shard owns.
func (h *slotMover) expectConsistentMap(m *kvdpb.ClusterMap) {
	h.sim.t.Helper()
	owners := SlotOwners(m)
	var slotsByShard = map[uint32]*slot.Set{}
	for _, s := range m.Shards {
		slotsByShard[s.Id] = new(slot.Set)
	}
	for i, id := range owners {
		if slotsByShard[id] == nil {
			h.sim.t.Fatalf("slot %d is on shard %d, which is not there", i, id)
		}
		slotsByShard[id].Add(uint16(i))
	}

	for _, s := range m.Shards {
		if owned := h.owned[s.Id]; s.Layout == owned.layout && *slotsByShard[s.Id] != owned.slots {
			h.sim.t.Fatalf("shard %d has %d slots in layout %d, by the map %d", s.Id, owned.slots.Len(), owned.layout, slotsByShard[s.Id].Len())
		}
	}

	busy := map[uint32]bool{}
	for _, move := range m.Moves {
		if busy[move.From] || busy[move.To] || move.From == move.To {
			h.sim.t.Fatalf("a shard is in two moves: %d to %d", move.From, move.To)
		}
		busy[move.From], busy[move.To] = true, true
	}
	if m.LastMove > h.sim.clusterMap.LastMove {
		h.expectMovesWithinLimit(m)
	}

	h.mostMoves = max(h.mostMoves, len(m.Moves))
	for _, move := range m.Moves[min(len(h.sim.clusterMap.Moves), len(m.Moves)):] {
		if spare, _ := SpareVoters(h.sim.clusterMap, *h.sim.groups[move.To]); spare == 0 && len(h.sim.clusterMap.Nodes) > 2 {
			h.sim.t.Fatalf("slots move to shard %d, which has no spare voter", move.To)
		}
	}
}

// expectMovesWithinLimit fails the test if the newest move of a map makes a node take part in too many moves.
func (h *slotMover) expectMovesWithinLimit(m *kvdpb.ClusterMap) {
	h.sim.t.Helper()
	takesPart := func(node string, move *kvdpb.Move) bool {
		writes := slices.ContainsFunc(h.sim.members(move.To), func(r *kvdpb.Member) bool { return r.Node == node && !r.Leaving })
		return writes || h.sim.groups[move.From].Leader.Node == node
	}
	for _, n := range m.Nodes {
		others := slices.DeleteFunc(slices.Clone(m.Moves), func(move *kvdpb.Move) bool { return !takesPart(n.Id, move) })
		if takesPart(n.Id, m.Moves[len(m.Moves)-1]) && len(others) > maxMovesPerNode {
			h.sim.t.Fatalf("%s takes part in %d moves, want at most %d", n.Id, len(others), maxMovesPerNode)
		}
	}
}

// stopOrRestartNode restarts the stopped node. If all nodes run, it stops one, unless a shard has fewer than three
// voters, or a replica that still lacks data.
func (s *simulation) stopOrRestartNode(r *rand.Rand) {
	if len(s.downFor) > 0 {
		clear(s.downFor)
		return
	}
	for _, id := range s.ids() {
		g := s.groups[id]
		if g == nil || len(g.Members) < 3 || slices.ContainsFunc(g.Members, func(m Member) bool { return (!m.Votes && id != metaShard) || m.BehindBytes > 0 }) {
			return
		}
	}
	s.downFor[s.clusterMap.Nodes[r.IntN(len(s.clusterMap.Nodes))].Id] = 0
}

// TestRandomMoves adds and removes shards at random, while slots move, nodes stop, and reports are late. The map must
// never have the newest layout of a shard with other slots than the shard owns. In the end each shard has its share of
// the slots, and the removed shards are gone.
func TestRandomMoves(t *testing.T) {
	r := seeded.Rand(t)
	for range 6 {
		s := newSimulation(t, 3+r.IntN(3), 1+r.IntN(5), 3)
		h := newSlotMover(s, r)
		for range 12 {
			var w ShardChange
			switch r.IntN(4) {
			case 0:
				w.Add = 1 + r.IntN(3)
			case 1:
				w.Remove = []uint32{s.clusterMap.Shards[r.IntN(len(s.clusterMap.Shards))].Id}
			}

			next, added, err := SetShards(s.facts(), w)
			left := slices.ContainsFunc(s.clusterMap.Shards, func(sh *kvdpb.Shard) bool { return !sh.Leaving && !slices.Contains(w.Remove, sh.Id) })
			if (err == nil) != left {
				t.Fatalf("wish %+v of %v: %v", w, s.ids(), err)
			}
			s.stopOrRestartNode(r)
			if err == nil {
				if len(added) != w.Add {
					t.Fatalf("%d new shards, not %d", len(added), w.Add)
				}
				h.expectConsistentMap(next)
				s.clusterMap = next
			}
			s.run(time.Duration(r.IntN(20)) * tick)
		}

		clear(s.downFor)
		s.run(24 * time.Hour)
		s.expectSettled()
		if len(s.clusterMap.Moves)+len(s.clusterMap.Overrides) > 0 {
			t.Errorf("%d moves and %d overrides are left", len(s.clusterMap.Moves), len(s.clusterMap.Overrides))
		}
		for _, sh := range s.clusterMap.Shards {
			owned := h.owned[sh.Id]
			if n := owned.slots.Len(); sh.Leaving || !isNearMean(n, len(s.clusterMap.Shards)) {
				t.Errorf("of %d shards, shard %d has %d slots, leaving: %v", len(s.clusterMap.Shards), sh.Id, n, sh.Leaving)
			}
		}
	}
}

// TestMoveYields: a move whose last slots cannot be handed over is replaced by a move with more slots, if both involve
// the same shard. Moves with equally many slots do not keep replacing each other.
func TestMoveYields(t *testing.T) {
	for more, want := range map[int]uint32{1: 2, 2: 3} { // number of slots that should go to shard 3, and the target of the move afterwards
		s := newSimulation(t, 3, 3, 3)
		s.clusterMap.Owners = SlotOwners(s.clusterMap)[:]
		slots := new(slot.Set)
		for i, owner := range s.clusterMap.Owners {
			if owner != 1 || len(s.clusterMap.Overrides) > more {
				continue
			}
			to := uint32(3)
			if slots.Len() == 0 {
				slots.Add(uint16(i))
				to = 2
			}
			s.clusterMap.Overrides = append(s.clusterMap.Overrides, &kvdpb.SlotOverride{Slot: uint32(i), Shard: to})
		}

		s.clusterMap.LastMove, s.clusterMap.Shards[1].Layout = 1, 1
		s.clusterMap.Moves = []*kvdpb.Move{{Id: 1, From: 1, To: 2, Slots: slots[:]}}
		f := s.facts()
		group := f.Groups[2]
		group.Moves = []Move{{ID: 1, Doing: HandoverBlocked}}
		f.Groups[2] = group

		if next, _ := Plan(f); next != nil {
			f.Map = next
		}
		if len(f.Map.Moves) != 1 || f.Map.Moves[0].To != want {
			t.Errorf("alongside %d other slots, the moves are %v", more, f.Map.Moves)
		}
	}
}

// TestAddMovesNoMoreThanItHasTo: only the new shards get slots, and the others keep their leaders.
func TestAddMovesNoMoreThanItHasTo(t *testing.T) {
	s := newSimulation(t, 3, 4, 3)
	h := newSlotMover(s, seeded.Rand(t))
	s.run(time.Hour)
	before := *SlotOwners(s.clusterMap)
	s.transfers = 0

	next, added, err := SetShards(s.facts(), ShardChange{Add: 2})
	if err != nil {
		t.Fatal(err)
	}
	s.clusterMap = next
	if work := AllOpenWork(s.facts()); !slices.ContainsFunc(work, func(w *kvdpb.OpenWork) bool { return w.ToShard == added[1] && w.Slots > 0 && w.Of > 0 }) {
		t.Errorf("nothing says that slots will move to shard %d: %v", added[1], work)
	}

	s.run(12 * time.Hour)
	s.expectSettled()
	moved := 0
	for i, id := range SlotOwners(s.clusterMap) {
		if id != before[i] {
			moved++
			if !slices.Contains(added, id) {
				t.Fatalf("slot %d has moved from shard %d to %d", i, before[i], id)
			}
		}
	}
	if s.transfers > 0 {
		t.Errorf("%d shards have changed their leaders", s.transfers)
	}
	if moved != h.moved || moved < slot.Count/4 || moved > slot.Count*2/5 {
		t.Errorf("%d slots have new shards, %d were moved", moved, h.moved)
	}
}

// TestRejectedShardChanges: impossible changes are rejected with a reason, and repeated ones are not an error.
func TestRejectedShardChanges(t *testing.T) {
	s := newSimulation(t, 3, 2, 3)
	newSlotMover(s, seeded.Rand(t))
	for want, w := range map[string]ShardChange{
		"no shard would be left. Add one at the same time, or keep one": {Remove: []uint32{1, 2}},
		"there is no shard 9. The shards are 1 and 2":                   {Remove: []uint32{9}},
		"there is no shard 0. The shards are 1 and 2":                   {Remove: []uint32{0}},
		"the cluster has 2 shards, and the limit is 4096":               {Add: MaxShards},
	} {
		if next, _, err := SetShards(s.facts(), w); err == nil || err.Error() != want || next != nil {
			t.Errorf("%+v: %v, want %q", w, err, want)
		}
	}

	for range 2 {
		next, _, err := SetShards(s.facts(), ShardChange{Remove: []uint32{1}})
		if err != nil {
			t.Fatal(err)
		}
		s.clusterMap = next
		s.run(12 * time.Hour)
	}
	if len(s.clusterMap.Shards) != 1 {
		t.Errorf("left are %v", s.clusterMap.Shards)
	}

	next, added, err := SetShards(s.facts(), ShardChange{Add: 1})
	if err != nil || !slices.Equal(added, []uint32{3}) || next.LastShard != 3 {
		t.Errorf("an id is given again: %v, %v", added, err)
	}
}

// TestFounderDies: another node starts a new shard if the first one dies before doing so.
func TestFounderDies(t *testing.T) {
	s := newSimulation(t, 3, 2, 3)
	newSlotMover(s, seeded.Rand(t))
	next, added, err := SetShards(s.facts(), ShardChange{Add: 1})
	if err != nil {
		t.Fatal(err)
	}
	s.clusterMap = next
	first := s.shard(added[0]).Members[0].Node
	s.downFor[first] = 0
	s.run(10 * time.Minute)
	if g := s.groups[added[0]]; g == nil || g.Leader.Node == first {
		t.Fatalf("shard %d is not bootstrapped: %v", added[0], s.shard(added[0]))
	}
	delete(s.downFor, first)
	s.run(12 * time.Hour)
	s.expectSettled()
}

// TestRemoveWhileAdding: a shard that was just added can be removed, even if its slots never arrive because disks are
// full.
func TestRemoveWhileAdding(t *testing.T) {
	s := newSimulation(t, 3, 3, 3)
	h := newSlotMover(s, seeded.Rand(t))
	h.stuck = true
	change := func(w ShardChange) {
		t.Helper()
		next, _, err := SetShards(s.facts(), w)
		if err != nil {
			t.Fatal(err)
		}
		s.clusterMap = next
	}

	change(ShardChange{Add: 1})
	for len(s.clusterMap.Moves) == 0 {
		s.run(tick)
	}
	change(ShardChange{Remove: []uint32{4}})
	s.run(12 * time.Hour)
	s.expectSettled()
	if len(s.clusterMap.Shards) != 3 || h.moved > 0 {
		t.Errorf("%d slots have moved, and there are %d shards", h.moved, len(s.clusterMap.Shards))
	}
}

// TestRemoveTargetOfMove: the slots of a removed shard are on their way to another one, which is then removed as well.
func TestRemoveTargetOfMove(t *testing.T) {
	s := newSimulation(t, 3, 3, 3)
	h := newSlotMover(s, seeded.Rand(t))
	h.stuck = true
	remove := func(id uint32) {
		t.Helper()
		next, _, err := SetShards(s.facts(), ShardChange{Remove: []uint32{id}})
		if err != nil {
			t.Fatal(err)
		}
		s.clusterMap = next
	}

	remove(1)
	for len(s.clusterMap.Moves) == 0 {
		s.run(tick)
	}
	remove(s.clusterMap.Moves[0].To)
	h.stuck = false
	s.run(12 * time.Hour)
	s.expectSettled()
	if len(s.clusterMap.Shards) != 1 {
		t.Errorf("left are %v", s.clusterMap.Shards)
	}
}

// TestUndoAddAfterLoad: slots have left a busy shard, and are then assigned to a new shard, which is removed before it
// gets them. They must not return to the busy shard.
func TestUndoAddAfterLoad(t *testing.T) {
	s := newSimulation(t, 3, 4, 3)
	s.clusterMap.Owners = slices.Clone(SlotOwners(s.clusterMap)[:])
	for i, id := range s.clusterMap.Owners {
		if id == 3 && i%2 == 0 {
			s.clusterMap.Owners[i] = 2
		}
	}
	s.loads = map[uint32]uint64{1: 9000, 2: 14_000, 3: 14_000, 4: 9000}
	before := slices.Clone(s.clusterMap.Owners)
	newSlotMover(s, seeded.Rand(t)).stuck = true

	for _, w := range []ShardChange{{Add: 1}, {Remove: []uint32{5}}} {
		next, _, err := SetShards(s.facts(), w)
		if err != nil {
			t.Fatal(err)
		}
		s.clusterMap = next
		s.run(12 * time.Hour)
	}
	s.expectSettled()
	if !slices.Equal(s.clusterMap.Owners, before) {
		t.Error("slots have other shards than before")
	}
}

// TestNoSpaceForSlots: slots wait until the new owner's disks have enough space, and the open work names the disk.
func TestNoSpaceForSlots(t *testing.T) {
	s := newSimulation(t, 3, 3, 3)
	h := newSlotMover(s, seeded.Rand(t))
	s.freeBytes = map[string]uint64{"n2": shardSize / 16}
	next, added, err := SetShards(s.facts(), ShardChange{Add: 1})
	if err != nil {
		t.Fatal(err)
	}
	s.clusterMap = next

	s.run(time.Hour)
	_, open := Plan(s.facts())
	if h.moved > 0 || !slices.ContainsFunc(open, func(w *kvdpb.OpenWork) bool {
		return w.ToShard == added[0] && strings.Contains(w.Why, "the disk on n2 has no space")
	}) {
		t.Errorf("%d slots have moved, and open is %v", h.moved, open)
	}

	s.freeBytes["n2"] = shardSize
	s.run(12 * time.Hour)
	s.expectSettled()
	if h.moved == 0 {
		t.Error("no slots have moved")
	}
}

// TestMovesShareSpace: space that one move still needs is not available to another.
func TestMovesShareSpace(t *testing.T) {
	begun := func(room uint64) (sizes []uint64) {
		s := newSimulation(t, 3, 4, 3)
		newSlotMover(s, seeded.Rand(t)).stuck = true
		s.freeBytes = map[string]uint64{"n2": room}
		s.sizes = map[uint32]uint64{5: 1, 6: 1} // the new shards are empty
		next, _, err := SetShards(s.facts(), ShardChange{Add: 2})
		if err != nil {
			t.Fatal(err)
		}
		s.clusterMap = next
		s.run(time.Hour)
		for _, m := range s.clusterMap.Moves {
			sizes = append(sizes, uint64(slotsOfMove(m).Len())*shardSize/(slot.Count/4))
		}
		return sizes
	}

	two := begun(shardSize)
	if len(two) != 2 {
		t.Fatalf("%d moves begin with space for all", len(two))
	}

	room := two[0] + two[1]/2
	begunSizes, total := begun(room), uint64(0)
	for _, size := range begunSizes {
		total += size
	}
	if len(begunSizes) == 0 || total > room { // a smaller second move may fit
		t.Errorf("moves of %v bytes begin with space for %d", begunSizes, room)
	}
	if none := begun(two[0] / 2); len(none) > 0 && none[0] > two[0]/2 {
		t.Errorf("a move of %d bytes begins with space for %d", none[0], two[0]/2)
	}
}

// TestMoveWithoutSpaceIsCanceled: a move that waits because a disk has become full is cancelled, which frees the space of its
// copy.
func TestMoveWithoutSpaceIsCanceled(t *testing.T) {
	s := newSimulation(t, 3, 3, 3)
	newSlotMover(s, seeded.Rand(t)).stuck = true
	next, added, err := SetShards(s.facts(), ShardChange{Add: 1})
	if err != nil {
		t.Fatal(err)
	}
	s.clusterMap = next
	s.run(time.Hour)
	if len(s.clusterMap.Moves) != 1 {
		t.Fatalf("%d moves", len(s.clusterMap.Moves))
	}

	s.freeBytes = map[string]uint64{"n2": NoFreeBytes}
	s.sizes = map[uint32]uint64{1: 1, 2: 1, 3: 1} // bytes: even tiny slots do not move to a full disk
	g := s.groups[added[0]]
	g.Moves = []Move{{ID: s.clusterMap.Moves[0].Id, Doing: copying}}
	s.run(time.Minute)
	if len(s.clusterMap.Moves) != 1 {
		t.Error("a move that goes on was taken back")
	}

	g.Moves = []Move{{ID: s.clusterMap.Moves[0].Id, Doing: waiting, Why: "a disk has no room"}}
	s.run(time.Minute)
	_, open := Plan(s.facts())
	if len(s.clusterMap.Moves) > 0 || !slices.ContainsFunc(open, func(w *kvdpb.OpenWork) bool { return strings.Contains(w.Why, "the disk on n2 has no space") }) {
		t.Errorf("%d moves are left, and open is %v", len(s.clusterMap.Moves), open)
	}
}

// TestOldReports: if two shards report the same slot, the one with the later layout owns it.
func TestOldReports(t *testing.T) {
	s := newSimulation(t, 3, 2, 3)
	h := newSlotMover(s, seeded.Rand(t))
	s.clusterMap.Owners = slices.Clone(SlotOwners(s.clusterMap)[:])
	s.clusterMap.Shards[0].Layout, s.clusterMap.Shards[1].Layout = 10, 5
	old, contested := h.owned[2], uint16(slices.Index(s.clusterMap.Owners, 1))
	old.slots.Add(contested)
	old.layout = 7
	h.reported[1], h.reported[2] = ownedSlots{10, h.owned[1].slots}, old
	if next, _ := Plan(s.facts()); next != nil && next.Owners[contested] != 1 {
		t.Errorf("an old report of shard 2 gives it slot %d, which shard 1 has", contested)
	}
}
