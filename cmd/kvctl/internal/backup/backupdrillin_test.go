package backup

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/test/integration/sim"
)

func must[T any](t *testing.T) func(T, error) T {
	return func(value T, err error) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return value
	}
}

// A drill deletes the keys and leases that it has restored, and keeps what other clients have written meanwhile.
func TestUndoRestoreKeepsOtherWrites(t *testing.T) {
	store := archive.New(archive.FolderStore(t.TempDir()))
	synctest.Test(t, func(t *testing.T) {
		ctx, written := t.Context(), must[client.PutResult](t)
		var clients [2]*client.Client
		for i := range clients {
			cluster := sim.Start(t, sim.Config{Nodes: 1, Shards: 3})
			defer cluster.Close()
			cluster.WaitReady(time.Minute, cluster.Names()...)
			clients[i] = cluster.Connect("app", client.Config{})
		}
		source, spare := clients[0], clients[1]

		for _, key := range []string{"a", "b", "overwritten", "{consul/dc1}kx", "{zookeeper/z}n/x"} {
			written(source.Put(ctx, key, nil, client.AllowReserved()))
		}
		written(source.Put(ctx, "ttl", nil, client.WithTTL(time.Hour)))
		shared := client.WithLease(must[uint64](t)(source.Grant(ctx, 2*time.Hour)))
		written(source.Put(ctx, "shared/1", nil, shared))
		written(source.Put(ctx, "shared/2", nil, shared))
		base := must[*archive.Manifest](t)(store.Create(ctx, archive.NewClusterSource(source), archive.CreateOptions{}))
		var granted []uint64
		opts := archive.RestoreOptions{OnGrant: func(lease uint64) { granted = append(granted, lease) }}
		result := must[archive.RestoreResult](t)(store.Restore(ctx, spare, base, opts))
		written(spare.Put(ctx, "new", nil))
		written(spare.Put(ctx, "overwritten", nil))

		if err := undoRestore(ctx, spare, result, granted); err != nil {
			t.Fatal(err)
		}
		var keys []string
		for _, kv := range must[client.Page](t)(spare.RangePage(ctx, client.IncludeReserved())).KVs {
			keys = append(keys, kv.Key)
		}
		if want := []string{"new", "overwritten"}; !slices.Equal(keys, want) {
			t.Errorf("got the keys %q, want %q", keys, want)
		}
		if leases := must[[]client.LeaseInfo](t)(spare.Leases(ctx)); len(leases) > 0 {
			t.Errorf("got the leases %v, want none", leases)
		}
	})
}

// A drill that fails before its import does not open a cluster that another client is restoring.
func TestUndoRestoreKeepsOtherRestore(t *testing.T) {
	withCluster(t, func(t *testing.T, _ *cli.App, c *client.Client) {
		ctx := t.Context()
		if err := c.Admin().BeginRestore(ctx, client.RevisionAt(time.Now())); err != nil {
			t.Fatal(err)
		}
		if err := c.Admin().Import(ctx, []client.KeyValue{{Key: "a", CreateRevision: 5, ModRevision: 5, Version: 1}}); err != nil {
			t.Fatal(err)
		}

		if err := undoRestore(ctx, c, archive.RestoreResult{}, nil); err != nil {
			t.Fatal(err)
		}
		if _, err := c.Count(ctx, client.IncludeReserved()); err == nil {
			t.Error("the partially restored cluster is open, want it to stay closed")
		}
	})
}
