package jsonapi

import (
	"math"
	"slices"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/slot"
)

// MemberShard is a shard, as kvctl shard list prints it.
type MemberShard struct {
	ID          uint32    `json:"id"`
	State       string    `json:"state"` // in, joining or leaving
	Slots       int       `json:"slots"`
	WantedSlots int       `json:"wanted"` // slots that the shard should have
	Share       float64   `json:"share"`  // fraction of all slots, from 0 to 1
	Keys        uint64    `json:"keys"`
	Bytes       uint64    `json:"bytes"` // bytes in use
	Leader      string    `json:"leader"`
	Replicas    []Replica `json:"replicas"`
	Copies      []Replica `json:"copies"` // non-voting replicas
}

// ShardState returns "in", "joining" or "leaving".
func ShardState(s client.ShardStatus) string {
	switch {
	case s.Leaving:
		return "leaving"
	case s.Slots == 0:
		return "joining"
	default:
		return "in"
	}
}

// WantedSlots returns how many slots a shard will own once the pending moves finish.
func WantedSlots(s client.ShardStatus, open []client.Move) int {
	n := s.Slots
	for _, m := range open {
		if m.ToShard == 0 {
			continue // a replica move
		}
		switch {
		case m.ToShard == s.ID:
			n += m.Slots
		case m.Shard == s.ID:
			n -= m.Slots
		}
	}
	return max(n, 0)
}

// Ring shows how the slots are distributed over the shards.
type Ring struct {
	Epoch  uint64      `json:"epoch"`
	Slots  int         `json:"slots"`
	Slot   *uint16     `json:"slot,omitempty"` // the key's slot; set by KeepShardOf
	Shards []RingShard `json:"shards"`
}

// RingShard is a shard in a Ring.
type RingShard struct {
	ID       uint32   `json:"id"`
	Slots    int      `json:"slots"`
	Share    float64  `json:"share"` // fraction of all slots, from 0 to 1
	Weight   uint32   `json:"weight"`
	Leader   string   `json:"leader"`
	Replicas []string `json:"replicas"`
	Copies   []string `json:"copies"` // nodes with non-voting replicas
}

// NewRing returns the distribution in a cluster map.
func NewRing(m *client.Map) Ring {
	out := Ring{Epoch: m.Epoch, Slots: slot.Count, Shards: make([]RingShard, 0, len(m.Shards))}
	for _, s := range m.Shards {
		out.Shards = append(out.Shards, RingShard{
			ID:       s.ID,
			Slots:    s.Slots,
			Share:    ShareOfSlots(s.Slots),
			Weight:   s.Weight,
			Leader:   m.Leaders[s.ID],
			Replicas: s.Replicas,
			Copies:   append([]string{}, s.Copies...),
		})
	}
	return out
}

// KeepShardOf removes all shards except the one that owns key.
func (r *Ring) KeepShardOf(m *client.Map, key string) {
	keySlot := slot.Of([]byte(key))
	r.Slot = &keySlot
	r.Shards = slices.DeleteFunc(r.Shards, func(s RingShard) bool { return s.ID != m.Owners[keySlot] })
}

// ShareOfSlots returns slots as a fraction of all slots, rounded to four decimal places.
func ShareOfSlots(slots int) float64 {
	return math.Round(float64(slots)/slot.Count*1e4) / 1e4
}
