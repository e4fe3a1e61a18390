package server_test

import (
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestCloseShardInUse: a request to close a shard that has data, or with a revision that is far ahead, changes nothing, and
// does not advance any clock.
func TestCloseShardInUse(t *testing.T) {
	c := startCluster(t, 1)
	kv := c.kvClient("n1")
	first, err := kv.Put(testContext(t), &kvdpb.PutRequest{Op: &kvdpb.PutOp{Key: []byte("a"), Value: []byte("1")}})
	if err != nil {
		t.Fatal(err)
	}

	backup := kvdpb.NewBackupClient(dial(t, c.nodes["n1"].ClientAddr()))
	for shard := range uint32(2) {
		for _, above := range []uint64{1<<62 - 1, 1<<64 - 10} {
			if _, err := backup.CloseShard(testContext(t), &kvdpb.CloseShardRequest{Header: &kvdpb.Header{Shard: shard + 1}, Above: above}); err == nil {
				t.Errorf("shard %d is closed above %d", shard+1, above)
			}
		}
	}

	second, err := kv.Put(testContext(t), &kvdpb.PutRequest{Op: &kvdpb.PutOp{Key: []byte("a"), Value: []byte("2")}})
	const hour = 3600 * 1000 << 12
	if err != nil || second.Revision > first.Revision+hour {
		t.Errorf("after revision %d comes %d, %v", first.GetRevision(), second.GetRevision(), err)
	}
}
