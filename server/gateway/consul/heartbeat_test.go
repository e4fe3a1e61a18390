package consul

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// A change of status succeeds while the check's registration changes more often than every two round trips. It leaves
// only the check's current lease.
func TestHeartbeatDuringRegistrations(t *testing.T) {
	withSimCluster(t, sim.Config{}, func(t *testing.T, c *simCluster) {
		const (
			registration = `{"Name":"web","Check":{"TTL":"24h","Notes":"%d"}}`
			roundTrip    = 100 * time.Millisecond
		)
		// Both gateways must see the same host.
		put := func(g *simGateway, path, body string) {
			r := httptest.NewRequestWithContext(t.Context(), http.MethodPut, "/v1/agent/"+path, strings.NewReader(body))
			r.RemoteAddr = "10.0.0.7:50000"
			w := httptest.NewRecorder()
			g.server.ServeHTTP(w, r)
			if w.Code != http.StatusOK {
				t.Errorf("%s: got %d %s, want 200", path, w.Code, w.Body)
			}
		}
		put(c.leader, "service/register", fmt.Sprintf(registration, 0))
		put(c.follower, "check/fail/service:web", "")
		c.follower.sendDelay.Store(int64(roundTrip))

		var registering sync.WaitGroup
		defer registering.Wait()
		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		registering.Go(func() {
			for i := 1; ctx.Err() == nil; i++ {
				put(c.leader, "service/register", fmt.Sprintf(registration, i))
				time.Sleep(roundTrip * 7 / 4)
			}
		})

		for _, verb := range []string{"pass", "warn", "fail", "warn", "pass"} {
			put(c.follower, "check/"+verb+"/service:web", "")
		}

		leases, err := c.Connect("client", client.Config{}).Leases(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		count := 0
		for _, lease := range leases {
			if lease.TTL == 24*time.Hour {
				count++
			}
		}
		if count != 1 {
			t.Errorf("got %d leases of the check, want 1", count)
		}
	})
}
