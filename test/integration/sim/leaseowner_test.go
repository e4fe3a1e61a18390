package sim

import (
	"errors"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
)

// TestRevokeDuringGrant: a user cannot revoke another user's lease whose grant is in the log, but not yet applied.
func TestRevokeDuringGrant(t *testing.T) {
	withSettledCluster(t, Config{Shards: 1}, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		admin := c.EnableAccessControl(timeoutContext(t, recoverTimeout))
		other := newUser(t, c, admin, "other", client.Permission{Kind: "write"})
		previous, err := other.Grant(t.Context(), time.Minute, client.ForLock("lock"))
		noError(t, err)
		put(t, admin, "connected", "x")

		c.setSyncDelays(100 * time.Millisecond)
		defer c.setSyncDelays(0)
		revoked := make(chan error, 1)
		time.AfterFunc(20*time.Millisecond, func() { revoked <- other.Revoke(t.Context(), previous+1) })
		lease, err := admin.Grant(t.Context(), time.Minute, client.ForLock("lock"))
		noError(t, err)
		if lease != previous+1 {
			t.Fatalf("got lease %x, want %x", lease, previous+1)
		}

		if err := <-revoked; !errors.Is(err, client.ErrLeaseNotFound) {
			t.Errorf("got %v, want ErrLeaseNotFound", err)
		}
		_, err = admin.KeepAlive(t.Context(), lease)
		noError(t, err)
	})
}
