package cluster

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// When a slot moves, its old owner gives it up, the new owner takes over some 20 ms later, and the cluster map
// follows shortly after. So a rejected single-slot operation alternates between both shards.

// slotMove is a move of slots that the cluster map announces.
type slotMove struct {
	slots    *slot.Set
	from, to *Shard
}

// Destinations returns the shards to which slots of a shard are moving.
func (t *RoutingTable) Destinations(source *Shard) (shards []*Shard) {
	for _, m := range t.slotMoves {
		if m.from.ID == source.ID {
			shards = append(shards, m.to)
		}
	}
	return shards
}

// PossibleOwners returns the shards that own slots or are receiving some, sorted by ID.
func (t *RoutingTable) PossibleOwners() []*Shard {
	shards := slices.Clone(t.ShardsWithSlots)
	for _, m := range t.slotMoves {
		shards = append(shards, m.to)
	}
	slices.SortFunc(shards, func(a, b *Shard) int { return cmp.Compare(a.ID, b.ID) })
	return slices.CompactFunc(shards, func(a, b *Shard) bool { return a.ID == b.ID })
}

// MapChanged returns a channel that is closed when the routing table is next replaced.
func (c *Cluster) MapChanged() <-chan struct{} { return c.mapChanged.Wait() }

// IsSlotMoving reports whether the map lists a move of the slot. The move may have completed since.
func (t *RoutingTable) IsSlotMoving(s uint16) bool { return t.otherOwner(s) != nil }

// otherOwner returns the shard that may own a moving slot instead of its Owner, or nil if the slot does not
// move.
func (t *RoutingTable) otherOwner(s uint16) *Shard {
	for _, m := range t.slotMoves {
		if !m.slots.Has(s) {
			continue
		}
		if t.Owner(s) == m.to {
			return m.from
		}
		return m.to
	}
	return nil
}

// NextOwner returns the shard to try for a slot after a shard has reported that it does not own it, or nil if the map has no
// other candidate.
func (t *RoutingTable) NextOwner(s uint16, rejectedBy uint32) *Shard {
	if sh := t.Owner(s); sh != nil && sh.ID != rejectedBy {
		return sh
	}
	return t.otherOwner(s)
}

// ForExplicitSlots returns a copy of the shard for requests that list their slots, and so are unaffected by moves of other
// slots.
func (s *Shard) ForExplicitSlots() *Shard {
	sh := s.ForSlot()
	sh.LayoutRevision = kvdpb.ExplicitSlotsLayout
	return sh
}

// UnownedSlotPause returns the backoff for slots that have had no known owner since a point in time.
func UnownedSlotPause(since time.Time) time.Duration {
	pause := max(time.Since(since)/4, minMisroutedPause)
	return min(pause, maxPause)
}

// targetsOtherOwner reports whether it is the turn of a moving slot's otherOwner. Each wrong-shard rejection switches sides.
func (r *Retry) targetsOtherOwner() bool { return r.misroutedCount%2 == 1 }

// ShardFor returns the shard to try next for a slot, or nil if no shard owns it.
func (r *Retry) ShardFor(t *RoutingTable, s uint16) *Shard {
	r.slot = s
	r.forSlotOwner = true
	if r.targetsOtherOwner() {
		if sh := t.otherOwner(s); sh != nil {
			return sh
		}
	}
	return t.Owner(s)
}

// minMisroutedPause is the shortest backoff after both shards of a moving slot have rejected an operation.
const minMisroutedPause = time.Millisecond

// misroutedPause records that a shard rejected the operation because of its slots, and returns the backoff. The second
// shard of a moving slot is tried immediately. Further backoffs are a quarter of the time since the first rejection, so
// the operation takes at most a quarter longer than the slot was without an owner.
func (r *Retry) misroutedPause() time.Duration {
	if r.misroutedCount == 0 {
		r.misroutedSince = time.Now()
	}
	if r.call != nil && r.call.isWrite() {
		r.call.mayTakeLong = true // it may block on the new owner, which must not delay other writes
	}

	r.misroutedCount++
	t := r.cluster.table.Load()
	if r.targetsOtherOwner() && t != nil && t.IsSlotMoving(r.slot) {
		return 0
	}
	return UnownedSlotPause(r.misroutedSince)
}

// pauseForMap waits until the map's epoch differs from epoch, or the timeout expires.
func (c *Cluster) pauseForMap(ctx context.Context, epoch uint64, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	for {
		changed := c.mapChanged.Wait()
		if c.epoch() != epoch {
			return nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}
