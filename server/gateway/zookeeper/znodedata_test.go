package zookeeper

import (
	"bytes"
	"slices"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi/internalkeys"
)

// FuzzZnodeData: a record yields its data, and one that is truncated before its data counts as data itself.
func FuzzZnodeData(f *testing.F) {
	f.Add([]byte("hello"), uint8(1))
	f.Add([]byte(nil), uint8(0))
	f.Add(bytes.Repeat([]byte{0x7f}, 80), uint8(3))
	f.Fuzz(func(t *testing.T, data []byte, aclEntries uint8) {
		if got := internalkeys.ZnodeData(data); !bytes.HasSuffix(data, got) {
			t.Fatalf("got %q, want a suffix of %q", got, data)
		}

		record := encodeNode(&znode{data: data, acl: slices.Repeat(openACL, int(aclEntries))})
		for size := range len(record) + 1 {
			got, want := internalkeys.ZnodeData(record[:size]), record[:size]
			if header := len(record) - len(data); size >= header {
				want = want[header:]
			}
			if !bytes.Equal(got, want) {
				t.Fatalf("record %q: got %q, want %q", record[:size], got, want)
			}
		}
	})
}

// TestPlainValueIsNotEphemeral: restores keep a znode that was written with the native API, which has no owner.
func TestPlainValueIsNotEphemeral(t *testing.T) {
	kv := client.KeyValue{Key: "{zookeeper/default}n/app", Value: bytes.Repeat([]byte("text"), 20)}
	if internalkeys.IsEphemeral(kv) {
		t.Error("got an ephemeral znode, want a persistent one")
	}
}
