package sim

import (
	"strings"
	"testing"

	"github.com/kvd-io/kvd/client"
)

// TestZoneWarning: exactly the nodes of a zone whose loss would stop shards warn about it.
func TestZoneWarning(t *testing.T) {
	zones := map[string]string{"n1": "a", "n2": "a", "n3": "b"}
	withSettledCluster(t, Config{Zones: zones}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		status, err := cl.Admin().Status(t.Context())
		noError(t, err)
		for _, n := range status.Nodes {
			got := strings.Contains(strings.Join(n.Warnings, "\n"), "would stop shards [0 1 2]")
			if want := zones[n.ID] == "a"; got != want {
				t.Errorf("%s: got warnings %q, want one about its zone: %t", n.ID, n.Warnings, want)
			}
		}
	})
}
