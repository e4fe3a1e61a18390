package sim

import (
	"context"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
)

// awaitShardCount calls poll until the cluster map has no more than this many shards, including those without slots.
func awaitShardCount(t *testing.T, cl *client.Client, want int, poll func()) {
	t.Helper()
	for ctx := timeoutContext(t, 5*time.Minute); ; poll() {
		m, err := cl.Admin().ClusterMap(ctx)
		noError(t, err)
		if len(m.Shards) <= want {
			return
		}
	}
}

func withThreeShards(t *testing.T, test func(*testing.T, *Cluster, *client.Client, *client.Map)) {
	t.Helper()
	retention := shortRetention
	retention.History = 3 * time.Second
	retention.Dedupe = 10 * time.Second
	withSettledCluster(t, Config{Shards: 3, Retention: retention, Latency: 20 * time.Millisecond}, test)
}

// TestAdminWithRemovedShardInMap: operations on all shards succeed although the client's map still has a removed one.
func TestAdminWithRemovedShardInMap(t *testing.T) {
	operations := map[string]func(context.Context, *client.Admin) error{
		"hold": func(ctx context.Context, a *client.Admin) error {
			hold, err := a.HoldHistory(ctx)
			if err != nil {
				return err
			}
			return hold.Close(ctx)
		},
		"compact": func(ctx context.Context, a *client.Admin) error {
			_, err := a.Compact(ctx, client.Compaction{})
			return err
		},
		"txns": func(ctx context.Context, a *client.Admin) error {
			_, err := a.PendingTxns(ctx)
			return err
		},
	}

	withThreeShards(t, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		admins := make(map[string]*client.Admin)
		for name, operation := range operations {
			admins[name] = c.Connect(name, client.Config{}).Admin()
			noError(t, operation(t.Context(), admins[name]))
			forEachLink([]string{name}, c.Names(), c.Net.Block)
		}

		removeShardAndWait(t, cl, 3, 1, 2)
		awaitShardCount(t, cl, 2, func() { time.Sleep(time.Second) })

		for name, operation := range operations {
			forEachLink([]string{name}, c.Names(), c.Net.Unblock)
			if err := operation(t.Context(), admins[name]); err != nil {
				t.Errorf("%s: got %v, want no error", name, err)
			}
		}
	})
}

// TestConsistencyCheckDuringShardRemoval: a shard that is removed during the check does not count as unreachable.
func TestConsistencyCheckDuringShardRemoval(t *testing.T) {
	withThreeShards(t, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		_, _, err := cl.Admin().Reshard(t.Context(), client.ShardChange{Remove: []uint32{3}}, false)
		noError(t, err)

		awaitShardCount(t, cl, 2, func() {
			shards, err := cl.Admin().CheckConsistency(t.Context())
			noError(t, err)
			for _, s := range shards {
				if s.Verdict != client.VerdictSame {
					t.Fatalf("got %+v, want equal replicas", s)
				}
			}
		})
	})
}
