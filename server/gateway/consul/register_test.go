package consul

import (
	"net/http"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// A rejected registration revokes the leases of its valid checks.
func TestRejectedRegistrationLeavesNoLease(t *testing.T) {
	withSimCluster(t, sim.Config{Nodes: 1}, func(t *testing.T, c *simCluster) {
		const body = `{"Name":"web","Check":{"TTL":"24h","Status":"passing"}}`
		w := c.leader.request(t.Context(), http.MethodPut, "agent/service/register?replace-existing-checks=maybe", body)
		if w.Code != http.StatusBadRequest {
			t.Fatalf("got %d %s, want 400", w.Code, w.Body)
		}

		leases, err := c.Connect("client", client.Config{}).Leases(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		for _, lease := range leases {
			if lease.TTL == 24*time.Hour {
				t.Errorf("got lease %+v, want it revoked", lease)
			}
		}
	})
}
