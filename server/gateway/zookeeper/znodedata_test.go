package zookeeper

import (
	"bytes"
	"slices"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/view/internalkeys"
)

// FuzzZnodeData: kvctl shows the same data as the gateway for each record, even a truncated one.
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
			got, want := internalkeys.ZnodeData(record[:size]), decodeNode(client.KeyValue{Value: record[:size]}).data
			if !bytes.Equal(got, want) {
				t.Fatalf("record %q: got %q, want %q", record[:size], got, want)
			}
		}
	})
}
