package planner

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/proto/slot"
)

// minPreemptedBytes is how much a move must still have to copy for gathering to preempt it. Less takes only seconds.
const minPreemptedBytes = 64 << 20

// DescribeCause returns why slots move, for operators, or "" if that is unknown.
func DescribeCause(cause kvdpb.MoveCause) string {
	return map[kvdpb.MoveCause]string{
		kvdpb.MoveCause_MOVE_CAUSE_SHARD_ADDED:   "a shard was added",
		kvdpb.MoveCause_MOVE_CAUSE_SHARD_REMOVED: "a shard is being removed",
		kvdpb.MoveCause_MOVE_CAUSE_REBALANCE:     "a rebalance was requested",
		kvdpb.MoveCause_MOVE_CAUSE_HOT_SHARD:     "the source has far more load than the other shards",
		kvdpb.MoveCause_MOVE_CAUSE_CONTENTION:    "transactions queue for keys on both shards",
		kvdpb.MoveCause_MOVE_CAUSE_MORE_NODES:    "shards were added for new nodes",
		kvdpb.MoveCause_MOVE_CAUSE_LARGE_SHARD:   "the shard is split because it is large",
		kvdpb.MoveCause_MOVE_CAUSE_BUSY_SHARD:    "the shard is split because its leader stays busy",
	}[cause]
}

// transfer is a set of slots that one shard should give to another.
type transfer struct {
	from, to *shard
	slots    *slot.Set
	cause    kvdpb.MoveCause // of the first slot
}

func (t *transfer) gathers() bool { return t.cause == contention }

// pendingTransfers returns the transfers for which the map has no move yet. Those that gather slots come first, then those
// from shards that are being removed, and then those with the most slots.
func (c *cluster) pendingTransfers() []transfer {
	if c.slots.targets == nil {
		return nil
	}

	moving := c.slots.movingSlots()
	gathering := new(slot.Set)
	for _, m := range c.slots.moves {
		if m.GetCause() == contention {
			gathering.Union(slotsOfMove(m))
		}
	}

	type route struct {
		from, to uint32
		gathers  bool
	}
	var transfers []transfer
	slots := make(map[route]*slot.Set) // nil if one of the shards does not exist
	for i, to := range c.slots.targets {
		slotID := uint16(i)
		r := route{from: c.slots.owners[i], to: to, gathers: c.slots.causes[i] == contention}
		// A contended slot does not wait for the thousands of others in its move.
		isUnderWay := gathering.Has(slotID) || (moving.Has(slotID) && !r.gathers)
		if to == 0 || r.from == to || isUnderWay {
			continue
		}

		set, ok := slots[r]
		if !ok {
			if r.from != metaShard && c.byID[r.from] != nil && c.byID[to] != nil {
				set = new(slot.Set)
				transfers = append(transfers, transfer{c.byID[r.from], c.byID[to], set, c.slots.causes[i]})
			}
			slots[r] = set
		}
		if set != nil {
			set.Add(slotID)
		}
	}

	slices.SortFunc(transfers, func(a, b transfer) int {
		return cmp.Or(
			compareBool(b.gathers(), a.gathers()),
			compareBool(b.from.leaving, a.from.leaving),
			cmp.Compare(b.slots.Len(), a.slots.Len()),
			cmp.Compare(a.from.id, b.from.id),
			cmp.Compare(a.to.id, b.to.id))
	})
	return transfers
}

// sharesShard reports whether a move involves one of the two shards.
func (t *transfer) sharesShard(m *kvdpb.Move) bool {
	shards := []uint32{t.from.id, t.to.id}
	return slices.Contains(shards, m.GetFrom()) || slices.Contains(shards, m.GetTo())
}

// mayPreempt reports whether a transfer may replace a move, which restarts later.
//
// Gathering replaces a long copy. Any transfer replaces a move whose handover is blocked, if it has more slots than remain
// in the move. Otherwise two moves could preempt each other forever.
func (c *cluster) mayPreempt(m *kvdpb.Move, t transfer) bool {
	r := c.progressOf(m)
	if r == nil {
		return false
	}
	// A new owner must not lose its move unnoticed; see isObsolete. One that has begun to copy gets a layout when it cancels.
	hasLayout := slices.ContainsFunc(c.shards, func(s *shard) bool { return s.id == m.GetTo() && s.layoutRevision > 0 })
	if !hasLayout && r.CopiedBytes == 0 {
		return false
	}

	isBlocked := r.Doing == HandoverBlocked
	if t.gathers() && m.GetCause() != contention {
		isLong := r.TotalBytes > r.CopiedBytes+minPreemptedBytes
		return t.sharesShard(m) && (isLong || isBlocked)
	}
	if !isBlocked {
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
		c.slots.preempt(t)
		c.slots.lastMove++
		c.slots.moves = append(c.slots.moves, &kvdpb.Move{
			Id:    c.slots.lastMove,
			From:  t.from.id,
			To:    t.to.id,
			Slots: t.slots[:],
			Cause: t.cause,
		})
		c.slots.changed = true
		return true
	}
	return false
}

// preempt removes the moves that share a shard with a transfer. Gathered slots whose handover was blocked lose their
// priority, or they would preempt the transfer in turn.
func (p *slotPlan) preempt(t transfer) {
	for _, m := range p.moves {
		if m.GetCause() == contention && t.sharesShard(m) {
			for slotID := range slotsOfMove(m).All() {
				p.causes[slotID] = kvdpb.MoveCause_MOVE_CAUSE_UNSPECIFIED
			}
		}
	}
	p.moves = slices.DeleteFunc(slices.Clone(p.moves), t.sharesShard)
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

	addWork := func(from, to uint32, n int, cause kvdpb.MoveCause) *kvdpb.OpenWork {
		w := &kvdpb.OpenWork{
			Shard:   from,
			ToShard: to,
			Slots:   uint32(n),
			Doing:   beginning,
			Of:      c.estimateBytes(from, n),
			Cause:   DescribeCause(cause),
		}
		open = append(open, w)
		return w
	}

	for _, m := range c.slots.moves {
		w := addWork(m.GetFrom(), m.GetTo(), slotsOfMove(m).Len(), m.GetCause())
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
		w := addWork(t.from.id, t.to.id, t.slots.Len(), t.cause)
		w.Doing = waiting
		w.Why = cmp.Or(c.whyBlocked(t), "queued behind other slot moves")
	}
	return open
}
