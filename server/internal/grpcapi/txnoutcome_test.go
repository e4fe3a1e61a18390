package grpcapi

import (
	"fmt"
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/ring"
)

// TestOutcomeSlotOfRanges: the outcome of a transaction that has only ranges is remembered in the slot by which clients
// route it. So clients find the record after the slot has moved.
func TestOutcomeSlotOfRanges(t *testing.T) {
	m := &shard.Map{ClusterMap: new(kvdpb.ClusterMap), Owners: new([slot.Count]uint32)}
	homeOn := func(ownShard uint32, req *kvdpb.TxnRequest) (uint32, bool) {
		return outcomeSlotOfRanges(slotOwners{m, ownShard, func(s uint16) bool { return m.Owners[s] == ownShard }}, req)
	}
	for s := range m.Owners {
		m.Owners[s] = uint32(1 + s%4)
	}
	deletes := func(start, end string) *kvdpb.TxnOp {
		return &kvdpb.TxnOp{Op: &kvdpb.TxnOp_DeleteRange{DeleteRange: &kvdpb.DeleteRangeOp{Start: []byte(start), End: []byte(end)}}}
	}

	job := slot.Of([]byte("{job3}"))
	singleSlot := &kvdpb.TxnRequest{Then: []*kvdpb.TxnOp{deletes("a", "b"), deletes("{job3}/", "{job3}0")}}
	if got, ok := homeOn(m.Owners[job], singleSlot); !ok || got != uint32(job) {
		t.Errorf("one of the ranges is in slot %d alone, and it is remembered in %d", job, got)
	}

	allSlots := &kvdpb.TxnRequest{Then: []*kvdpb.TxnOp{deletes("", "")}}
	if got, ok := homeOn(m.Owners[0], allSlots); !ok || got != 0 {
		t.Errorf("no range has one slot, and it is remembered in %d, want 0", got)
	}
	if got, ok := homeOn(3, allSlots); !ok || m.Owners[got] != 3 { // as clients of the first release send it
		t.Errorf("shard 3 decides, and it is remembered in slot %d, which shard %d has", got, m.Owners[got])
	}
	m.LayoutRevisionSum = 1
	if _, ok := homeOn(3, allSlots); !ok {
		t.Error("slots have moved, and shard 3 rejects a request without an identity, which no retry looks for")
	}
	allSlots.Attempt = new(kvdpb.Attempt)
	if _, ok := homeOn(3, allSlots); ok {
		t.Error("slots have moved, and shard 3 accepts a request whose outcome may have moved too")
	}
	m.LayoutRevisionSum = 0
	allSlots.Header = &kvdpb.Header{Cluster: 1}
	if got, ok := homeOn(3, allSlots); ok {
		t.Errorf("slot 0 has moved, and shard 3 remembers in slot %d what its next owner may have executed", got)
	}
}

// TestRetryOfRangesAfterMoves: a transaction that has only ranges is executed, shards are added, and the client tries again.
// The next attempt reaches the shard that now has the record. Otherwise it would be executed twice, or settled as void.
func TestRetryOfRangesAfterMoves(t *testing.T) {
	mapOf := func(shards int) *shard.Map {
		var members []ring.Member
		for i := range shards {
			members = append(members, ring.Member{ID: uint32(i + 1), Weight: 1})
		}
		return &shard.Map{ClusterMap: new(kvdpb.ClusterMap), Owners: ring.New(members).Owners()}
	}

	for _, c := range [][2]int{{1, 2}, {2, 3}, {3, 4}, {4, 5}, {4, 6}, {4, 8}, {8, 12}} {
		before, after := mapOf(c[0]), mapOf(c[1])
		for i := range 20_000 {
			prefix := fmt.Sprintf("{job%d}/", i)
			req := &kvdpb.TxnRequest{Then: []*kvdpb.TxnOp{{Op: &kvdpb.TxnOp_DeleteRange{
				DeleteRange: &kvdpb.DeleteRangeOp{Start: []byte(prefix), End: []byte(prefix[:len(prefix)-1] + "0")},
			}}}}

			sent := slot.OfRanges(req.Ranges()) // clients route it by this slot: see TestRangeTxnHomeSlot
			record, _ := outcomeSlotOfRanges(slotOwners{before, before.Owners[sent], func(s uint16) bool { return before.Owners[s] == before.Owners[sent] }}, req)
			if after.Owners[record] != after.Owners[sent] {
				t.Fatalf("%d to %d shards: %s is remembered in slot %d, on shard %d, and tried again on shard %d",
					c[0], c[1], prefix, record, after.Owners[record], after.Owners[sent])
			}
		}
	}
}
