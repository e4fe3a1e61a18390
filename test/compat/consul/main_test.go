package consul

import (
	"os"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// testTimeout is how long a test waits for an expected event, even on a busy host.
const testTimeout = 3 * time.Minute

func TestMain(m *testing.M) { os.Exit(cluster.Run(m)) }

// start starts nodes with ports for Consul's clients.
func start(t testing.TB, nodes int) *cluster.Cluster {
	t.Helper()
	return cluster.Start(t, cluster.Options{Nodes: nodes, Consul: true})
}

// dial returns a client of Consul's own library.
func dial(t testing.TB, addr string) *api.Client {
	t.Helper()
	cfg := api.DefaultConfig()
	cfg.Address = addr
	c, err := api.NewClient(cfg)
	if err != nil {
		t.Fatal(err)
	}
	return c
}
