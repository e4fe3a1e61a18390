package zookeeper

import (
	"bytes"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi/internalkeys"
)

// TestRestoreKnowsRecords: package internalkeys reads and writes the same format as the gateway.
func TestRestoreKnowsRecords(t *testing.T) {
	const tag = "{zookeeper/default}"
	for _, owner := range []int64{0, 7, containerOwner, ttlOwner | 5} {
		kv := client.KeyValue{Key: tag + nodeKey("/a"), Value: encodeNode(&znode{owner: owner, aclVersion: 1, acl: openACL})}
		if got := internalkeys.IsEphemeral(kv); got != (owner > 0) {
			t.Errorf("owner %d: got ephemeral %t", owner, got)
		}
	}

	got, _ := internalkeys.ParentCounter(tag + nodeKey(sequentialPath("/item-", 7)))
	if want := tag + childrenKey("/"); got.Key != want {
		t.Errorf("got key %q, want %q", got.Key, want)
	}
	if want := encodeChildren(&znode{childrenCreated: 8, pzxid: 1}); !bytes.Equal(got.Value, want) {
		t.Errorf("got record %x, want %x", got.Value, want)
	}
}
