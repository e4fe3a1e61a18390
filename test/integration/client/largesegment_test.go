package client_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestBackupOfLargeUpdate: a backup is restorable after it has caught up with large transactions on many shards, which its
// watch returns in one update.
func TestBackupOfLargeUpdate(t *testing.T) {
	if testing.Short() {
		t.Skip("writes 140 MiB")
	}

	const txns, keysPerTxn = 20, 7
	store := archive.FolderStore(t.TempDir())
	backup := archive.New(store)
	runInCluster(t, sim.Config{Nodes: 1, Shards: 32}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()
		followUpTo := func(revision uint64) {
			ctx, cancel := context.WithCancel(timeoutContext(t, 5*time.Minute))
			defer cancel()
			stored := func(upTo uint64) {
				if upTo >= revision {
					cancel()
				}
			}
			if err := backup.Follow(ctx, cl, archive.FollowOptions{Stored: stored}); !errors.Is(err, context.Canceled) {
				t.Fatal(err)
			}
		}
		followUpTo(0)

		random := rand.NewChaCha8([32]byte{})
		var last uint64
		for tag := range txns {
			var txn client.Txn
			for i := range keysPerTxn {
				value := make([]byte, 1<<20)
				_, _ = random.Read(value) // never fails
				txn.Then = append(txn.Then, client.OpPut(fmt.Sprintf("{%d}%d", tag, i), value))
			}
			result, err := cl.Txn(t.Context(), txn)
			if err != nil {
				t.Fatal(err)
			}
			last = result.Revision
		}
		time.Sleep(time.Second)
		if _, err := cl.Count(t.Context()); err != nil { // advances all shards past the transactions
			t.Fatal(err)
		}
		followUpTo(last)

		clusters, err := backup.Clusters(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		objects, err := store.List(t.Context(), clusters[0]+"/changes")
		if err != nil {
			t.Fatal(err)
		}
		for _, object := range objects {
			if object.Size > 64<<20 {
				t.Errorf("a segment has %d bytes, which earlier releases cannot read", object.Size)
			}
		}

		base, segments, err := backup.PlanRestore(t.Context(), clusters[0], last)
		if err != nil {
			t.Fatal(err)
		}
		keys := 0
		for _, err := range backup.KeysAt(t.Context(), base, segments, last) {
			if err != nil {
				t.Fatal(err)
			}
			keys++
		}
		if keys != txns*keysPerTxn {
			t.Errorf("restored %d keys, want %d", keys, txns*keysPerTxn)
		}
	})
}
