package planner

import (
	"cmp"
	"math"
	"slices"
	"sort"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

const (
	// slotTolerance is the fraction by which a shard's slot count may differ from the mean. One slot is always tolerated.
	slotTolerance = 0.1
	// hotSlotFactor is how many times the average load per slot a shard must have for its slots to count as hot.
	hotSlotFactor = 1.5
)

// share is the set of slots that a shard will own once all planned moves are done.
//
// Slots are redistributed in three steps:
//
//  1. currentShares lists each shard's slots, with those that are cheapest to give up last.
//  2. The caller expresses its policy by narrowing minSlots and maxSlots.
//  3. distribute chooses a count within these limits for each shard, and sets a target for each slot that has to move.
//
// For example, suppose that there were only 120 slots, 60 on each of two shards, and that a third shard is added. reshard
// fixes the new share at 40 slots and caps the others at 44, the mean plus slotTolerance. distribute finds that 40 is the
// highest common count that fits, so each old shard gives its last 20 slots to the new one.
type share struct {
	shard *shard
	slots []uint16 // the shard gives up the last ones first
	// minSlots and maxSlots bound the slot count that distribute may choose.
	minSlots, maxSlots int
}

// currentShares returns the shares of the shards that stay, and the slots that none of them has. It cancels planned
// transfers to shards that are being removed.
func (c *cluster) currentShares() (shares []*share, unassigned []uint16) {
	c.storeOwners()
	byID := make(map[uint32]*share)
	for _, s := range c.shards[1:] {
		if !s.leaving {
			byID[s.id] = &share{shard: s, maxSlots: slot.Count}
			shares = append(shares, byID[s.id])
		}
	}

	moving := c.slots.movingSlots()
	var settled, pending []uint16
	for slotID := range uint16(slot.Count) {
		if byID[c.slots.plannedOwner(slotID)] == nil {
			c.slots.setTarget(slotID, c.slots.owners[slotID], kvdpb.MoveCause_MOVE_CAUSE_UNSPECIFIED)
		}
		switch id := c.slots.plannedOwner(slotID); {
		case byID[id] == nil:
			unassigned = append(unassigned, slotID)
		case moving.Has(slotID):
			byID[id].slots = append(byID[id].slots, slotID)
		case id == c.slots.owners[slotID]:
			settled = append(settled, slotID)
		default:
			pending = append(pending, slotID)
		}
	}

	// Redirecting a pending slot costs nothing, whereas a slot that is already moving would be copied twice.
	for _, slotID := range slices.Concat(settled, pending) {
		sh := byID[c.slots.plannedOwner(slotID)]
		sh.slots = append(sh.slots, slotID)
	}

	// Gathered slots are given up last, and side by side, so that they stay together.
	gathered := c.slots.gatheredSlots()
	gatheredFirst := func(a, b uint16) int { return compareBool(gathered.Has(b), gathered.Has(a)) }
	for _, sh := range shares {
		slices.SortStableFunc(sh.slots, gatheredFirst)
	}
	slices.SortStableFunc(unassigned, gatheredFirst)
	return shares, unassigned
}

// toleratedCounts returns the lowest and the highest slot count that is close enough to the mean of n shards.
func toleratedCounts(n int) (low, high int) {
	mean := slot.Count / float64(n)
	margin := max(slotTolerance*mean, 1)
	return int(math.Ceil(mean - margin)), int(mean + margin)
}

// reshard gives the added shards their share of the slots, and divides the slots of shards that are being removed among
// the others. No other slots move, except those that bring a shard back within slotTolerance.
//
// If some shards have hot slots, the counts are uneven on purpose. They are not corrected then, and these shards get no
// slots.
func (c *cluster) reshard(added []uint32, cause kvdpb.MoveCause) {
	shares, unassigned := c.currentShares()
	hot := c.shardsWithHotSlots()
	low, high := toleratedCounts(len(shares))
	if len(hot) > 0 {
		low, high = 0, slot.Count
	}

	var old []*share
	surplus := -slot.Count // amount by which the minimums exceed the available slots
	for _, sh := range shares {
		if slices.Contains(added, sh.shard.id) {
			sh.minSlots = slot.Count / len(shares)
			sh.maxSlots = (slot.Count + len(shares) - 1) / len(shares)
		} else {
			sh.minSlots = min(max(len(sh.slots), low), high)
			old = append(old, sh)
		}
		surplus += sh.minSlots
	}

	onlyHotLeft := !slices.ContainsFunc(old, func(sh *share) bool { return !hot[sh.shard.id] })
	for _, sh := range old {
		switch {
		case surplus > 0:
			// Existing shards have to give up slots, so their minimum becomes their maximum.
			sh.maxSlots = sh.minSlots
			sh.minSlots = 0
		case hot[sh.shard.id] && !onlyHotLeft:
			sh.maxSlots = sh.minSlots
		}
	}

	c.distribute(shares, unassigned, cause)
}

// shardsWithHotSlots returns the busy shards whose load per slot is far above the average. A shard that offload has
// relieved keeps about half of its load.
func (c *cluster) shardsWithHotSlots() map[uint32]bool {
	total := 0.0
	for _, s := range c.shards[1:] {
		total += float64(c.facts.Groups[s.id].Load)
	}

	hot := make(map[uint32]bool)
	for _, s := range c.shards[1:] {
		load := float64(c.facts.Groups[s.id].Load)
		expected := total * float64(c.slots.slotCount(s.id)) / slot.Count
		if !s.leaving && load >= minHotLoad/2 && load > hotSlotFactor*expected {
			hot[s.id] = true
		}
	}
	return hot
}

// equalizeSlots gives all shards the same number of slots, unless all are within slotTolerance.
func (c *cluster) equalizeSlots() {
	shares, unassigned := c.currentShares()
	low, high := toleratedCounts(len(shares))
	outOfRange := func(sh *share) bool { return len(sh.slots) < low || len(sh.slots) > high }
	if slices.ContainsFunc(shares, outOfRange) {
		c.distribute(shares, unassigned, kvdpb.MoveCause_MOVE_CAUSE_REBALANCE)
	}
}

// FillEmptyShards returns the first map of a cluster with transfers to the shards that the ring has left without slots.
// That happens only with thousands of shards. Otherwise it returns m.
func FillEmptyShards(m *kvdpb.ClusterMap) *kvdpb.ClusterMap {
	c := newCluster(Facts{Map: m})
	shares, unassigned := c.currentShares()
	if !slices.ContainsFunc(shares, func(sh *share) bool { return len(sh.slots) == 0 }) {
		return m
	}

	for _, sh := range shares {
		sh.maxSlots = len(sh.slots)
		if len(sh.slots) == 0 {
			sh.minSlots = slot.Count / len(shares)
			sh.maxSlots = sh.minSlots
		}
	}
	c.distribute(shares, unassigned, kvdpb.MoveCause_MOVE_CAUSE_SHARD_ADDED)
	return c.toMap()
}

// distribute makes the slot counts as equal as the limits of the shares allow. The limits must admit slot.Count slots.
//
// It pairs donors and recipients sequentially, so there are fewer transfers than shards involved. That matters because
// each move scans the whole source shard and changes the cluster map.
func (c *cluster) distribute(shares []*share, spare []uint16, cause kvdpb.MoveCause) {
	// Find the highest common count (level) that fits once it is clamped to each share's limits.
	countAt := func(sh *share, level int) int { return min(max(level, sh.minSlots), sh.maxSlots) }
	totalAt := func(level int) (n int) {
		for _, sh := range shares {
			n += countAt(sh, level)
		}
		return n
	}
	level := sort.Search(slot.Count, func(level int) bool { return totalAt(level+1) > slot.Count })
	remainder := slot.Count - totalAt(level)

	// The largest shards get the remainder, because they may have these slots already.
	slices.SortStableFunc(shares, func(a, b *share) int { return cmp.Compare(len(b.slots), len(a.slots)) })
	missing := make([]int, len(shares))
	for i, sh := range shares {
		want := countAt(sh, level)
		if remainder > 0 && countAt(sh, level+1) > want {
			want++
			remainder--
		}
		kept := min(want, len(sh.slots))
		spare = append(spare, sh.slots[kept:]...)
		missing[i] = want - kept
	}

	slices.SortStableFunc(spare, func(a, b uint16) int { return cmp.Compare(c.slots.owners[a], c.slots.owners[b]) })
	for i, sh := range shares {
		for _, slotID := range spare[:missing[i]] {
			c.slots.setTarget(slotID, sh.shard.id, cause)
		}
		spare = spare[missing[i]:]
	}
}
