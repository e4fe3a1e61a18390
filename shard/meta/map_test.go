package meta

import (
	"slices"
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

func TestMapMembers(t *testing.T) {
	m := NewMap(&kvdpb.ClusterMap{
		MetaReplicas: []string{"n2", "n1"},
		Shards: []*kvdpb.Shard{
			{Id: 1, Replicas: []string{"n1"}},
			{Id: 2, Replicas: []string{"n1"}, Members: []*kvdpb.Member{{Node: "n1"}, {Node: "n2", Number: 7, Learner: true}}},
		},
	})

	if members := m.Members(ShardID); len(members) != 2 || members[0].Node != "n2" || members[0].Number != 0 {
		t.Errorf("the meta shard of an old map: %v", members)
	}
	if members := m.Members(1); len(members) != 1 || members[0].Node != "n1" {
		t.Errorf("a shard of an old map: %v", members)
	}
	if members := m.Members(2); len(members) != 2 || members[1].Number != 7 {
		t.Errorf("a shard with members: %v", members)
	}
	if members := m.Members(3); members != nil {
		t.Errorf("no such shard: %v", members)
	}
}

// TestMapOwners: the ring determines the owners only if the map has no list of them.
func TestMapOwners(t *testing.T) {
	owners := make([]uint32, slot.Count)
	for i := range owners {
		owners[i] = uint32(i%2) + 1
	}
	shards := []*kvdpb.Shard{{Id: 1}, {Id: 2}, {Id: 3}}
	m := NewMap(&kvdpb.ClusterMap{Shards: shards, Owners: owners})
	if m.Owners[0] != 1 || m.Owners[1] != 2 || len(m.slotOwners) != 2 {
		t.Errorf("slots 0 and 1 are owned by %v, all by %v", m.Owners[:2], m.slotOwners)
	}
	if m := NewMap(&kvdpb.ClusterMap{Shards: shards}); len(m.slotOwners) != 3 {
		t.Errorf("by the ring, %v own slots", m.slotOwners)
	}
}

// TestClientsGetNoListsOfSlots: every client fetches each new map, so it leaves out what only the planner needs.
func TestClientsGetNoListsOfSlots(t *testing.T) {
	m := NewMap(&kvdpb.ClusterMap{
		Shards:    []*kvdpb.Shard{{Id: 1}, {Id: 2}},
		Owners:    slices.Repeat([]uint32{2}, slot.Count),
		Overrides: []*kvdpb.SlotOverride{{Slot: 7, Shard: 1}},
		Gathered:  []uint32{7},
	}).ForClients()
	if got := len(m.Owners) + len(m.Overrides) + len(m.Gathered); got != 0 {
		t.Errorf("the map for clients lists %d slots, want none", got)
	}
}

// TestShardsOfRange: a range is on one shard if all of its keys begin with the same {tag}, or if it has one key at
// most.
func TestShardsOfRange(t *testing.T) {
	m := NewMap(BootstrapPlan{Members: []string{"n1"}, Shards: 4, Replicas: 1}.ClusterMap(nil))
	for _, c := range []struct {
		start, end string
		key        string // a key of the only shard; empty if there are several
	}{
		{"", "", ""}, {"a", "b", ""}, {"{t}", "{t~", "{t}x"}, {"{t}a", "{t}b", "{t}"}, {"{t}a", "", ""}, {"b", "b", "b"}, {"c", "b", "c"},
	} {
		got := m.ShardsOfRange([]byte(c.start), []byte(c.end))
		want := m.slotOwners
		if c.key != "" {
			want = []uint32{m.ShardOfKey([]byte(c.key))}
		}
		if !slices.Equal(got, want) {
			t.Errorf("from %q to %q: %v, want %v", c.start, c.end, got, want)
		}
	}
}
