package lock

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// importer is the Leases or Locks of a shard that receives slots.
type importer interface {
	Import(rec *logpb.SlotRecord) error
}

func importAll(t *testing.T, to importer, records []*logpb.SlotRecord) {
	t.Helper()
	for _, rec := range records {
		if err := errors.Join(CheckRecord(rec), to.Import(rec)); err != nil {
			t.Fatal(err)
		}
	}
}

// randomSubset returns a random subset of slots.
func randomSubset(rng *rand.Rand, slots ...uint16) *slot.Set {
	set := new(slot.Set)
	for _, s := range slots {
		if rng.IntN(2) == 0 {
			set.Add(s)
		}
	}
	return set
}

// TestLocksMove: locks can move to another shard and back without a change. The other locks stay. Goroutines that wait
// in the old shard are woken.
func TestLocksMove(t *testing.T) {
	rng := seeded.Rand(t)
	names := []string{"a", "ab", "b"}
	for range 30 {
		l, records := newLocks(t)
		other, otherRecords := newLocks(t)
		m := &locksModel{delayed: make(map[string]bool)}
		for revision := uint64(1); revision < 300; revision++ {
			m.applyRandomChange(t, rng, l, names[rng.IntN(len(names))], revision)
			if rng.IntN(10) > 0 {
				continue
			}

			moved := randomSubset(rng, slot.Of([]byte("a")), slot.Of([]byte("ab")), slot.Of([]byte("b")))
			gone := slices.DeleteFunc(slices.Clone(names), func(name string) bool { return !moved.Has(slot.Of([]byte(name))) })
			stay := slices.DeleteFunc(slices.Clone(names), func(name string) bool { return slices.Contains(gone, name) })
			l.Publish()
			notified := make(map[*modelTicket]<-chan struct{})
			for _, x := range m.tickets {
				_, _, notified[x] = l.WatchTicket(x.name, x.token)
			}

			importAll(t, other, l.Export(moved))
			l.DropSlots(moved)
			l.Publish()
			for x, changed := range notified {
				select {
				case <-changed:
					if !slices.Contains(gone, x.name) {
						t.Fatalf("who waits for %q is told, which has stayed", x.name)
					}
				default:
					if slices.Contains(gone, x.name) {
						t.Fatalf("%q has moved, and who waits for it is not told", x.name)
					}
				}
			}

			m.requireEqual(t, l, stay)
			m.requireEqual(t, other, gone)
			if n := len(m.tickets); l.Len()+other.Len() != n {
				t.Fatalf("%d and %d of %d tickets", l.Len(), other.Len(), n)
			}
			requireSameAfterLoad(t, l, records)
			requireSameAfterLoad(t, other, otherRecords)

			importAll(t, l, other.Export(moved))
			other.DropSlots(moved)
			if len(otherRecords) > 0 || other.ticketBytes > 0 || other.Ledger().Total() != 0 || len(other.ticketsByLease) > 0 {
				t.Fatalf("records %q are left behind, and %d bytes", otherRecords, other.ticketBytes)
			}
			m.requireEqual(t, l, names)
			requireSameAfterLoad(t, l, records)
		}
	}
}

// TestExportMany: a large export releases the lock in between, and still has each record once.
func TestExportMany(t *testing.T) {
	const n = 2*entriesPerExportStep + 1
	l, _, _ := newLeases(t)
	id, _ := l.Grant(7, new(logpb.Lease), 1)
	l.AddAttachment(id, 7, 0)
	for i := range n {
		l.Grant(7, new(logpb.Lease), 1)
		l.AttachKey(id, 7, fmt.Append(nil, i))
	}
	kinds, seen := make(map[logpb.SlotRecord_Kind]int), make(map[string]bool)
	for _, rec := range l.Export(slot.FullSet()) {
		kinds[rec.Kind]++
		seen[fmt.Sprint(rec.Kind, string(rec.Key))] = true
	}
	// There is one more record with the last number of a lease, and one with the attachment of the keys.
	if leases, keys := kinds[logpb.SlotRecord_KIND_LEASE], kinds[logpb.SlotRecord_KIND_ATTACHED]; leases != n+2 || keys != n+1 || len(seen) != leases+keys {
		t.Errorf("%d records of leases and %d of keys, and %d differ; want %d and %d", leases, keys, len(seen), n+2, n+1)
	}
}

// TestLeasesMove: a lease moves with its owner slot, and an attachment and its keys with the slot of the keys.
func TestLeasesMove(t *testing.T) {
	rng := seeded.Rand(t)
	slots := []uint16{0, 7, 16383}
	for range 30 {
		l, records, attached := newLeases(t)
		other, otherRecords, otherAttached := newLeases(t)
		m := &leaseModel{leases: make(map[uint64]*LeaseInfo), keys: make(map[attachmentID]map[string]bool)}
		for revision := uint64(1); revision < 300; revision++ {
			m.applyRandomChange(t, rng, l, slots, revision)
			if rng.IntN(10) > 0 {
				continue
			}

			moved := randomSubset(rng, slots...)
			notified := make(map[uint64]<-chan struct{})
			for id := range m.leases {
				notified[id] = l.NotifyGone(id)
			}

			importAll(t, other, l.Export(moved))
			l.DropSlots(moved)
			l.Publish()

			for id := range m.leases {
				_, inSource := l.Get(id)
				if _, inTarget := other.Get(id); inSource == inTarget || inTarget != moved.Has(slot.OfLease(id)) {
					t.Fatalf("lease %d of slot %d is here: %t, and there: %t", id, slot.OfLease(id), inSource, inTarget)
				}
				select {
				case <-notified[id]:
				default:
					if !inSource {
						t.Fatalf("lease %d has moved, and who waits for its end is not told", id)
					}
				}
				for _, s := range slots {
					_, attached := m.keys[attachmentID{id, s}]
					if l.HasAttachment(id, s) != (attached && !moved.Has(s)) || other.HasAttachment(id, s) != (attached && moved.Has(s)) {
						t.Fatalf("slot %d has an attachment of lease %d here: %t, there: %t", s, id, l.HasAttachment(id, s), other.HasAttachment(id, s))
					}
				}
			}
			if other.lastNumber != l.lastNumber {
				t.Fatalf("the new shard goes on behind number %d, the old one had %d", other.lastNumber, l.lastNumber)
			}

			importAll(t, l, other.Export(moved))
			other.DropSlots(moved)
			delete(otherRecords, numberRecordKey)
			if len(otherRecords)+len(otherAttached) > 0 || other.attachments.attachedBytes > 0 || other.Ledger().Total() != 0 {
				t.Fatalf("records %q and %q are left behind, and %d bytes", otherRecords, otherAttached, other.attachments.attachedBytes)
			}

			m.requireEqual(t, l, slots)
			reloaded := NewLeases(records, attached)
			if err := reloaded.Load(); err != nil {
				t.Fatal(err)
			}
			m.requireEqual(t, reloaded, slots)
		}
	}
}

// TestNumbersAfterMove: a shard that receives a slot does not use the ids of leases that the old shard has granted there.
func TestNumbersAfterMove(t *testing.T) {
	from, _, _ := newLeases(t)
	to, _, _ := newLeases(t)
	var last uint64
	for range 5 {
		last, _ = from.Grant(7, &logpb.Lease{TtlMs: 1, Revision: 1}, 1)
		from.End(last)
	}
	to.Grant(8, &logpb.Lease{TtlMs: 1, Revision: 1}, 1)
	importAll(t, to, from.Export(slot.SetOf(7)))
	if id, _ := to.Grant(7, &logpb.Lease{TtlMs: 1, Revision: 2}, 1); id <= last {
		t.Errorf("the new shard gives lease %x after %x", id, last)
	}
	importAll(t, from, to.Export(slot.SetOf(9)))
	importAll(t, to, NewLeases(memoryRecords{}, memoryRecords{}).Export(slot.FullSet())) // a shard without leases has no number
	if id, _ := to.Grant(7, &logpb.Lease{TtlMs: 1, Revision: 3}, 1); id <= last+1 {
		t.Errorf("the number went back: lease %x after %x", id, last+1)
	}
}

// TestMalformedRecords: CheckRecord rejects records that Import would reject, so that they never get into a log.
func TestMalformedRecords(t *testing.T) {
	l, _, _ := newLeases(t)
	for _, rec := range []*logpb.SlotRecord{
		{}, {Kind: logpb.SlotRecord_KIND_CLIENT, Key: []byte("12345678")},
		{Kind: logpb.SlotRecord_KIND_LEASE, Key: []byte("n"), Value: []byte("short")},
		{Kind: logpb.SlotRecord_KIND_LEASE, Key: []byte("lshort")},
		{Kind: logpb.SlotRecord_KIND_ATTACHED, Key: []byte("short"), Value: presentValue},
		{Kind: logpb.SlotRecord_KIND_ATTACHED, Key: []byte(attachmentID{1, 2}.recordKey("")), Value: []byte("malformed")},
		{Kind: logpb.SlotRecord_KIND_LOCK, Key: []byte("t")},
	} {
		if err := CheckRecord(rec); !errors.Is(err, ErrMalformedRecord) {
			t.Errorf("record %v: %v", rec, err)
		}
	}
	key := &logpb.SlotRecord{Kind: logpb.SlotRecord_KIND_ATTACHED, Key: []byte(attachmentID{1, 2}.recordKey("key")), Value: presentValue}
	if err := l.Import(key); !errors.Is(err, ErrMalformedRecord) {
		t.Errorf("a key without its attachment is imported: %v", err)
	}
}
