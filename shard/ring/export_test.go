package ring

import "github.com/kvd-io/kvd/proto/slot"

// Owner returns the shard that owns the slot.
func (r *Ring) Owner(s uint16) uint32 { return r.owners[s] }

// SlotCount returns how many slots the shard owns.
func (r *Ring) SlotCount(shard uint32) int { return slot.CountByShard(r.owners[:])[shard] }

// Share returns the part of the slots that the shard owns, from 0 to 1.
func (r *Ring) Share(shard uint32) float64 {
	return float64(slot.CountByShard(r.owners[:])[shard]) / slot.Count
}
