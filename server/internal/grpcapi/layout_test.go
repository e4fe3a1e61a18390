package grpcapi

import (
	"path/filepath"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/lock"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/store"
)

// TestOwnersWhileSlotsMove: slot 1 moves from shard 1 to shard 2, but the cluster map still has it in shard 1. The node that
// leads shard 2 uses the new owner as soon as the slot has arrived, and the one that leads shard 1 as soon as it has left.
func TestOwnersWhileSlotsMove(t *testing.T) {
	m := &shard.Map{
		ClusterMap: &kvdpb.ClusterMap{Moves: []*kvdpb.Move{{Id: 1, From: 1, To: 2, Slots: slot.SetOf(1)[:]}}},
		Owners:     new([slot.Count]uint32),
	}
	for s := range m.Owners {
		m.Owners[s] = uint32(1 + s%3)
	}
	m.Owners[1] = 1

	for _, c := range []struct {
		name       string
		ownShard   uint32
		ownedSlots []uint16
		want       [4]uint32 // shards of slots 0 to 3
	}{
		{"before, at the old shard", 1, []uint16{0, 1, 3}, [4]uint32{1, 1, 3, 1}},
		{"given up", 1, []uint16{0, 3}, [4]uint32{1, 2, 3, 1}},
		{"before, at the new one", 2, []uint16{4}, [4]uint32{1, 1, 3, 1}},
		{"taken", 2, []uint16{1, 4}, [4]uint32{1, 2, 3, 1}},
		{"elsewhere", 3, []uint16{2}, [4]uint32{1, 1, 3, 1}},
	} {
		o := slotOwners{m, c.ownShard, func(s uint16) bool { return slices.Contains(c.ownedSlots, s) }}
		if got := [4]uint32{o.ownerOfSlot(0), o.ownerOfSlot(1), o.ownerOfSlot(2), o.ownerOfSlot(3)}; got != c.want {
			t.Errorf("%s: shards %v, want %v", c.name, got, c.want)
		}
	}
}

// TestLayoutsInEntries: the parts of a transaction carry the layouts by which its ranges were divided. The part of the
// deciding shard has the layout of that shard itself. Parts without ranges have none.
func TestLayoutsInEntries(t *testing.T) {
	deletes := &logpb.Txn{Then: []*logpb.Write{{Op: &logpb.Write_DeleteRange{DeleteRange: new(logpb.DeleteRange)}}}}
	puts := &logpb.Txn{Then: []*logpb.Write{{Op: &logpb.Write_Put{Put: new(logpb.Put)}}}}
	o := slotOwners{Map: &shard.Map{ClusterMap: new(kvdpb.ClusterMap)}, ownShard: 1}
	x := &txn{command: new(logpb.Txn), rangeCount: 2, partByShard: map[uint32]*logpb.Txn{1: proto.CloneOf(deletes), 2: proto.CloneOf(deletes), 3: puts}}
	o.setLayouts(x, 7)
	local, other := x.partByShard[1].Layout, x.partByShard[2].Layout
	if local == nil || *local != 7 || x.command.Layout != local || other == nil || *other != 0 || x.partByShard[3].Layout != nil {
		t.Errorf("layouts %v, %v and %v; want 7, 0 and none", local, other, x.partByShard[3].Layout)
	}
}

// TestOwnersFromOneSnapshot: if a slot leaves while a transaction is divided, all its keys still get the same owner.
func TestOwnersFromOneSnapshot(t *testing.T) {
	st, err := store.Open(store.Config{Path: filepath.Join(t.TempDir(), "data.db")})
	if err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := st.Close(); err != nil {
			t.Error(err)
		}
	}()

	setSlots := func(index, layout uint64, slots ...uint16) {
		b := st.Begin(index, 1)
		b.SetSlots(*slot.SetOf(slots...), layout)
		b.Commit(layout)
	}
	setSlots(1, 1, 1, 2)
	m := &shard.Map{
		ClusterMap: &kvdpb.ClusterMap{Moves: []*kvdpb.Move{{Id: 1, From: 1, To: 2, Slots: slot.SetOf(1)[:]}}},
		Owners:     new([slot.Count]uint32),
	}
	m.Owners[1] = 1

	before := newSlotOwners(m, 1, st)
	first := before.ownerOfSlot(1)
	setSlots(2, 2, 2)
	if second, now := before.ownerOfSlot(1), newSlotOwners(m, 1, st).ownerOfSlot(1); first != 1 || second != first || now != 2 {
		t.Errorf("shards %d and %d, and %d afterwards; want 1, 1 and 2", first, second, now)
	}
}

// arrivingSlots is a shard that receives its slots just before the first check of their owner.
type arrivingSlots struct{ layout uint64 }

func (s *arrivingSlots) LayoutRevision() uint64 { return s.layout }

func (s *arrivingSlots) OwnsSlot(uint16) bool {
	s.layout = 1
	return true
}

// TestFenceOfArrivingSlot: a lock that is missing because its slot has not arrived yet causes a retry, not ErrFenced.
func TestFenceOfArrivingSlot(t *testing.T) {
	name := []byte("lock")
	fenced := &txn{keys: [][]byte{name}, command: &logpb.Txn{Fences: []*logpb.Fence{{Name: name, Token: 1}}}}
	slots, locks := new(arrivingSlots), lock.NewLocks(nil)
	for attempt, want := range []fsm.Code{fsm.WrongShard, fsm.Fenced} {
		if got := fenced.checkFences(slots, locks); got != want {
			t.Errorf("attempt %d: got %v, want %v", attempt, got, want)
		}
	}
}
