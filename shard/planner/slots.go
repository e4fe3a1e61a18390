package planner

import (
	"cmp"
	"slices"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard/ring"
)

// HandoverBlocked is the value of Move.Doing for a move whose remaining slots cannot be handed over now.
const HandoverBlocked = "stays"

// A slot changes its shard in three steps:
//
//  1. An override in the cluster map says which shard should own the slot.
//  2. A move in the cluster map makes the two shards hand over a set of slots, in a transaction of the two.
//  3. Both shards report which slots they own now. The planner updates the owners in the map, and removes the override
//     and the move.

// SlotOwners returns the shard that owns each slot. Before slots have ever moved, the map has no owners, and the ring and
// the overrides determine them.
func SlotOwners(m *kvdpb.ClusterMap) *[slot.Count]uint32 {
	if len(m.Owners) == slot.Count {
		return (*[slot.Count]uint32)(m.Owners)
	}

	shards := make([]ring.Member, 0, len(m.Shards))
	for _, s := range m.Shards {
		shards = append(shards, ring.Member{ID: s.GetId(), Weight: max(s.GetWeight(), 1)})
	}
	owners := *ring.New(shards).Owners()
	for _, o := range m.Overrides {
		owners[o.GetSlot()%slot.Count] = o.GetShard()
	}
	return &owners
}

// slotPlan is the part of the cluster map that says where slots are, and where they should go.
type slotPlan struct {
	owners     []uint32          // by slot; nil until shards are first added, removed or rebalanced
	targets    []uint32          // by slot: the shard that should get it, 0 if it stays; nil if all stay
	causes     []kvdpb.MoveCause // by slot: why it has its target; nil if targets is
	gathered   []uint32          // see kvdpb.ClusterMap.Gathered
	moves      []*kvdpb.Move
	lastMove   uint64 // highest id that any move was given
	changed    bool
	slotCounts map[uint32]int // number of slots by owner, see slotCount; nil until needed
}

func readSlotPlan(m *kvdpb.ClusterMap) slotPlan {
	p := slotPlan{gathered: m.Gathered, moves: m.Moves, lastMove: m.LastMove}
	if len(m.Owners) != slot.Count {
		return p
	}
	p.owners = m.Owners
	for _, o := range m.Overrides {
		p.setTarget(uint16(o.GetSlot()%slot.Count), o.GetShard(), o.GetCause())
	}
	p.changed = false
	return p
}

// storeOwners stores the owners of all slots in the map, if it has none yet. Slots can move from then on.
func (c *cluster) storeOwners() {
	if c.slots.owners == nil {
		c.slots.owners = SlotOwners(c.facts.Map)[:]
		c.slots.changed = true
	}
}

// setTarget sets the shard that should get a slot.
func (p *slotPlan) setTarget(slotID uint16, shard uint32, cause kvdpb.MoveCause) {
	if shard == p.owners[slotID] {
		shard = 0
	}
	if p.targets == nil {
		if shard == 0 {
			return
		}
		p.targets = make([]uint32, slot.Count)
		p.causes = make([]kvdpb.MoveCause, slot.Count)
	}
	if p.targets[slotID] != shard || p.causes[slotID] != cause {
		p.changed = true
	}
	p.targets[slotID] = shard
	p.causes[slotID] = cause
}

// plannedOwner returns the shard that will own a slot once all transfers are done.
func (p *slotPlan) plannedOwner(slotID uint16) uint32 {
	if p.targets != nil && p.targets[slotID] != 0 {
		return p.targets[slotID]
	}
	return p.owners[slotID]
}

// movingSlots returns the slots of all running moves.
func (p *slotPlan) movingSlots() *slot.Set {
	moving := new(slot.Set)
	for _, m := range p.moves {
		moving.Union(slotsOfMove(m))
	}
	return moving
}

// writeTo stores the plan in a map.
func (p *slotPlan) writeTo(m *kvdpb.ClusterMap) {
	m.Owners = p.owners
	m.Gathered = p.gathered
	m.Moves = p.moves
	m.LastMove = p.lastMove
	m.Overrides = nil
	for slotID, shard := range p.targets {
		if shard != 0 && shard != p.owners[slotID] {
			m.Overrides = append(m.Overrides, &kvdpb.SlotOverride{Slot: uint32(slotID), Shard: shard, Cause: p.causes[slotID]})
		}
	}
}

// syncSlots updates the owners in the map from the slots that shards report. A shard's layout is the revision at which
// its slots last changed. If two shards report the same slot, the one with the later layout owns it, because the
// other's report is old.
//
// The layout of a shard in the map rises only when the map gives the shard exactly the slots that it owns. Until then,
// the shard rejects range requests, because they name its earlier layout, and clients retry.
//
// For example, shard 1 hands slot 7 to shard 2 at revision 500, and shard 2 reports first. The map then gives the slot to
// shard 2 and raises that shard's layout to 500. Shard 1's last report still lists the slot, but is ignored because its
// layout is no later than the one in the map. Its next report raises its layout too.
//
// syncSlots also removes finished moves, and reports whether owners, layouts or moves have changed.
func (c *cluster) syncSlots() bool {
	var newer []*shard // shards that report a later layout than the map has
	for _, s := range c.shards[1:] {
		if s.group == nil || s.group.Slots == nil || s.group.LayoutRevision <= s.layoutRevision {
			continue
		}
		if c.facts.Map.GetGeneration() > 0 && s.group.Slots.Len() > 0 {
			c.storeOwners() // a recovery may have gone back to a map from before the first move
		}
		if c.slots.owners != nil {
			newer = append(newer, s)
		}
	}
	if len(newer) == 0 {
		return c.finishMoves()
	}

	changed := c.adoptReportedSlots(newer)
	finished := c.finishMoves()
	return finished || changed
}

// adoptReportedSlots updates owners and layouts from the shards that report a later layout than the map has. It reports
// whether anything has changed.
func (c *cluster) adoptReportedSlots(newer []*shard) bool {
	// Apply the reports from oldest to newest, so that the latest claim to a slot wins.
	slices.SortStableFunc(newer, func(a, b *shard) int { return cmp.Compare(a.group.LayoutRevision, b.group.LayoutRevision) })
	layouts := make(map[uint32]uint64, len(c.shards))
	for _, s := range c.shards {
		layouts[s.id] = s.layoutRevision
	}

	owners := slices.Clone(c.slots.owners)
	owned := make(map[uint32]*slot.Set, len(newer))
	for _, s := range newer {
		owned[s.id] = new(slot.Set)
		for slotID := range s.group.Slots.All() {
			if s.group.LayoutRevision > layouts[owners[slotID]] {
				owners[slotID] = s.id
			}
		}
	}
	for slotID, id := range owners {
		if set := owned[id]; set != nil {
			set.Add(uint16(slotID))
		}
	}

	changed := !slices.Equal(owners, c.slots.owners)
	for _, s := range newer {
		if *owned[s.id] == *s.group.Slots {
			s.layoutRevision = s.group.LayoutRevision
			s.layoutChanged = true
			changed = true
		}
	}
	if changed {
		c.slots.owners = owners
		c.slots.slotCounts = nil
		c.slots.changed = true
		c.redirectStrandedSlots()
	}
	return changed
}

// finishMoves removes the moves from the map that are done, and those that cannot be completed.
func (c *cluster) finishMoves() bool {
	remaining := slices.DeleteFunc(slices.Clone(c.slots.moves), func(m *kvdpb.Move) bool {
		if c.slots.owners == nil {
			return false
		}
		return c.isDone(m) || c.isObsolete(m) || c.isStuckOnFullDisk(m)
	})
	if len(remaining) == len(c.slots.moves) {
		return false
	}
	c.slots.moves = remaining
	c.slots.changed = true
	return true
}

// isDone reports whether a move is done: the old owner has none of its slots any more.
func (c *cluster) isDone(m *kvdpb.Move) bool {
	for slotID := range slotsOfMove(m).All() {
		if c.slots.owners[slotID] == m.GetFrom() {
			return false
		}
	}
	return true
}

// isObsolete reports whether a move should not continue, because a third shard owns one of its slots, or because the
// new owner is being removed.
//
// A new owner that has never owned slots must cancel the move itself first. Otherwise it could still take the slots
// after the map has dropped the shard. The cancellation gives it its first layout, by which the planner notices it.
func (c *cluster) isObsolete(m *kvdpb.Move) bool {
	for _, s := range c.shards[1:] {
		if s.id != m.GetTo() || !s.leaving {
			continue
		}
		if s.layoutRevision > 0 || slices.Contains(c.slots.owners, s.id) {
			return true
		}
	}
	for slotID := range slotsOfMove(m).All() {
		if id := c.slots.owners[slotID]; id != m.GetFrom() && id != m.GetTo() {
			return true
		}
	}
	return false
}

// isStuckOnFullDisk reports whether a move waits while a disk of the new owner is nearly full. Cancelling the move
// deletes the partial copy, which frees space.
func (c *cluster) isStuckOnFullDisk(m *kvdpb.Move) bool {
	progress := c.progressOf(m)
	stalled := progress != nil && (progress.Doing == waiting || progress.Doing == HandoverBlocked)
	if !stalled {
		return false
	}
	isFull := func(name string) bool { return c.facts.Nodes[name].FreeBytes == NoFreeBytes }
	return slices.ContainsFunc(c.nodesOf(m.GetTo()), isFull)
}

// progressOf returns the progress of a move as the new owner reports it, or nil.
func (c *cluster) progressOf(m *kvdpb.Move) *Move {
	moves := c.facts.Groups[m.GetTo()].Moves
	if i := slices.IndexFunc(moves, func(r Move) bool { return r.ID == m.GetId() }); i >= 0 {
		return &moves[i]
	}
	return nil
}

// nodesOf returns the nodes that have, or will get, a replica of a shard.
func (c *cluster) nodesOf(shard uint32) (names []string) {
	if s := c.byID[shard]; s != nil {
		for _, r := range s.stayingMembers() {
			names = append(names, r.Node)
		}
	}
	return names
}

// slotsOfMove returns the slots of a move.
func slotsOfMove(m *kvdpb.Move) *slot.Set {
	set, err := slot.ParseSet(m.GetSlots())
	if err != nil {
		return new(slot.Set)
	}
	return set
}

// growingShards returns the shards that will get more slots than they have now.
func (p *slotPlan) growingShards() (ids []uint32) {
	incoming := slot.CountByShard(p.targets)
	delete(incoming, 0)           // slots that stay
	for id, n := range incoming { // any order: they are sorted
		if n > p.slotCount(id) {
			ids = append(ids, id)
		}
	}
	slices.Sort(ids)
	return ids
}

// slotCount returns how many slots a shard owns.
func (p *slotPlan) slotCount(id uint32) int {
	if p.slotCounts == nil {
		p.slotCounts = slot.CountByShard(p.owners)
	}
	return p.slotCounts[id]
}
