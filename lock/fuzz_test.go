package lock

import (
	"encoding/binary"
	"errors"
	"testing"

	"github.com/kvd-io/kvd/proto/logpb"
)

// FuzzLockRecord: Load accepts a record of locks or returns ErrMalformedRecord. The locks of an accepted record can be
// released, and then no record is left.
func FuzzLockRecord(f *testing.F) {
	l, records := newLocks(f)
	l.Acquire("name", &logpb.LockAcquire{Lease: 1, Owner: []byte("a"), DelayMs: 5}, 7)
	l.Acquire("name", &logpb.LockAcquire{Lease: 2, Shared: true, Value: []byte("v")}, 8)
	l.EndLease(1, true, 9)
	for name, value := range records {
		f.Add(name, value)
	}
	f.Add("", []byte{})
	f.Add("t\x00\x01", []byte{})
	f.Add("d\xff\xffa", make([]byte, 16))

	f.Fuzz(func(t *testing.T, name string, value []byte) {
		records := memoryRecords{name: value}
		l := NewLocks(records)
		if err := l.Load(); err != nil {
			requireMalformedRecord(t, err)
			return
		}

		for _, d := range l.Delays() {
			l.EndDelay(d.Name, &logpb.LockEndDelay{Since: d.SinceRevision})
		}
		for lease := range l.ticketsByLease {
			l.EndLease(lease, false, 1)
		}
		if len(records) > 0 || l.Len() > 0 || l.ticketBytes > 0 {
			t.Fatalf("%q with %x leaves %q, and %d tickets", name, value, records, l.Len())
		}
	})
}

// FuzzLeaseRecord is FuzzLockRecord for a record of leases.
func FuzzLeaseRecord(f *testing.F) {
	l, records, _ := newLeases(f)
	id, _ := l.Grant(3, &logpb.Lease{TtlMs: 1000, Revision: 7, Owner: 9}, 1)
	l.PrepareAttach(id, 5, true)
	for name, value := range records {
		f.Add(name, value)
	}
	f.Add("n", []byte{})

	f.Fuzz(func(t *testing.T, name string, value []byte) {
		records := memoryRecords{name: value}
		l := NewLeases(records, memoryRecords{})
		if err := l.Load(); err != nil {
			requireMalformedRecord(t, err)
			return
		}

		for _, info := range l.All() {
			l.End(info.ID)
			l.RemoveEnded(info.ID)
		}
		if name == numberRecordKey { // is never deleted
			delete(records, name)
		}
		if len(records) > 0 || l.Len() > 0 {
			t.Fatalf("%q with %x leaves %q, and %d leases", name, value, records, l.Len())
		}
	})
}

// FuzzAttachedRecord is FuzzLockRecord for the records of an attachment and of an attached key.
func FuzzAttachedRecord(f *testing.F) {
	f.Add(attachmentID{7, 5}.recordKey(""), "key")
	f.Add(attachmentID{7, 5}.recordKey(""), "")
	f.Add("short", "key")

	f.Fuzz(func(t *testing.T, attachment, key string) {
		attached := memoryRecords{attachment: presentValue, attachment + key: presentValue}
		l := NewLeases(memoryRecords{}, attached)
		if err := l.Load(); err != nil {
			requireMalformedRecord(t, err)
			return
		}

		id, s := binary.BigEndian.Uint64([]byte(attachment)), binary.BigEndian.Uint16([]byte(attachment[8:]))
		keys, _ := l.KeysInSlot(id, s, noLimit)
		for _, k := range keys {
			l.DetachKey(id, s, k)
		}
		l.DropAttachment(id, s)
		if len(attached) > 0 || l.HasAttachment(id, s) {
			t.Fatalf("attachment %q with %q leaves %q", attachment, key, attached)
		}
	})
}

func requireMalformedRecord(t *testing.T, err error) {
	t.Helper()
	if !errors.Is(err, ErrMalformedRecord) {
		t.Fatal(err)
	}
}
