package dedupe

import (
	"testing"

	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

func mergeSlots(t *testing.T, to, from *Table, slots *slot.Set) {
	t.Helper()
	to.RaiseFloor(from.floor)
	for _, b := range from.Export(slots) {
		if err := CheckBlob(b.Data); err != nil {
			t.Fatal(err)
		}
		if err := to.Merge(b.Client, b.Data); err != nil {
			t.Fatal(err)
		}
	}
}

// TestMergeServesRetries: records go with their slot, and no others do.
func TestMergeServesRetries(t *testing.T) {
	from, to := New(), New()
	from.Put(1, Record{Seq: 5, FirstRev: 100, Revision: 120, Slot: 9, Code: 2})
	from.Put(1, Record{Seq: 6, FirstRev: 100, Revision: 121, Slot: 8})
	to.Put(1, Record{Seq: 7, FirstRev: 100, Revision: 122, Slot: 1})
	mergeSlots(t, to, from, slot.SetOf(9))
	if r, v := to.Lookup(1, 5); v != Found || r.Revision != 120 || r.Code != 2 {
		t.Errorf("the new shard has %+v: %v", r, v)
	}
	wantLookup(t, to, 1, 6, Absent)
	wantLookup(t, to, 1, 7, Found)
	wantLookup(t, from, 1, 5, Found) // late attempts may come here
	if blobs := to.TakeChangedBlobs(); len(blobs) != 1 {
		t.Errorf("%d clients are written", len(blobs))
	}
}

// TestMergeKeepsAcks: a client has acknowledged an operation to one of the shards, and a late attempt of this operation
// arrives at the new owner of the slot. The new owner rejects the attempt until the floor has passed it.
func TestMergeKeepsAcks(t *testing.T) {
	for _, c := range []struct {
		name     string
		from, to func(*Table)
	}{
		{"old shard", func(f *Table) { put(f, 1, 5, 300*revisionsPerStep); f.Ack(1, 5, 100*revisionsPerStep) }, func(*Table) {}},
		{"new shard", func(f *Table) { put(f, 1, 5, 300*revisionsPerStep) }, func(to *Table) { to.Ack(1, 5, 100*revisionsPerStep) }},
		{"both", func(f *Table) { put(f, 1, 5, 300*revisionsPerStep); f.Ack(1, 5, 100*revisionsPerStep) }, func(to *Table) { to.Ack(1, 9, 100*revisionsPerStep) }},
		{"new shard, long ago", func(f *Table) { put(f, 1, 5, 300*revisionsPerStep); f.Ack(1, 5, 100*revisionsPerStep) }, func(to *Table) {
			to.Ack(1, 9, 10*revisionsPerStep)
			to.RaiseFloor(10*revisionsPerStep + 1)
		}},
	} {
		from, to := New(), New()
		c.from(from)
		c.to(to)

		mergeSlots(t, to, from, slot.FullSet())
		to.RaiseFloor(300 * revisionsPerStep)
		if _, v := to.Lookup(1, 5); v != Acked {
			t.Errorf("acknowledged to the %s: a late attempt is %v", c.name, v)
		}

		to.RaiseFloor(301 * revisionsPerStep)
		if to.Len() != 0 || len(to.clients) != 0 {
			t.Errorf("acknowledged to the %s: %d are left for ever", c.name, to.Len())
		}
	}
}

// TestMergeAfterReload: after a merge, all replicas have the same table, even if some have swept it or loaded it from
// disk before.
func TestMergeAfterReload(t *testing.T) {
	rng := seeded.Rand(t)
	for range 300 {
		from, to := New(), New()
		for _, table := range []*Table{from, to} {
			for range 30 {
				client := 1 + rng.Uint64N(4)
				seq := 1 + rng.Uint64N(12)
				rev := 1 + rng.Uint64N(100)
				if rng.IntN(5) == 0 {
					table.Ack(client, seq, rev)
				} else if _, v := table.Lookup(client, seq); v == Absent {
					table.Put(client, Record{Seq: seq, FirstRev: rev, Revision: rev + 100, Slot: uint16(rng.IntN(2))})
				}
			}
			table.RaiseFloor(rng.Uint64N(60)) // by less than a step, so nothing is swept
		}

		disk := map[uint64][]byte{}
		writeBlobs(disk, to.TakeChangedBlobs())
		reloaded := loadBlobs(t, disk, to.floor)
		reloaded.sweep()
		moved := slot.SetOf(0)
		mergeSlots(t, to, from, moved)
		mergeSlots(t, reloaded, from, moved)
		if to.Hash() != reloaded.Hash() {
			t.Fatal("the table that was read from disk differs")
		}

		from.RaiseFloor(to.floor)
		for client := range uint64(5) {
			for seq := range uint64(13) {
				r, v := from.Lookup(client, seq)
				got, gotVerdict := to.Lookup(client, seq)
				if (v == Acked && gotVerdict != Acked) || (v == Found && r.Slot == 0 && gotVerdict == Absent) {
					t.Fatalf("client %d, %d: %v of %+v became %v of %+v", client, seq, v, r, gotVerdict, got)
				}
			}
		}

		mergeSlots(t, to, from, moved)
		if to.Hash() != reloaded.Hash() {
			t.Fatal("what comes twice changes something")
		}
		writeBlobs(disk, reloaded.TakeChangedBlobs())
		if loadBlobs(t, disk, reloaded.floor).Hash() != reloaded.Hash() {
			t.Fatal("what was merged is not on disk")
		}

		for range 2 {
			to.RaiseFloor(1000 * revisionsPerStep)
		}
		if to.Len() != 0 || len(to.clients) != 0 {
			t.Fatalf("%d records and %d clients are left", to.Len(), len(to.clients))
		}
	}
}

func TestMergeRejectsCorruption(t *testing.T) {
	table := New()
	if err := table.Merge(1, []byte{blobFormat, 200}); err == nil || len(table.clients) != 0 || CheckBlob(nil) == nil {
		t.Error("corruption is merged")
	}
}
