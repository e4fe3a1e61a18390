package sim

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
)

// TestRestoreTwice checks that the history of deleted keys does not hide their restored versions. The first restore puts the
// cluster's clock ahead, so the second one hardly advances it.
func TestRestoreTwice(t *testing.T) {
	store := archive.New(archive.FolderStore(t.TempDir()))
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 1, Shards: 1})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		cl := c.Connect("app", client.Config{})
		ctx := timeoutContext(t, time.Minute)
		put(t, cl, "key", "restored")
		m := backUp(t, cl, store)

		for round := range 2 {
			if _, err := cl.Delete(ctx, "key"); err != nil {
				t.Fatal(err)
			}
			if _, err := store.Restore(ctx, cl, m, archive.RestoreOptions{DiscardHistory: true}); err != nil {
				t.Fatal(err)
			}
			rev := put(t, cl, "key", "new")
			time.Sleep(3 * time.Second) // an idle shard writes a checkpoint

			kv, err := cl.Get(ctx, "key", client.AtRevision(rev-1))
			if err != nil || string(kv.Value) != "restored" {
				t.Fatalf("round %d: got %+v, %v", round, kv, err)
			}
		}
	})
}
