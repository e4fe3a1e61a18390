package consul

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestHealthReadsOneSnapshot: a service on a critical catalog node never looks healthy while the node is deregistered.
func TestHealthReadsOneSnapshot(t *testing.T) {
	withSimCluster(t, sim.Config{}, func(t *testing.T, c *simCluster) {
		for api, isHealthy := range map[string]func() bool{
			"HTTP": func() bool { return c.follower.shows("health/service/db?passing", "ext") },
			"DNS": func() bool {
				instances, err := publicCatalog{c.follower.server}.Service(t.Context(), "db", "")
				if err != nil {
					t.Error(err)
				}
				return len(instances) > 0
			},
		} {
			interleave(func(int) (read, deregister, check func()) {
				c.leader.put("catalog/register", `{"Node":"ext","Address":"192.0.2.1","Service":{"Service":"db"},"Check":{"Name":"down"}}`)

				healthy := false
				read = func() { healthy = isHealthy() }
				deregister = func() { c.leader.put("catalog/deregister", `{"Node":"ext"}`) }
				return read, deregister, func() {
					if healthy {
						t.Errorf("%s: got a healthy instance, want none", api)
					}
				}
			})
		}
	})
}

// TestNodeIndexCoversResponse: if the checks of a catalog node lack a concurrent registration, a blocking query with the index
// of that response returns immediately.
func TestNodeIndexCoversResponse(t *testing.T) {
	withSimCluster(t, sim.Config{}, func(t *testing.T, c *simCluster) {
		interleave(func(round int) (register, read, check func()) {
			nodeName := fmt.Sprint("ext", round)
			var w *httptest.ResponseRecorder
			register = func() {
				c.leader.put("catalog/register", `{"Node":"`+nodeName+`","Address":"192.0.2.1","Check":{"Name":"down"}}`)
			}
			read = func() { w = c.follower.request(t.Context(), http.MethodGet, "health/node/"+nodeName, "") }
			return register, read, func() {
				if strings.Contains(w.Body.String(), "down") {
					return
				}

				start := time.Now()
				c.follower.succeed(http.MethodGet, "health/node/"+nodeName+"?wait=2s&index="+w.Header().Get("X-Consul-Index"), "")
				if got := time.Since(start); got > time.Second {
					t.Errorf("got the new check after %v, want it immediately", got)
				}
			}
		})
	})
}

// TestMaintenanceEndsWithService: maintenance mode does not outlive a concurrent deregistration.
func TestMaintenanceEndsWithService(t *testing.T) {
	withSimCluster(t, sim.Config{}, func(t *testing.T, c *simCluster) {
		g := c.follower
		g.put("agent/service/register", `{"Name":"web"}`)
		interleave(func(int) (maintain, deregister, check func()) {
			maintain = func() { g.request(t.Context(), http.MethodPut, "agent/service/maintenance/web?enable=true", "") }
			deregister = func() { g.put("agent/service/deregister/web", "") }
			return maintain, deregister, func() {
				g.put("agent/service/register", `{"Name":"web"}`)
				if !g.shows("health/service/web?passing", "web") {
					t.Fatal("got a new service in maintenance mode, want a passing one")
				}
			}
		})
	})
}
