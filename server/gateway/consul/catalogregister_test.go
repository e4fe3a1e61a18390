package consul

import (
	"fmt"
	"net/http"
	"testing"

	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestDeregisterDuringRegistration: a service that is registered while its machine is deregistered is either rejected or
// removed with the machine.
func TestDeregisterDuringRegistration(t *testing.T) {
	withSimCluster(t, sim.Config{}, func(t *testing.T, c *simCluster) {
		for _, name := range []string{"db", "web"} {
			interleave(func(round int) (register, deregister, check func()) {
				machine := fmt.Sprintf(`"Node":"%s-%d"`, name, round)
				c.leader.put("catalog/register", `{`+machine+`,"Address":"192.0.2.1","Service":{"Service":"db"}}`)

				register = func() {
					c.leader.request(t.Context(), http.MethodPut, "txn", `[{"Service":{"Verb":"set",`+machine+`,"Service":{"ID":"new","Service":"`+name+`"}}}]`)
				}
				deregister = func() { c.follower.put("catalog/deregister", `{`+machine+`}`) }
				return register, deregister, func() {
					if c.leader.shows("catalog/service/"+name, machine) {
						t.Errorf("got a service on %s, want none", machine)
					}
				}
			})
		}
	})
}
