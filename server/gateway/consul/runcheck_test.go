package consul

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/kvd-io/kvd/server/gateway/consul/probe"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestCriticalTimerRestarts: a service is removed once it has been continuously critical for the whole timeout since its
// last registration. Failure reports do not extend that time.
func TestCriticalTimerRestarts(t *testing.T) {
	withSimCluster(t, sim.Config{Nodes: 1}, func(t *testing.T, c *simCluster) {
		g := c.leader
		register := func(name string) {
			g.put("agent/service/register", `{"Name":"`+name+`","Check":{"TTL":"30s","DeregisterCriticalServiceAfter":"1m"}}`)
		}
		survives := map[string]bool{"replaced": true, "repeated": true, "recovered": true, "failing": false}
		for name := range survives {
			register(name)
		}
		g.put("agent/check/fail/service:repeated?note=down", "")

		time.Sleep(57 * time.Second)
		g.put("agent/service/deregister/replaced", "")
		register("replaced")
		register("repeated")
		g.put("agent/check/pass/service:recovered", "")
		g.put("agent/check/fail/service:recovered?note=down", "")
		g.put("agent/check/fail/service:failing?note=down", "")

		time.Sleep(55 * time.Second)
		for name, want := range survives {
			if got := g.shows("catalog/services", name); got != want {
				t.Errorf("%s is registered: got %t, want %t", name, got, want)
			}
		}

		time.Sleep(10 * time.Second)
		if got := g.succeed(http.MethodGet, "agent/services", ""); got != "{}" {
			t.Errorf("after the timeout: got %s, want no services", got)
		}
	})
}

// TestShorterIntervalApplies: a check that is registered again with a shorter interval does not wait for the old one.
func TestShorterIntervalApplies(t *testing.T) {
	withSimCluster(t, sim.Config{Nodes: 1}, func(t *testing.T, c *simCluster) {
		for _, interval := range []string{"24h", "1s"} {
			c.leader.put("agent/service/register", `{"Name":"web","Check":{"TCP":"localhost:1","Interval":"`+interval+`"}}`)
			time.Sleep(time.Minute)
			if !c.leader.shows("health/service/web?passing", "web") {
				t.Errorf("interval %s: got a critical service, want a passing one", interval)
			}
		}
	})
}

// TestDeposedLeaderDropsProbes: probes that time out because their node was partitioned do not overwrite the results of
// the next leader.
func TestDeposedLeaderDropsProbes(t *testing.T) {
	withSimCluster(t, sim.Config{}, func(t *testing.T, c *simCluster) {
		for i := range 5 {
			c.follower.put("agent/service/register", fmt.Sprintf(`{"Name":"web%d","Check":{"TCP":"localhost:1","Interval":"2s"}}`, i))
		}
		time.Sleep(5 * time.Second)

		c.leader.probesHang.Store(true)
		time.Sleep(2 * time.Second)
		c.Net.Partition([]string{c.leader.Name()}, c.NamesExcept(c.leader.Name()))
		time.Sleep(4 * time.Second)
		c.leader.probesHang.Store(false)
		c.Net.Heal()

		for range 100 {
			time.Sleep(100 * time.Millisecond)
			if c.follower.shows("health/state/critical", "web") {
				t.Fatal("got a critical service after the old leader returned, want none")
			}
		}
	})
}

// TestFailedProbeKeepsExpiredStatus: a failed probe below the failure threshold does not restore a status that has expired.
func TestFailedProbeKeepsExpiredStatus(t *testing.T) {
	simulateChecks(t, func(t *testing.T, w *checkSim) {
		w.addChecks(t, "hanging", 1, time.Minute, time.Hour)
		c := w.checks["hanging 0"]
		c.Failures = 5
		c.setState(probe.Passing, 0)

		w.advance(probe.DefaultTimeout + time.Second)
		if got := c.currentStatus(); got != probe.Critical {
			t.Errorf("got %s, want critical", got)
		}
	})
}
