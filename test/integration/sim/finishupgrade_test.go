package sim

import (
	"errors"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/level"
)

// TestNewLevelReachesIdleClients: once FinishUpgrade has returned, a client does not reject a new feature because of the map that it
// has cached.
func TestNewLevelReachesIdleClients(t *testing.T) {
	cfg := Config{Shards: 1, BootstrapLevel: new(uint32(level.Newest - 1))}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, operator *client.Client, _ *client.Map) {
		ctx, app := t.Context(), c.Connect("idle", client.Config{})
		if err := app.Internal().RequireLevel(ctx, level.Newest, "a feature"); !errors.Is(err, client.ErrRefused) {
			t.Errorf("got %v before the upgrade is finalized, want ErrRefused", err)
		}

		noError(t, errorOf(operator.Admin().FinishUpgrade(ctx)))
		if err := app.Internal().RequireLevel(ctx, level.Newest, "a feature"); err != nil {
			t.Errorf("got %v after the upgrade is finalized, want success", err)
		}
	})
}

// TestFinishUpgradeWaitsForNodes: FinishUpgrade returns only when a lagging node uses the new level too.
// A dead node does not make it fail.
func TestFinishUpgradeWaitsForNodes(t *testing.T) {
	cfg := Config{Nodes: 5, Shards: 1, BootstrapLevel: new(uint32(level.Newest - 1))}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, operator *client.Client, _ *client.Map) {
		// n5 misses the new map for half a second.
		c.Net.Partition([]string{"n5"}, c.NamesExcept("n5"))
		var healer sync.WaitGroup
		defer healer.Wait()
		healer.Go(func() {
			deadline := time.Now().Add(time.Minute)
			for c.Node("n1").Map().FeatureLevel < level.Newest && time.Now().Before(deadline) {
				time.Sleep(10 * time.Millisecond)
			}
			time.Sleep(500 * time.Millisecond)
			c.Net.Heal()
		})

		_, err := operator.Admin().FinishUpgrade(t.Context())
		noError(t, err)
		for _, name := range c.Names() {
			if got := c.Node(name).Map().FeatureLevel; got != level.Newest {
				t.Errorf("%s is at level %d, want %d", name, got, level.Newest)
			}
		}

		c.Crash("n5")
		time.Sleep(5 * time.Second)
		_, err = operator.Admin().FinishUpgrade(t.Context())
		noError(t, err)
	})
}
