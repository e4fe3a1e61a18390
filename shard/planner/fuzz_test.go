package planner

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard/member"
)

// FuzzPlan gives the planner invalid maps and reports: maps without members, empty and duplicate names, replicas on
// unknown nodes. The planner must finish, give new replicas numbers that were never used, and leave no two replicas of a
// shard on one node.
func FuzzPlan(f *testing.F) {
	r := rand.New(rand.NewPCG(25, 0))
	for range 300 {
		data := make([]byte, 30+r.IntN(300))
		for i := range data {
			data[i] = byte(r.Uint32())
		}
		f.Add(data)
	}

	f.Fuzz(func(t *testing.T, data []byte) {
		o := generator{data}
		facts := Facts{Map: o.clusterMap(), Groups: map[uint32]Group{}, Nodes: map[string]Node{}}
		for id := range uint32(o.intBelow(5)) {
			facts.Groups[id] = o.group(id)
		}
		for range o.intBelow(8) {
			facts.Nodes[o.node()] = Node{
				UnreachableFor: o.silence(),
				SeenByPeers:    o.intBelow(4) == 1,
				DiskFull:       []string{"", "", "full"}[o.intBelow(3)],
				FreeBytes:      uint64(o.intBelow(8)),
				Replicas:       map[uint32]uint64{uint32(o.intBelow(5)): uint64(o.intBelow(8))},
			}
		}
		for range DescribeNodes(facts, AllOpenWork(facts)) {
		}

		next, _, err := SetShards(facts, ShardChange{Add: o.intBelow(4) - 1, Remove: []uint32{uint32(o.intBelow(6))}})
		if (next == nil) != (err != nil) {
			t.Errorf("a wish ends with %v, %v", next, err)
		}
		if next != nil && !proto.Equal(next, facts.Map) {
			expectNewNumbers(t, facts.Map, next)
			facts.Map = next
		}

		name, state := o.node(), kvdpb.Wish_State(o.intBelow(3))
		if err := CheckReplaceable(facts, name); err != nil && err.Error() == "" {
			t.Error("no reason")
		}
		next, err = SetNodeState(facts, name, state)
		if next != nil {
			if err != nil {
				t.Errorf("a rejected change request changes the map: %v", err)
			}
			expectNewNumbers(t, facts.Map, next)
			facts.Map = next
		}

		for range 200 {
			next, open := Plan(facts)
			for _, w := range open {
				if (w.Doing == waiting) != (w.Why != "") {
					t.Fatalf("reason and work do not fit: %v", w)
				}
			}
			if next == nil {
				expectOnePerNode(t, facts.Map)
				return
			}
			expectNewNumbers(t, facts.Map, next)
			facts.Map = next
		}
		t.Fatalf("the planner does not come to rest: %v", facts.Map)
	})
}

// expectNewNumbers fails the test if a change of the map reuses the number of a replica.
func expectNewNumbers(t *testing.T, before, next *kvdpb.ClusterMap) {
	t.Helper()
	if proto.Equal(before, next) {
		t.Fatalf("a change changes nothing: %v", next)
	}
	if next.LastReplica < before.LastReplica {
		t.Fatalf("the last number falls from %d to %d", before.LastReplica, next.LastReplica)
	}

	had, last := map[string]bool{}, before.LastReplica
	for id, members := range membersOf(before) {
		for _, m := range members {
			had[fmt.Sprint(id, idOf(m))] = true
			last = max(last, m.Number)
		}
	}

	given := map[uint64]bool{}
	for id, members := range membersOf(next) {
		for _, m := range members {
			if had[fmt.Sprint(id, idOf(m))] {
				continue
			}
			if m.Number <= last || m.Number > next.LastReplica || given[m.Number] {
				t.Fatalf("shard %d gets %s, %d was the last number, now it is %d", id, idOf(m), last, next.LastReplica)
			}
			given[m.Number] = true
		}
	}
}

func expectOnePerNode(t *testing.T, m *kvdpb.ClusterMap) {
	t.Helper()
	for id, members := range membersOf(m) {
		byNode := map[string]member.ID{}
		for _, m := range members {
			if other, ok := byNode[m.Node]; ok && !m.Leaving && other != idOf(m) {
				t.Fatalf("shard %d keeps %s and %s", id, other, idOf(m))
			}
			if !m.Leaving {
				byNode[m.Node] = idOf(m)
			}
		}
	}
}

// membersOf returns the members by shard. If two shards have the same id, the first one counts.
func membersOf(m *kvdpb.ClusterMap) map[uint32][]*kvdpb.Member {
	byShard := map[uint32][]*kvdpb.Member{}
	for _, s := range append([]*kvdpb.Shard{{Replicas: m.MetaReplicas, Members: m.MetaMembers}}, m.Shards...) {
		if _, twice := byShard[s.Id]; twice {
			continue
		}
		byShard[s.Id] = s.Members
		if len(s.Members) == 0 {
			for _, node := range s.Replicas {
				byShard[s.Id] = append(byShard[s.Id], &kvdpb.Member{Node: node})
			}
		}
	}
	return byShard
}

// generator generates maps and reports from fuzzed bytes.
type generator struct{ data []byte }

func (o *generator) intBelow(limit int) int {
	if len(o.data) == 0 {
		return 0
	}
	b := o.data[0]
	o.data = o.data[1:]
	return int(b) % limit
}

func (o *generator) node() string {
	return []string{"n1", "n2", "n3", "n4", "n5", "n6", ""}[o.intBelow(7)]
}

func (o *generator) nodes() (names []string) {
	for range o.intBelow(6) {
		names = append(names, o.node())
	}
	return names
}

func (o *generator) silence() time.Duration {
	return []time.Duration{0, 10 * time.Second, time.Hour}[o.intBelow(3)]
}

func (o *generator) members() (members []*kvdpb.Member) {
	for range o.intBelow(6) {
		members = append(members, &kvdpb.Member{Node: o.node(), Number: uint64(o.intBelow(12)), Learner: o.intBelow(4) == 1, Leaving: o.intBelow(4) == 1})
	}
	return members
}

func (o *generator) clusterMap() *kvdpb.ClusterMap {
	m := &kvdpb.ClusterMap{FeatureLevel: level.Oldest, LastReplica: uint64(o.intBelow(12)), MetaReplicas: o.nodes(), MetaMembers: o.members()}
	for range o.intBelow(8) {
		m.Nodes = append(m.Nodes, &kvdpb.Node{Id: o.node(), Incarnation: uint64(o.intBelow(9)), Zone: o.node()})
	}
	for range o.intBelow(4) {
		m.Wishes = append(m.Wishes, &kvdpb.Wish{Node: o.node(), State: kvdpb.Wish_State(o.intBelow(4))})
	}
	for range o.intBelow(5) {
		m.Shards = append(m.Shards, &kvdpb.Shard{Id: uint32(o.intBelow(5)), Replicas: o.nodes(), Members: o.members()})
	}

	if o.intBelow(2) == 1 {
		first, step := o.intBelow(5), o.intBelow(5)
		for i := range slot.Count {
			m.Owners = append(m.Owners, uint32((first+i*step)%5))
		}
		m.LastShard = uint32(o.intBelow(6))
		for range o.intBelow(5) {
			m.Overrides = append(m.Overrides, &kvdpb.SlotOverride{Slot: uint32(o.intBelow(256)) * 97, Shard: uint32(o.intBelow(6))})
			m.Moves = append(m.Moves, &kvdpb.Move{Id: uint64(o.intBelow(4)), From: uint32(o.intBelow(6)), To: uint32(o.intBelow(6)), Slots: o.slots()})
		}
		for _, s := range m.Shards {
			s.Layout, s.Leaving = uint64(o.intBelow(4)), o.intBelow(3) == 1
		}
	}

	if o.intBelow(2) == 1 {
		m.Policy = &kvdpb.Policy{Replicas: uint32(o.intBelow(8)), Steps: uint32(o.intBelow(4)), Paused: o.intBelow(4) == 1}
	}
	return m
}

// slots returns an encoded set of slots, or nil.
func (o *generator) slots() []byte {
	if o.intBelow(4) == 1 {
		return nil
	}
	set := new(slot.Set)
	first := o.intBelow(256)
	step := 1 + o.intBelow(256)
	for i := first; i < slot.Count; i += step {
		set.Add(uint16(i))
	}
	return set[:]
}

func (o *generator) group(id uint32) Group {
	g := Group{Shard: id, Leader: member.ID{Node: o.node(), Number: uint64(o.intBelow(12))}, LayoutRevision: uint64(o.intBelow(6)), Removable: o.intBelow(3) == 1}
	if slots, err := slot.ParseSet(o.slots()); err == nil {
		g.Slots = slots
	}
	for _, m := range o.members() {
		if !slices.ContainsFunc(g.Members, func(other Member) bool { return other.ID == idOf(m) }) { // Raft has no duplicate members
			g.Members = append(g.Members, Member{ID: idOf(m), Votes: !m.Learner, CaughtUp: !m.Leaving, UnreachableFor: o.silence()})
		}
	}
	return g
}
