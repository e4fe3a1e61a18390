package lock

import (
	"bytes"
	"maps"
	"math"
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// newLeases returns empty Leases and their records.
func newLeases(t testing.TB) (l *Leases, records, attached memoryRecords) {
	t.Helper()
	records, attached = memoryRecords{}, memoryRecords{}
	l = NewLeases(records, attached)
	if err := l.Load(); err != nil {
		t.Fatal(err)
	}
	return l, records, attached
}

// leaseModel is the simplest possible implementation of Leases.
type leaseModel struct {
	leases map[uint64]*LeaseInfo
	keys   map[attachmentID]map[string]bool // the keys of each attachment
}

// requireEqual fails the test unless the leases are the same as in the model.
func (m *leaseModel) requireEqual(t *testing.T, l *Leases, slots []uint16) {
	t.Helper()
	var infos, ending []LeaseInfo
	for _, id := range slices.Sorted(maps.Keys(m.leases)) {
		infos = append(infos, *m.leases[id])
		if m.leases[id].Ending {
			ending = append(ending, *m.leases[id])
		}
		if l.IsLive(id) == m.leases[id].Ending {
			t.Fatalf("lease %d, which ends: %t, lives", id, m.leases[id].Ending)
		}
		if owner, known := l.Owner(id); !known || owner != m.leases[id].Owner {
			t.Fatalf("lease %d is owned by %d: %t, want %d", id, owner, known, m.leases[id].Owner)
		}

		var keys []string
		for _, s := range slots {
			slotKeys, attached := m.keys[attachmentID{id, s}]
			if l.HasAttachment(id, s) != attached {
				t.Fatalf("slot %d has an attachment of lease %d: %t, want %t", s, id, !attached, attached)
			}
			keys = append(keys, slices.Sorted(maps.Keys(slotKeys))...)
		}
		got, more := l.Keys(id, nil /* after */, noLimit)
		if len(got) != len(keys) || more {
			t.Fatalf("lease %d has %q, want %q", id, got, keys)
		}
		for i, key := range keys { // ordered by slot
			if string(got[i]) != key {
				t.Fatalf("lease %d has %q, want %q", id, got, keys)
			}
		}
	}

	if got := l.All(); len(got)+len(infos) > 0 && !reflect.DeepEqual(got, infos) {
		t.Fatalf("leases are\n%+v, want\n%+v", got, infos)
	}

	owned := make(map[uint64]int)
	for _, info := range infos {
		owned[info.Owner]++
	}
	if !maps.Equal(l.countByUser, owned) {
		t.Fatalf("users have %v leases, want %v", l.countByUser, owned)
	}
	if got := l.Ending(); len(got)+len(ending) > 0 && !reflect.DeepEqual(got, ending) {
		t.Fatalf("leases that end are\n%+v, want\n%+v", got, ending)
	}
}

// TestLeasesModel: after any sequence of calls, leases and attachments are the same as in the model, both in memory and
// after a Load. A lease is removed only after it has ended, and wakes the goroutines that wait for that. Its id is
// never used again.
func TestLeasesModel(t *testing.T) {
	rng := seeded.Rand(t)
	slots := []uint16{0, 7, 16383}
	for range 30 {
		l, records, attached := newLeases(t)
		m := &leaseModel{leases: make(map[uint64]*LeaseInfo), keys: make(map[attachmentID]map[string]bool)}
		granted := make(map[uint64]bool)
		for revision := uint64(1); revision < 300; revision++ {
			gone := make(map[uint64]<-chan struct{})
			for id := range m.leases {
				gone[id] = l.NotifyGone(id)
			}

			m.applyRandomChange(t, rng, l, slots, revision)
			for id := range m.leases {
				if gone[id] == nil && granted[id] {
					t.Fatalf("lease %d was granted twice", id)
				}
				granted[id] = true
			}

			l.Publish()
			for id, notified := range gone {
				select {
				case <-notified:
					if m.leases[id] != nil {
						t.Fatalf("lease %d is said to be gone", id)
					}
				default:
					if m.leases[id] == nil {
						t.Fatalf("lease %d is gone, without a notification", id)
					}
				}
			}

			m.requireEqual(t, l, slots)
			reloaded := NewLeases(records, attached)
			if err := reloaded.Load(); err != nil {
				t.Fatal(err)
			}
			m.requireEqual(t, reloaded, slots)
			if reloaded.attachments.attachedBytes != l.attachments.attachedBytes {
				t.Fatalf("attached keys have %d bytes, in the records %d", l.attachments.attachedBytes, reloaded.attachments.attachedBytes)
			}
			if !maps.Equal(reloaded.Ledger().byUser, l.Ledger().byUser) {
				t.Fatalf("users are charged %v, for the records %v", l.Ledger().byUser, reloaded.Ledger().byUser)
			}
			if reloaded.lastNumber != l.lastNumber {
				t.Fatalf("the last number is %d, in the records %d", l.lastNumber, reloaded.lastNumber)
			}
		}
	}
}

// applyRandomChange makes a random change to the leases and to the model.
func (m *leaseModel) applyRandomChange(t *testing.T, rng *rand.Rand, l *Leases, slots []uint16, revision uint64) {
	t.Helper()
	s, key := slots[rng.IntN(len(slots))], string(rune('a'+rng.IntN(4)))
	ids := slices.Sorted(maps.Keys(m.leases))
	if len(ids) == 0 || rng.IntN(10) == 0 {
		id, ok := l.Grant(s, &logpb.Lease{TtlMs: revision, Revision: revision, Owner: revision % 3}, 1)
		if !ok || slot.OfLease(id) != s {
			t.Fatalf("granted lease %d in slot %d: %t", id, s, ok)
		}
		m.leases[id] = &LeaseInfo{ID: id, TTLMs: revision, GrantRevision: revision, Owner: revision % 3}
		return
	}

	id := ids[rng.IntN(len(ids))]
	info, attachment := m.leases[id], attachmentID{id, s}
	keys := m.keys[attachment]
	switch rng.IntN(8) {
	case 0:
		if l.End(id) == info.Ending {
			t.Fatalf("lease %d ends twice", id)
		}
		info.Ending = true
		if len(info.Slots) == 0 {
			delete(m.leases, id)
		}

	case 1:
		if left := slices.ContainsFunc(slots, func(s uint16) bool { return m.keys[attachmentID{id, s}] != nil }); info.Ending && left {
			return // Forget requires that no attachments are left
		}
		l.RemoveEnded(id)
		if info.Ending {
			delete(m.leases, id)
		}

	case 2:
		l.DropAttachment(id, s)
		if keys != nil && len(keys) == 0 {
			delete(m.keys, attachment)
		}

	case 3:
		l.DetachKey(id, s, []byte(key))
		delete(keys, key)

	default:
		if l.PrepareAttach(id, s, true) == info.Ending {
			t.Fatalf("lease %d, which ends: %t, allows keys", id, info.Ending)
		}
		if info.Ending {
			return
		}
		if !slices.Contains(info.Slots, uint32(s)) {
			info.Slots = append(info.Slots, uint32(s))
		}
		if keys == nil {
			m.keys[attachment] = make(map[string]bool)
		}
		l.AttachKey(id, s, []byte(key))
		m.keys[attachment][key] = true
	}
}

// TestAttachedKeysAreBounded: AttachmentsFull reports when MaxAttachedBytes are exceeded, and detaching a key frees its
// bytes.
func TestAttachedKeysAreBounded(t *testing.T) {
	l, _, _ := newLeases(t)
	id, _ := l.Grant(0, &logpb.Lease{TtlMs: 1, Revision: 1}, 1)
	l.PrepareAttach(id, 0, true)
	l.attachments.attachedBytes = MaxAttachedBytes - 2*attachedOverhead // as if other keys were attached
	for i, key := range []string{"a", "b"} {
		l.AttachKey(id, 0, []byte(key))
		if l.AttachmentsFull() != (i == 1) || !l.HasKey(id, 0, []byte(key)) {
			t.Errorf("with %q attached it is full: %t", key, l.AttachmentsFull())
		}
	}
	l.DetachKey(id, 0, []byte("a"))
	if l.AttachmentsFull() || l.HasKey(id, 0, []byte("a")) {
		t.Error("the bytes of a detached key still count")
	}
}

// TestLeasesAfterRecovery: a shard that has lost all leases in a recovery does not use their ids again.
func TestLeasesAfterRecovery(t *testing.T) {
	given := map[uint64]bool{}
	for _, term := range []uint64{7, 1 << 32, 2<<32 + 5} {
		l, _, _ := newLeases(t)
		for range 3 {
			id, ok := l.Grant(4, &logpb.Lease{TtlMs: 1, Revision: 1}, term)
			if !ok || given[id] || slot.OfLease(id) != 4 {
				t.Errorf("term %d: lease %x, %v", term, id, ok)
			}
			given[id] = true
		}
	}
}

// TestAttachWhileLeaseMoves: a lease moves to another shard. The old shard still has its record, but must not attach
// any more keys, because the new shard would not delete them when the lease ends.
func TestAttachWhileLeaseMoves(t *testing.T) {
	l, _, _ := newLeases(t)
	id, _ := l.Grant(0, &logpb.Lease{TtlMs: 1, Revision: 1}, 1)
	if l.PrepareAttach(id, 3, false) {
		t.Error("a key may be attached to a lease that another shard owns")
	}
	if !l.PrepareAttach(id, 3, true) {
		t.Error("no key may be attached to an own lease")
	}
}

// TestAttachmentHasOwner: a shard that has only an attachment of a lease knows the lease's owner. Attachments of leases
// without an owner have the same records as in releases before leases had owners.
func TestAttachmentHasOwner(t *testing.T) {
	const mine, nobodys, strange = 7, 8, 9
	l, records, attached := newLeases(t)
	l.AddAttachment(mine, 3, 42)
	l.AddAttachment(nobodys, 3, 0)
	if old := attached[attachmentID{nobodys, 3}.recordKey("")]; !bytes.Equal(old, []byte{1}) {
		t.Errorf("the attachment without an owner is written as %x", old)
	}

	expect := func(lease, want uint64, wantKnown bool) {
		t.Helper()
		reloaded := NewLeases(records, attached)
		if err := reloaded.Load(); err != nil {
			t.Fatal(err)
		}
		for _, l := range []*Leases{l, reloaded} {
			if owner, known := l.Owner(lease); owner != want || known != wantKnown {
				t.Errorf("lease %d is owned by %d: %t, want %d", lease, owner, known, want)
			}
		}
	}

	expect(mine, 42, true)
	expect(nobodys, 0, true)
	expect(strange, 0, false)
	l.CloseAttachment(mine, 3)
	expect(mine, 42, true)
	l.DropAttachment(mine, 3)
	expect(mine, 0, false)
}

// TestListAfterHighestID: the cursor does not wrap around to the first lease.
func TestListAfterHighestID(t *testing.T) {
	l, _, _ := newLeases(t)
	l.Grant(0, &logpb.Lease{TtlMs: 1, Revision: 1}, 1)
	if leases, more := l.List(math.MaxUint64, 1); len(leases) > 0 || more {
		t.Errorf("List = %v, %v, want no leases", leases, more)
	}
}
