package etcd

import (
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// TestKeyspaceKeys: all data of a keyspace is in one slot, and clients' keys cannot collide with records of the keyspace.
func TestKeyspaceKeys(t *testing.T) {
	s := Keyspace{Name: DefaultKeyspace, tag: kvdpb.AllSpaces(nil)[0].Tag}
	if s.tag != "{etcd/default/1}" {
		t.Errorf("the default space has the tag %s: data is stored behind {etcd/default/1}", s.tag)
	}

	from, to := s.storedInterval([]byte{0}, []byte{0})
	if rangeSlot, ok := slot.OfRange([]byte(from), []byte(to)); !ok || rangeSlot != slot.Of([]byte(s.storedKey([]byte("{other}/key")))) {
		t.Errorf("the space has slot %d, one slot: %t", rangeSlot, ok)
	}
	if key := s.clientKey(s.storedKey([]byte("/registry/pods"))); string(key) != "/registry/pods" {
		t.Errorf("the key comes back as %q", key)
	}

	for _, key := range []string{"", "floor", "}afloor", "{etcd/a}alease/"} {
		if stored := s.storedKey([]byte(key)); kvdpb.IsKeyspaceRecord([]byte(stored)) {
			t.Errorf("the client's key %s is taken for a record of the space", stored)
		}
	}
	for _, record := range []string{s.compactedKey(), s.leaseRecordKey(chosenToStoredPrefix, 7), s.leaseRecordKey(storedToChosenPrefix, 7)} {
		if !kvdpb.IsKeyspaceRecord([]byte(record)) {
			t.Errorf("%s is not taken for a record of the space", record)
		}
	}
}
