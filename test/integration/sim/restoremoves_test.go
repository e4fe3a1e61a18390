package sim

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/test/harness/check"
)

// TestResumeRestoreWithPendingMove: a slot move that is planned during a restore does not keep it from being resumed.
func TestResumeRestoreWithPendingMove(t *testing.T) {
	store := archive.New(archive.FolderStore(t.TempDir()))
	synctest.Test(t, func(t *testing.T) {
		const keys = 6 // five fill the first batch
		old, source, _ := startWithClient(t, Config{Nodes: 1, Shards: 1})
		for i := range keys {
			put(t, source, fmt.Sprint("key", i), string(make([]byte, 900<<10)))
		}
		base := backUp(t, source, store)
		old.Close()

		c, cl, _ := startWithClient(t, Config{Nodes: 1, Shards: 2})
		defer c.Close()
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		interrupt := func(n uint64) {
			if n == keys {
				cancel()
			}
		}
		if _, err := store.Restore(ctx, cl, base, archive.RestoreOptions{Progress: interrupt}); err == nil {
			t.Fatal("the canceled restore succeeded")
		}

		ctx = timeoutContext(t, moveTimeout)
		_, _, err := cl.Admin().Reshard(ctx, client.ShardChange{Remove: []uint32{2}}, false)
		noError(t, err)
		time.Sleep(10 * time.Second)
		if _, err := store.Restore(ctx, cl, base, archive.RestoreOptions{}); err != nil {
			t.Errorf("resume the restore: %v", err)
		}

		noError(t, check.AwaitShards(ctx, cl, 1))
		for i := range keys {
			if _, err := cl.Get(ctx, fmt.Sprint("key", i)); err != nil {
				t.Errorf("got %v, want the restored key", err)
			}
		}
	})
}

// TestMoveToClosedShard: if a restore opens the source of a slot move before its target, the target still gets its own
// slots back.
func TestMoveToClosedShard(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, cl, _ := startWithClient(t, Config{Nodes: 1, Shards: 2})
		defer c.Close()
		ctx := timeoutContext(t, moveTimeout)
		noError(t, cl.Admin().BeginRestore(ctx, 0 /* above */))
		_, _, err := cl.Admin().Reshard(ctx, client.ShardChange{Remove: []uint32{2}}, false)
		noError(t, err)

		_, err = kvdpb.NewBackupClient(c.Conn("n1")).OpenShard(ctx, &kvdpb.OpenShardRequest{Header: &kvdpb.Header{Shard: 2}})
		noError(t, err)
		time.Sleep(10 * time.Second)
		noError(t, cl.Admin().FinishRestore(ctx))

		time.Sleep(time.Minute)
		checkOneOwnerPerKey(t, c, 2)
	})
}
