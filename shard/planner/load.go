package planner

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/proto/slot"
)

// Even an empty, idle shard has a base cost, so that small differences trigger no moves and idle shards are balanced by
// count.
const (
	baseBytes = 64 << 20 // added to the size of each replica
	baseLoad  = 1000     // added to the load of each leader, in commands per second
)

const (
	// minHotLoad is the minimum load of a hot shard, in commands per second.
	minHotLoad = 20_000
	// loadSettleTime is how long the measured load of a shard is not trusted after its slots have changed.
	loadSettleTime = 10 * time.Minute
)

// minGain is the fraction of its load, or data, that a node has to lose for a change to be worth it.
const minGain = 0.1

// SlotLoad describes a slot that carries a large part of its shard's load.
type SlotLoad struct {
	Slot uint16
	Load uint64 // commands and reads per second, as in Group.Load
	Tag  []byte // key or {tag} with most of the slot's load; empty if there is none
}

// estimateCosts estimates the cost of each shard, for the nodes with a replica and for the leader. A shard whose load
// is unknown counts as the average of the others.
func (c *cluster) estimateCosts() {
	totalLoad := 0.0
	known := 0
	totalSize := 0.0
	for _, s := range c.shards {
		// Use the largest replica, because new replicas lack some data.
		for _, r := range s.members {
			s.diskBytes = max(s.diskBytes, c.facts.Nodes[r.Node].Replicas[s.id])
		}
		s.size = baseBytes + float64(s.diskBytes)
		totalSize += s.size
		if s.group != nil && s.group.Load > 0 {
			totalLoad += float64(s.group.Load)
			known++
		}
	}

	// Shards that are still receiving their slots count as average. Otherwise the same nodes would get all new shards.
	for _, id := range c.slots.growingShards() {
		if i := slices.IndexFunc(c.shards, func(s *shard) bool { return s.id == id }); i >= 0 {
			c.shards[i].size = max(c.shards[i].size, totalSize/float64(len(c.shards)))
		}
	}

	measured := func(s *shard) bool { return s.group != nil && s.group.Load > 0 }
	unmeasured := func(s *shard) bool { return s.group != nil && s.group.Load == 0 }
	c.loadsIncomplete = slices.ContainsFunc(c.shards[1:], measured) && slices.ContainsFunc(c.shards[1:], unmeasured)
	for _, s := range c.shards {
		s.load = baseLoad
		switch {
		case measured(s):
			s.load += float64(s.group.Load)
		case known > 0:
			s.load += math.Round(totalLoad / float64(known))
		}
	}
}

// isWorthMoving reports whether moving a piece of load, or data, from one node to another is worth it: the larger of
// the two sums falls by minGain, or further such moves can achieve that.
//
// For example, with from = 100 and to = 60, a piece of 20 qualifies because the maximum falls to 80. A piece of 5 qualifies
// as one of several moves. A piece of 35 does not: it would leave the other node with 95.
func isWorthMoving(from, to, piece float64) bool {
	if max(from-piece, to+piece) < (1-minGain)*from {
		return true
	}
	return hasMuchMore(from, to) && from-to >= 2*piece
}

// hasMuchMore reports whether a node has so much more load, or data, than another that it would lose minGain if both had
// the same.
func hasMuchMore(from, to float64) bool { return to < (1-2*minGain)*from }

// isChainWorthMoving reports whether changing the leaders of several shards together is worth it. As a measure of
// imbalance it takes the sum of the squared loads. That must fall by at least 2*h*h, where h is the load of the
// heaviest shard: as much as a single move of that shard must gain.
//
// In a chain, node A passes a leadership to B, B passes another to C, and so on. Adding d to a load x raises its square by
// d*(2x+d), and removing d lowers it by d*(2x-d). With loads 3, 2 and 1 and two shards of load 1, all three nodes end up
// with 2. The sum falls from 14 to 12, which is just enough.
func isChainWorthMoving(chain []leaderMove) bool {
	gain := 0.0
	heaviest := 0.0
	for i, m := range chain { // the last node of the chain comes first
		heaviest = max(heaviest, m.shard.load)
		added := m.shard.load // load that m.to gains
		if i > 0 {
			added -= chain[i-1].shard.load
		}
		gain -= added * (2*m.to.leaderLoad + added)
	}
	first := chain[len(chain)-1]
	gain += first.shard.load * (2*first.from.leaderLoad - first.shard.load)
	return gain >= 2*heaviest*heaviest
}

// relieveHotShard moves slots from a hot shard to the one with the least load. It does so only once slots have
// moved for another reason, or an operator has rebalanced them.
func (c *cluster) relieveHotShard() bool {
	slotsMoving := c.slots.targets != nil || len(c.slots.moves) > 0
	if c.slots.owners == nil || slotsMoving || c.facts.Map.GetPolicy().GetPaused() {
		return false
	}
	for _, s := range c.hotShards() {
		if c.isLoadSettled(s) && c.offload(s, kvdpb.MoveCause_MOVE_CAUSE_HOT_SHARD) {
			return true
		}
	}
	return false
}

// isHot reports whether a shard would be hot with a load: that is at least minHotLoad, and more than twice the average of
// the other shards.
func (c *cluster) isHot(s *shard, load float64) bool {
	othersLoad := -s.load
	for _, other := range c.shards[1:] {
		othersLoad += other.load
	}
	return load >= minHotLoad && load*float64(len(c.shards)-2) > 2*othersLoad
}

// hotShards returns the hot shards, the busiest first. It returns none while the load of any shard is unknown.
func (c *cluster) hotShards() (hot []*shard) {
	for _, s := range c.shards[1:] {
		if s.group == nil || s.group.Load == 0 {
			return nil
		}
		if s.load >= minHotLoad && c.isHot(s, s.load) { // the first test saves a sum for each idle shard
			hot = append(hot, s)
		}
	}
	slices.SortStableFunc(hot, func(a, b *shard) int { return cmp.Compare(b.load, a.load) })
	return hot
}

// isLoadSettled reports whether a shard's measured load reflects its current slots.
func (c *cluster) isLoadSettled(s *shard) bool {
	return s.layoutRevision == 0 || c.facts.Now.Sub(revision.Time(s.layoutRevision)) >= loadSettleTime
}

// dominantSlot returns the slot that has more than half of the shard's load, or nil. Moving such a slot would not help:
// the other shard would be as busy.
func (s *shard) dominantSlot() *SlotLoad {
	if len(s.group.BusySlots) > 0 && float64(s.group.BusySlots[0].Load) > s.load/2 {
		return &s.group.BusySlots[0]
	}
	return nil
}

// offload moves slots from a busy shard to the one with the least load, so that both have about the same load. It
// returns false if that would gain too little.
func (c *cluster) offload(busy *shard, cause kvdpb.MoveCause) bool {
	var to *shard
	for _, s := range c.shards[1:] {
		eligible := s != busy && !s.leaving && s.group != nil && c.isLoadSettled(s)
		if !eligible {
			continue
		}
		if to == nil || s.load < to.load {
			to = s
		}
	}
	if to == nil || busy.leaving || busy.dominantSlot() != nil || c.slots.gatheredLoad(busy) > busy.load/2 {
		return false
	}

	picked, load := c.slots.pickSlots(busy, (busy.load-to.load)/2)
	if len(picked) == 0 || !isWorthMoving(busy.load, to.load, load) {
		return false
	}

	for _, slotID := range picked {
		c.slots.setTarget(slotID, to.id, cause)
	}
	busy.load -= load
	to.load += load
	c.slots.changed = true
	return true
}

// pickSlots picks slots of a shard whose load adds up to the wanted load, or a little less. It takes the busiest first,
// because fewer slots have less data to copy. It takes no gathered slots.
func (p *slotPlan) pickSlots(s *shard, want float64) (picked []uint16, load float64) {
	loads := make(map[uint16]float64)
	rest := s.load
	for _, b := range s.group.BusySlots {
		if p.keeps(b.Slot, s) {
			loads[b.Slot] = float64(b.Load)
			rest -= float64(b.Load)
		}
	}

	var kept []uint16
	for slotID := range uint16(slot.Count) {
		if p.keeps(slotID, s) {
			kept = append(kept, slotID)
		}
	}
	// Spread the remaining load evenly over the slots that are not in BusySlots.
	meanLoad := max(rest, 0) / float64(max(len(kept)-len(loads), 1))
	for _, slotID := range kept {
		if _, busy := loads[slotID]; !busy {
			loads[slotID] = meanLoad
		}
	}

	kept = slices.DeleteFunc(kept, p.gatheredSlots().Has)
	slices.SortStableFunc(kept, func(a, b uint16) int { return cmp.Compare(loads[b], loads[a]) })
	for _, slotID := range kept {
		if load+loads[slotID] <= want {
			picked = append(picked, slotID)
			load += loads[slotID]
		}
	}
	return picked, load
}

// keeps reports whether a shard owns a slot and is to keep it.
func (p *slotPlan) keeps(slotID uint16, s *shard) bool {
	hasTarget := p.targets != nil && p.targets[slotID] != 0
	return p.owners[slotID] == s.id && !hasTarget
}

// rebalance moves slots from busy shards to others. If no shard is busy, it balances the data instead, by giving each
// shard an equal share of the slots. The error says when to try again, if a load is not known yet.
func (c *cluster) rebalance() error {
	shards := slices.Clone(c.shards[1:])
	for _, s := range shards {
		loadUnknown := s.group == nil || s.group.Load == 0
		if s.pendingFounder() == nil && loadUnknown {
			return fmt.Errorf("the load of shard %d is not known yet. Its leader needs a minute to measure it: try again then, or run "+
				"`kvctl rebalance --wait`", s.id)
		}
	}

	c.storeOwners()
	byLoad := func(a, b *shard) int { return cmp.Compare(b.load, a.load) }
	slices.SortStableFunc(shards, byLoad)
	if shards[0].load < minHotLoad {
		c.equalizeSlots()
		return nil
	}

	// Each iteration offloads the busiest shard that can be relieved.
	moved := false
	for range shards {
		if !c.offloadFirst(shards) {
			break
		}
		moved = true
		slices.SortStableFunc(shards, byLoad)
	}
	if moved {
		return nil
	}

	for _, s := range shards {
		if !c.isLoadSettled(s) {
			remaining := loadSettleTime - c.facts.Now.Sub(revision.Time(s.layoutRevision))
			return fmt.Errorf("slots of shard %d have just moved. Its load will be known in %v: try again then",
				s.id, remaining.Round(time.Second))
		}
	}
	return nil
}

// offloadFirst offloads the first of the shards that can be relieved, and reports whether there was one.
func (c *cluster) offloadFirst(shards []*shard) bool {
	for _, s := range shards {
		if s.group != nil && c.offload(s, kvdpb.MoveCause_MOVE_CAUSE_REBALANCE) {
			return true
		}
	}
	return false
}

// loadAdvice returns advice for operators about hot shards that the cluster cannot relieve by itself.
func (c *cluster) loadAdvice() (advice []*kvdpb.OpenWork) {
	for _, s := range c.hotShards() {
		var why string
		dominant := s.dominantSlot()
		switch {
		case dominant != nil:
			subject := fmt.Sprintf("the key or {tag} %q", dominant.Tag)
			if len(dominant.Tag) == 0 {
				subject = fmt.Sprintf("one key or {tag} in slot %d", dominant.Slot)
			}
			why = fmt.Sprintf(oneKeyAdvice, subject)
		case c.slots.owners == nil:
			why = rebalanceAdvice
		default:
			continue
		}

		advice = append(advice, newAdvice(s, why))
	}
	return advice
}

const (
	oneKeyAdvice    = "most of its load is on %s, which cannot be split across shards: use several keys or tags, or cache reads"
	rebalanceAdvice = "it has far more load than the other shards. Run `kvctl rebalance`"
)

func newAdvice(s *shard, text string) *kvdpb.OpenWork {
	return &kvdpb.OpenWork{
		Shard: s.id,
		Slots: 1, // see IsAdvice
		Doing: waiting,
		Why:   text,
	}
}

// IsAdvice reports whether an entry is advice for operators, not work that the cluster will do. Such entries have
// slots, but no shard that gets them.
func IsAdvice(w *kvdpb.OpenWork) bool { return w.Slots > 0 && w.ToShard == 0 }

// HideKeys redacts key names in open work, for callers without permission to see them.
func HideKeys(open []*kvdpb.OpenWork) {
	for _, w := range open {
		if IsAdvice(w) && w.Why != rebalanceAdvice && w.Why != noCapacityAdvice {
			w.Why = fmt.Sprintf(oneKeyAdvice, "one key or {tag} (visible to operators)")
		}
	}
}
