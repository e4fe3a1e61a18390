package sim

import (
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
)

// TestTokenExpiryAtEpoch: an expiry time at or before the Unix epoch does not yield a token that never expires.
func TestTokenExpiryAtEpoch(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		admin := c.EnableAccessControl(timeoutContext(t, recoverTimeout))
		newUser(t, c, admin, "worker", client.Permission{Kind: "write"})
		for _, ends := range []time.Time{time.Unix(0, 0), time.Unix(-1, 0)} {
			if _, err := admin.Admin().CreateToken(t.Context(), "worker", client.NewToken{Ends: ends}); err == nil {
				t.Errorf("expiry %v: got a token, want an error", ends)
			}
		}
	})
}
