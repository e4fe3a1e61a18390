package sim

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/server"
)

// A recovery during a restore opens no shard, even if no imported key survives. The restore can then be resumed.
func TestRecoverDuringRestore(t *testing.T) {
	const keys = 8
	cfg := Config{Shards: 3, ConfigureNode: func(node *server.Config) { node.Replicas = 2 }} // one shard loses all replicas
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		old, source, _ := startWithClient(t, Config{Nodes: 1, Shards: 1})
		for i := range keys {
			put(t, source, fmt.Sprint("key", i), "v")
		}
		store := archive.New(archive.FolderStore(t.TempDir()))
		base, err := store.Create(t.Context(), archive.NewClusterSource(source), archive.CreateOptions{})
		old.Close()
		noError(t, err)

		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		if _, err := store.Restore(ctx, cl, base, archive.RestoreOptions{Progress: func(uint64) { cancel() }}); err == nil {
			t.Fatal("the canceled restore succeeded")
		}
		time.Sleep(time.Second)
		c.Crash("n2")
		c.Crash("n3")
		time.Sleep(quietTime)
		plan, err := cl.Admin().PlanRecovery(t.Context())
		noError(t, err)
		noError(t, cl.Admin().Recover(t.Context(), plan))
		time.Sleep(10 * time.Second)

		cl = c.Connect("operator", client.Config{})
		for i := range keys {
			if _, err := cl.Get(t.Context(), fmt.Sprint("key", i)); !errors.Is(err, client.ErrUnavailable) {
				t.Errorf("key%d after the recovery: got %v, want ErrUnavailable", i, err)
			}
		}

		_, err = store.Restore(t.Context(), cl, base, archive.RestoreOptions{})
		noError(t, err)
		c.StopNode("n1")
		c.StartNode("n1")
		restored := 0
		for _, err := range cl.Range(t.Context()) {
			noError(t, err)
			restored++
		}
		if restored != keys {
			t.Errorf("got %d keys, want %d", restored, keys)
		}
	})
}
