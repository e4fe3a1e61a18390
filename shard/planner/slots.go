package planner

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/revision"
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
	owners     []uint32 // by slot; nil until shards are first added, removed or rebalanced
	targets    []uint32 // by slot: the shard that should get it, 0 if it stays; nil if all stay
	moves      []*kvdpb.Move
	lastMove   uint64 // highest id that any move was given
	changed    bool
	slotCounts map[uint32]int // number of slots by owner, see slotCount; nil until needed
}

func readSlotPlan(m *kvdpb.ClusterMap) slotPlan {
	p := slotPlan{moves: m.Moves, lastMove: m.LastMove}
	if len(m.Owners) != slot.Count {
		return p
	}
	p.owners = m.Owners
	for _, o := range m.Overrides {
		p.setTarget(uint16(o.GetSlot()%slot.Count), o.GetShard())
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
func (p *slotPlan) setTarget(slotID uint16, shard uint32) {
	if shard == p.owners[slotID] {
		shard = 0
	}
	if p.targets == nil {
		if shard == 0 {
			return
		}
		p.targets = make([]uint32, slot.Count)
	}
	if p.targets[slotID] != shard {
		p.changed = true
	}
	p.targets[slotID] = shard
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
	m.Moves = p.moves
	m.LastMove = p.lastMove
	m.Overrides = nil
	for slotID, shard := range p.targets {
		if shard != 0 && shard != p.owners[slotID] {
			m.Overrides = append(m.Overrides, &kvdpb.SlotOverride{Slot: uint32(slotID), Shard: shard})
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

// transfer is a set of slots that one shard should give to another.
type transfer struct {
	from, to *shard
	slots    *slot.Set
}

// pendingTransfers returns the transfers for which the map has no move yet. Those from shards that are being removed
// come first, then those with the most slots.
func (c *cluster) pendingTransfers() []transfer {
	if c.slots.targets == nil {
		return nil
	}

	moving := c.slots.movingSlots()
	byID := make(map[uint32]*shard, len(c.shards))
	for _, s := range c.shards[1:] {
		byID[s.id] = s
	}

	var transfers []transfer
	slots := make(map[[2]uint32]*slot.Set) // by the ids of both shards; nil if one of them does not exist
	for i, to := range c.slots.targets {
		from := c.slots.owners[i]
		slotID := uint16(i)
		if to == 0 || from == to || moving.Has(slotID) {
			continue
		}

		pair := [2]uint32{from, to}
		set, ok := slots[pair]
		if !ok {
			if byID[from] != nil && byID[to] != nil {
				set = new(slot.Set)
				transfers = append(transfers, transfer{byID[from], byID[to], set})
			}
			slots[pair] = set
		}
		if set != nil {
			set.Add(slotID)
		}
	}

	slices.SortFunc(transfers, func(a, b transfer) int {
		return cmp.Or(
			compareBool(b.from.leaving, a.from.leaving),
			cmp.Compare(b.slots.Len(), a.slots.Len()),
			cmp.Compare(a.from.id, b.from.id),
			cmp.Compare(a.to.id, b.to.id))
	})
	return transfers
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

// sharesShard reports whether a move involves one of the two shards.
func (t *transfer) sharesShard(m *kvdpb.Move) bool {
	shards := []uint32{t.from.id, t.to.id}
	return slices.Contains(shards, m.GetFrom()) || slices.Contains(shards, m.GetTo())
}

// mayPreempt reports whether a transfer may replace a move whose handover is blocked. The move restarts later. The
// transfer must have more slots than remain in the move, or two moves could preempt each other forever.
func (c *cluster) mayPreempt(m *kvdpb.Move, t transfer) bool {
	r := c.progressOf(m)
	if r == nil || r.Doing != HandoverBlocked {
		return false
	}
	// A new owner without a layout must not lose its move; see isObsolete.
	hasLayout := slices.ContainsFunc(c.shards, func(s *shard) bool { return s.id == m.GetTo() && s.layoutRevision > 0 })
	if !hasLayout {
		return false
	}

	remaining := 0
	for slotID := range slotsOfMove(m).All() {
		if c.slots.owners[slotID] == m.GetFrom() {
			remaining++
		}
	}
	return t.slots.Len() > remaining
}

// startMove starts the next transfer that is possible, by adding a move to the map.
func (c *cluster) startMove() bool {
	for _, t := range c.pendingTransfers() {
		if c.whyBlocked(t) != "" {
			continue
		}

		// Any move that shares a shard with the transfer is preemptible, or the transfer would be blocked.
		c.slots.moves = slices.DeleteFunc(slices.Clone(c.slots.moves), t.sharesShard)
		c.slots.lastMove++
		c.slots.moves = append(c.slots.moves, &kvdpb.Move{
			Id:    c.slots.lastMove,
			From:  t.from.id,
			To:    t.to.id,
			Slots: t.slots[:],
		})
		c.slots.changed = true
		return true
	}
	return false
}

// whyBlocked returns the reason why a transfer cannot start now, or "". The new owner needs all its replicas, and both
// shards must be able to lose a voter.
func (c *cluster) whyBlocked(t transfer) string {
	if c.facts.Map.GetPolicy().GetPaused() {
		return pausedReason
	}

	for _, s := range []*shard{t.from, t.to} {
		switch {
		case s.group == nil:
			return fmt.Sprintf("shard %d has no leader yet", s.id)
		case s == t.to && s.settled() && len(s.stayingMembers()) < c.wantedReplicas:
			return fmt.Sprintf("shard %d is waiting for its replicas: %s", s.id, c.whyNoNewReplica(s))
		case s == t.to && !s.settled():
			return fmt.Sprintf("shard %d is waiting for its replicas", s.id)
		}
		if spare, ok := SpareVoters(c.facts.Map, *s.group); ok && spare == 0 {
			return fmt.Sprintf("shard %d would lose quorum if one more node failed. "+
				"Bring its unreachable nodes back, or wait for new replicas", s.id)
		}
	}

	others := slices.DeleteFunc(slices.Clone(c.slots.moves), func(m *kvdpb.Move) bool { return c.mayPreempt(m, t) })
	if !c.mayStartMove(t, others) {
		return "queued behind other slot moves"
	}
	return c.whyNoSpace(t)
}

// whyNoSpace returns a reason that names the disk which has too little space for a transfer, or "". Slots need the
// space even on a node that has them already, because the old owner keeps its copy for a while. Space that other moves
// will need is reserved for them.
func (c *cluster) whyNoSpace(t transfer) string {
	for _, name := range c.nodesOf(t.to.id) {
		if n := c.byName[name]; n != nil && !n.hasSpaceFor(c.estimateBytes(t.from.id, t.slots.Len())) {
			return fmt.Sprintf("the disk on %s has no space for the slots: add space, or add a node", name)
		}
	}
	return ""
}

// estimateBytes estimates the size of n slots of a shard.
func (c *cluster) estimateBytes(id uint32, n int) uint64 {
	leader := c.facts.Groups[id].Leader.Node
	shardBytes := c.facts.Nodes[leader].Replicas[id]
	bytesPerSlot := shardBytes / uint64(max(c.slots.slotCount(id), 1))
	return bytesPerSlot * uint64(n)
}

// openRemovals returns the open work on shards that have no slots left and wait to be removed.
func (c *cluster) openRemovals() (open []*kvdpb.OpenWork) {
	for _, s := range c.shards {
		if s.group != nil && c.isDrained(s) {
			w := &kvdpb.OpenWork{
				Shard: s.id,
				Doing: waiting,
				Why:   "it has no slots left and will be removed once clients can no longer retry old requests on it",
			}
			if s.layoutRevision > 0 { // revision at which the last slots left
				age := c.facts.Now.Sub(revision.Time(s.layoutRevision))
				w.SinceMs = uint64(max(age, 0).Milliseconds())
			}
			open = append(open, w)
		}
	}
	return open
}

// openMoves returns the open work on slots, and on shards that are being removed.
func (c *cluster) openMoves() []*kvdpb.OpenWork {
	open := c.openRemovals()
	if len(c.slots.moves) == 0 && c.slots.targets == nil {
		return open
	}

	addWork := func(from, to uint32, n int) *kvdpb.OpenWork {
		w := &kvdpb.OpenWork{
			Shard:   from,
			ToShard: to,
			Slots:   uint32(n),
			Doing:   beginning,
			Of:      c.estimateBytes(from, n),
		}
		open = append(open, w)
		return w
	}

	for _, m := range c.slots.moves {
		w := addWork(m.GetFrom(), m.GetTo(), slotsOfMove(m).Len())
		if _, hasLeader := c.facts.Groups[m.GetTo()]; !hasLeader {
			w.Doing = waiting
			w.Why = fmt.Sprintf("shard %d has no leader", m.GetTo())
		}
		if r := c.progressOf(m); r != nil {
			w.Doing = r.Doing
			w.Why = r.Why
			w.Copied = r.CopiedBytes
			w.Of = cmp.Or(r.TotalBytes, w.Of)
			if w.Doing == HandoverBlocked {
				w.Doing = waiting
			}
		}
	}

	for _, t := range c.pendingTransfers() {
		w := addWork(t.from.id, t.to.id, t.slots.Len())
		w.Doing = waiting
		w.Why = cmp.Or(c.whyBlocked(t), "queued behind other slot moves")
	}
	return open
}
