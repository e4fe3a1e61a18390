package consul

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/integration/sim"
)

func (c *simCluster) metaLeader(t *testing.T) string {
	t.Helper()
	state, err := c.Node("n1").Cluster(t.Context())
	for _, n := range state.GetNodes() {
		if n.MetaLeads > 0 {
			return n.Node
		}
	}
	t.Fatalf("got no meta leader (%v), want one", err)
	return ""
}

// TestReregisteredNodeStays: the cleanup of decommissioned nodes does not delete an external catalog node that is registered
// while the cleanup is in flight.
func TestReregisteredNodeStays(t *testing.T) {
	const nodeJSON = `{"Node":"ext","Address":"192.0.2.1","Service":{"Service":"db"}}`
	withSimCluster(t, sim.Config{}, func(t *testing.T, c *simCluster) {
		c.follower.put("catalog/register", nodeJSON)
		time.Sleep(time.Second)

		deregistered := make(chan struct{})
		c.leader.duringCluster.Store(new(func() {
			c.follower.put("catalog/deregister", `{"Node":"ext"}`)
			time.Sleep(100 * time.Millisecond)
			c.leader.sendDelay.Store(int64(500 * time.Millisecond))
			close(deregistered)
		}))
		<-deregistered
		time.Sleep(100 * time.Millisecond)
		c.follower.put("catalog/register", nodeJSON)
		c.leader.sendDelay.Store(0)

		time.Sleep(5 * time.Second)
		if !c.follower.shows("catalog/service/db", "192.0.2.1") {
			t.Error("got no service, want the acknowledged registration")
		}
	})
}

// TestNodeHealthFollowsPeers: a node is healthy while any peer hears it, and a dead node stays critical when the meta
// leader restarts.
func TestNodeHealthFollowsPeers(t *testing.T) {
	withSimCluster(t, sim.Config{Nodes: 4, Joiners: 1}, func(t *testing.T, c *simCluster) {
		c.gateways["n4"].put("agent/service/register", `{"Name":"web"}`)
		time.Sleep(45 * time.Second)
		leader := c.metaLeader(t)
		wantPassing := func(event string, want bool) {
			for range 60 {
				time.Sleep(500 * time.Millisecond)
				w := c.gateways[c.NamesExcept(leader)[0]].request(t.Context(), http.MethodGet, "health/service/web?passing", "")
				if got := strings.Contains(w.Body.String(), "n4"); w.Code == http.StatusOK && got != want {
					t.Errorf("after %s, the service passes: got %t, want %t", event, got, want)
					return
				}
			}
		}

		c.Net.Partition([]string{"n4"}, []string{leader})
		wantPassing("one link failed", true)

		c.Crash("n4")
		c.gateways["n4"].server.Close()
		time.Sleep(30 * time.Second)
		leader = c.metaLeader(t)
		c.gateways[leader].server.Close()
		c.StopNode(leader)
		c.StartNode(leader)
		defer c.openGateway(t, leader).Close()
		wantPassing("the meta leader restarted", false)
	})
}
