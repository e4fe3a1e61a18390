package replica

import (
	"slices"
	"testing"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// TestEstimateSlotBytes: the estimated size of a move depends on the slots of the old owner, and not on all slots of the
// cluster.
func TestEstimateSlotBytes(t *testing.T) {
	owners := new([slot.Count]uint32)
	for s := range owners {
		owners[s] = uint32(s % 4)
	}
	half := new(slot.Set)
	for s := uint16(0); s < slot.Count; s += 8 {
		half.Add(s)
	}
	for shard, want := range map[uint32]uint64{0: 500, 7: 0} {
		if got := estimateSlotBytes(owners, shard, half, 1000); got != want {
			t.Errorf("half of the slots of shard %d have %d of 1000 bytes, want %d", shard, got, want)
		}
	}
}

// TestRecordsAfter: if records are read in several pages, none is missed, even if other records are added and removed
// between two pages.
func TestRecordsAfter(t *testing.T) {
	client := func(key string) *logpb.SlotRecord {
		return &logpb.SlotRecord{Kind: logpb.SlotRecord_KIND_CLIENT, Key: []byte(key)}
	}
	lock := &logpb.SlotRecord{Kind: logpb.SlotRecord_KIND_LOCK, Key: []byte("z")}
	a := client("a")
	b := client("b")
	c := client("c")
	d := client("d")

	for _, tc := range []struct {
		last          *logpb.SlotRecord
		records, want []*logpb.SlotRecord
	}{
		{nil, []*logpb.SlotRecord{lock, a, b}, []*logpb.SlotRecord{lock, a, b}},
		{lock, []*logpb.SlotRecord{lock, a, b}, []*logpb.SlotRecord{a, b}},
		{b, []*logpb.SlotRecord{lock, b, c, d}, []*logpb.SlotRecord{c, d}},
		{b, []*logpb.SlotRecord{lock, c, d}, []*logpb.SlotRecord{c, d}},
		{d, []*logpb.SlotRecord{lock, a, d}, nil},
	} {
		var last []byte
		if tc.last != nil {
			last = recordName(tc.last)
		}
		if got := recordsAfter(tc.records, last); !slices.Equal(got, tc.want) {
			t.Errorf("behind %v: %v, want %v", tc.last, got, tc.want)
		}
	}
}

// TestMayHaveLostWrites: leftovers are suspect unless they were read from their owner after the last recovery.
func TestMayHaveLostWrites(t *testing.T) {
	for name, tc := range map[string]struct {
		record     *logpb.ForeignSlots
		generation uint64
		want       bool
	}{
		"no recovery":                {&logpb.ForeignSlots{NewestRevision: 5}, 0, false},
		"no keys":                    {&logpb.ForeignSlots{}, 10, false},
		"copied before":              {&logpb.ForeignSlots{NewestRevision: 5, CompactedRevision: 6, UpTo: 9}, 10, true},
		"old keys copied afterwards": {&logpb.ForeignSlots{NewestRevision: 5, CompactedRevision: 10}, 10, false},
		"left afterwards":            {&logpb.ForeignSlots{NewestRevision: 11, UpTo: 12}, 10, false},
		"taken away by the recovery": {&logpb.ForeignSlots{NewestRevision: 11}, 10, true},
	} {
		if got := mayHaveLostWrites(tc.record, tc.generation); got != tc.want {
			t.Errorf("%s: got %t, want %t", name, got, tc.want)
		}
	}
}
