package meta

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"slices"
	"sync"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard/planner"
	"github.com/kvd-io/kvd/store"
)

// ShardID is the id of the meta shard.
const ShardID uint32 = 0

// mapKey is the key of the cluster map in the meta shard.
var mapKey = []byte("map")

// Map is one version of the cluster map, indexed for fast access. It is immutable.
type Map struct {
	*kvdpb.ClusterMap
	// Owners maps each slot to its shard.
	Owners *[slot.Count]uint32
	// OwnersHash returns a hash of Owners, by which clients revalidate their copy.
	OwnersHash func() uint64
	// LayoutRevisionSum is the sum of the shards' layouts (see kvdpb.Header).
	LayoutRevisionSum uint64
	// ForClients returns the map without two things: the incarnations, by which nodes identify each other, and the
	// lists of slots. Clients request their owners separately. The result must not be modified.
	ForClients func() *kvdpb.ClusterMap

	slotOwners []uint32 // sorted ids of the shards that own slots
	shards     map[uint32]shardMap
}

// shardMap holds the map's information about one shard.
type shardMap struct {
	replicas       []string
	members        []*kvdpb.Member
	layoutRevision uint64
	leaving        bool
}

// NewMap indexes a cluster map, which must not be modified afterwards.
func NewMap(m *kvdpb.ClusterMap) *Map {
	owners := planner.SlotOwners(m)
	owning := slices.Clone(owners[:])
	slices.Sort(owning)
	owning = slices.Clone(slices.Compact(owning)) // Clone releases the unused capacity
	return newMapOf(m, owners, owning)
}

func newMapOf(m *kvdpb.ClusterMap, owners *[slot.Count]uint32, owning []uint32) *Map {
	shards := map[uint32]shardMap{
		ShardID: {replicas: m.MetaReplicas, members: MembersOrReplicas(m.MetaMembers, m.MetaReplicas)},
	}
	for _, s := range m.Shards {
		shards[s.Id] = shardMap{
			replicas:       s.Replicas,
			members:        MembersOrReplicas(s.Members, s.Replicas),
			layoutRevision: s.Layout,
			leaving:        s.Leaving,
		}
	}

	return &Map{
		ClusterMap:        m,
		Owners:            owners,
		LayoutRevisionSum: kvdpb.SumOfLayouts(m),
		slotOwners:        owning,
		shards:            shards,
		ForClients:        sync.OnceValue(func() *kvdpb.ClusterMap { return forClients(m) }),
		OwnersHash:        sync.OnceValue(func() uint64 { return hashOwners(owners) }),
	}
}

// hashOwners returns a hash of the owners of all slots, which is never 0.
func hashOwners(owners *[slot.Count]uint32) uint64 {
	data := make([]byte, 0, 4*slot.Count)
	for _, owner := range owners {
		data = binary.BigEndian.AppendUint32(data, owner)
	}
	sum := sha256.Sum256(data)
	return max(binary.BigEndian.Uint64(sum[:]), 1)
}

// MayHaveSlots reports whether a shard owns slots, or is the destination of a move. The map learns of a handover only afterwards.
func (m *Map) MayHaveSlots(shard uint32) bool {
	_, isOwner := slices.BinarySearch(m.slotOwners, shard)
	return isOwner || slices.ContainsFunc(m.Moves, func(move *kvdpb.Move) bool { return move.To == shard })
}

// IsRemoved reports whether a shard has been removed from the cluster.
func (m *Map) IsRemoved(shard uint32) bool {
	_, exists := m.shards[shard]
	return !exists && shard <= m.LastShard
}

// Next indexes a later version of the map. It reuses the owners of slots if they have not changed, because computing
// them takes longer than all the rest if there are thousands of shards.
func (m *Map) Next(later *kvdpb.ClusterMap) *Map {
	same := slices.Equal(m.ClusterMap.Owners, later.Owners)
	if same && len(later.Owners) == 0 {
		// Without an explicit table, the owners are derived from the weights and overrides.
		sameWeight := func(a, b *kvdpb.Shard) bool { return a.Id == b.Id && a.Weight == b.Weight }
		sameOverride := func(a, b *kvdpb.SlotOverride) bool { return a.Slot == b.Slot && a.Shard == b.Shard }
		same = slices.EqualFunc(m.Shards, later.Shards, sameWeight) &&
			slices.EqualFunc(m.Overrides, later.Overrides, sameOverride)
	}
	if !same {
		return NewMap(later)
	}
	return newMapOf(later, m.Owners, m.slotOwners)
}

// ShardOfKey returns the shard that owns the key's slot.
func (m *Map) ShardOfKey(key []byte) uint32 { return m.Owners[slot.Of(key)] }

// ShardsOfRange returns the shards that may have keys from start up to but not including end. An empty end stands for
// the end of the key space. The result must not be modified.
func (m *Map) ShardsOfRange(start, end []byte) []uint32 {
	if s, ok := slot.OfRange(start, end); ok {
		return []uint32{m.Owners[s]}
	}
	return m.slotOwners
}

// LayoutRevision returns the revision at which a shard's slots last changed, as far as the map knows, or 0 if they
// never have.
func (m *Map) LayoutRevision(shard uint32) uint64 { return m.shards[shard].layoutRevision }

// AnySlotOf returns any slot that a shard owns, or 0 if it owns none.
func (m *Map) AnySlotOf(shard uint32) uint32 {
	return uint32(max(slices.Index(m.Owners[:], shard), 0))
}

// Members returns the replicas that a shard should have, or nil if there is no such shard. The result must not be
// modified.
func (m *Map) Members(shard uint32) []*kvdpb.Member { return m.shards[shard].members }

// IsLeaving reports whether a shard is being removed.
func (m *Map) IsLeaving(shard uint32) bool { return m.shards[shard].leaving }

// Replicas returns the nodes whose replicas of a shard vote, the preferred leader first, or nil if there is no such
// shard. The result must not be modified.
func (m *Map) Replicas(shard uint32) []string { return m.shards[shard].replicas }

// NodeByID returns the node with an id, or nil. The result must not be modified.
func (m *Map) NodeByID(id string) *kvdpb.Node { return NodeByID(m.ClusterMap, id) }

// SlotsOf returns the slots that a shard owns. The meta shard has a key space of its own, and owns all slots there.
func (m *Map) SlotsOf(shard uint32) *slot.Set {
	if shard == ShardID {
		return slot.FullSet()
	}
	set := new(slot.Set)
	for s, owner := range m.Owners {
		if owner == shard {
			set.Add(uint16(s))
		}
	}
	return set
}

func forClients(m *kvdpb.ClusterMap) *kvdpb.ClusterMap {
	m = proto.CloneOf(m)
	m.Removed = nil
	m.RemovedIds = nil
	m.Owners = nil
	m.Overrides = nil
	m.Gathered = nil
	for _, n := range m.Nodes {
		n.Incarnation = 0
	}
	return m
}

// MembersOfShard is like Map.Members, for a map that is not indexed.
func MembersOfShard(m *kvdpb.ClusterMap, shard uint32) []*kvdpb.Member {
	if shard == ShardID {
		return MembersOrReplicas(m.GetMetaMembers(), m.GetMetaReplicas())
	}
	for _, s := range m.GetShards() {
		if s.Id == shard {
			return MembersOrReplicas(s.Members, s.Replicas)
		}
	}
	return nil
}

// MembersOrReplicas returns the members of a shard. Maps of the first release have no members, only the nodes in
// replicas. Then it returns a member with number 0 for each of these.
func MembersOrReplicas(members []*kvdpb.Member, replicas []string) []*kvdpb.Member {
	if len(members) > 0 {
		return members
	}
	for _, node := range replicas {
		members = append(members, &kvdpb.Member{Node: node})
	}
	return members
}

// NodeByID returns the node with an id from a map, or nil.
func NodeByID(m *kvdpb.ClusterMap, id string) *kvdpb.Node {
	for _, n := range m.GetNodes() {
		if n.Id == id {
			return n
		}
	}
	return nil
}

// IsNewer reports whether a cluster map is later than another one of the same cluster. It compares the generation before
// the epoch, because two recoveries that start from the same map reach the same epochs.
func IsNewer(m, than interface {
	GetGeneration() uint64
	GetEpoch() uint64
}) bool {
	if m.GetGeneration() != than.GetGeneration() {
		return m.GetGeneration() > than.GetGeneration()
	}
	return m.GetEpoch() > than.GetEpoch()
}

// ReadMap returns the cluster map from the store of the meta shard, with its revision. It returns nil if there is no
// map yet.
func ReadMap(ctx context.Context, st *store.Store) (*kvdpb.ClusterMap, uint64, error) {
	v, ok, err := st.Get(ctx, mapKey, 0 /* rev */)
	if err != nil || !ok {
		return nil, 0, err
	}
	m := new(kvdpb.ClusterMap)
	if err := proto.Unmarshal(v.Value, m); err != nil {
		return nil, 0, fmt.Errorf("decode the cluster map: %w", err)
	}
	return m, v.ModRevision, nil
}
