package zookeeper

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/server/gateway"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestOutcomes: the metrics tell an outage from a client's mistake.
func TestOutcomes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startSimGateways(t, sim.Config{Shards: 1, Latency: time.Millisecond})
		defer g.close()
		var counts [gateway.Failed + 1]atomic.Int32
		g.restart("n1", Config{Metrics: func(string) gateway.Recorder {
			return func(outcome gateway.Outcome, _ time.Time, _ bool) { counts[outcome].Add(1) }
		}})

		c := g.dial("n1", nil)
		c.mustExecute(newCreateWrite("/a", "", 0))
		c.get("/missing")
		g.cluster.Net.Partition([]string{"n1"}, []string{"n2", "n3"})
		c.send(opSync, func(e *encoder) { e.string("/a") })
		time.Sleep(2 * callTimeout)

		for outcome, want := range map[gateway.Outcome]int32{gateway.OK: 2, gateway.Rejected: 1, gateway.Failed: 1} {
			if got := counts[outcome].Load(); got != want {
				t.Errorf("outcome %d: got %d requests, want %d", outcome, got, want)
			}
		}
	})
}
