package sim

import (
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
)

// TestExpiryResumesAfterSlowSync: one slow commit does not suspend expiry once the shard accepts writes again.
func TestExpiryResumesAfterSlowSync(t *testing.T) {
	const keys, ttl, stall = 2000, 5 * time.Second, 2 * time.Second
	cfg := Config{Nodes: 1, Shards: 1, SyncDelay: 2 * time.Millisecond}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		stored := func() float64 { return c.Metric("n1", "kvd_store_keys", "1") }
		putWithTTL(t, cl, "k/", keys, ttl)
		before := stored()
		if before < keys {
			t.Fatalf("got %v keys, want %d", before, keys)
		}

		// Delay one sync after the first batch.
		time.Sleep(ttl - 100*time.Millisecond)
		for stored() == before {
			time.Sleep(time.Millisecond)
		}
		c.setSyncDelays(stall)
		time.Sleep(100 * time.Millisecond)
		c.setSyncDelays(cfg.SyncDelay)
		_, err := cl.Put(t.Context(), "other", nil)
		noError(t, err)

		recovered := time.Now()
		for stored() > 100 && time.Since(recovered) < time.Minute {
			putWithTTL(t, cl, "load/", 50, time.Hour)
			time.Sleep(10 * time.Millisecond)
		}
		if late := time.Since(recovered); late > time.Second {
			t.Errorf("the keys expired %v after the shard accepted writes again, want at most 1s", late)
		}
	})
}
