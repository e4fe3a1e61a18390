package consul

import (
	"fmt"
	"net/http"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestDeregisterDuringRegistration: a service that is registered while its catalog node is deregistered is either rejected or
// removed with the catalog node.
func TestDeregisterDuringRegistration(t *testing.T) {
	withSimCluster(t, sim.Config{}, func(t *testing.T, c *simCluster) {
		for _, name := range []string{"db", "web"} {
			interleave(func(round int) (register, deregister, check func()) {
				nodeJSON := fmt.Sprintf(`"Node":"%s-%d"`, name, round)
				c.leader.put("catalog/register", `{`+nodeJSON+`,"Address":"192.0.2.1","Service":{"Service":"db"}}`)

				register = func() {
					c.leader.request(t.Context(), http.MethodPut, "txn", `[{"Service":{"Verb":"set",`+nodeJSON+`,"Service":{"ID":"new","Service":"`+name+`"}}}]`)
				}
				deregister = func() { c.follower.put("catalog/deregister", `{`+nodeJSON+`}`) }
				return register, deregister, func() {
					if c.leader.shows("catalog/service/"+name, nodeJSON) {
						t.Errorf("got a service on %s, want none", nodeJSON)
					}
				}
			})
		}
	})
}

// TestDeregisterKeepsLaterRegistration: an application sees that its service is gone, and registers it again before the
// deregistration of its catalog node returns.
func TestDeregisterKeepsLaterRegistration(t *testing.T) {
	withSimCluster(t, sim.Config{}, func(t *testing.T, c *simCluster) {
		c.follower.receiveDelay.Store(int64(100 * time.Millisecond))
		defer c.follower.receiveDelay.Store(0)

		for round := range 40 {
			c.leader.put("agent/service/register", `{"Name":"db"}`)
			var deregistration sync.WaitGroup
			deregistration.Go(func() { c.follower.put("catalog/deregister", `{"Node":"`+c.leader.Name()+`"}`) })
			for c.leader.shows("catalog/service/db", "ServiceID") && !t.Failed() {
				time.Sleep(10 * time.Millisecond)
			}
			c.leader.put("agent/service/register", `{"Name":"db"}`)
			deregistration.Wait()

			if !c.leader.shows("catalog/service/db", "ServiceID") {
				t.Fatalf("round %d: got no service, want the acknowledged registration", round)
			}
		}
	})
}
