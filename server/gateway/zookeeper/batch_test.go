package zookeeper

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestWaitingClientsShareCommits: clients that wait for each write join one batch, so each is almost as fast as a single client.
func TestWaitingClientsShareCommits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startSimGateways(t, sim.Config{Shards: 1, Latency: time.Millisecond})
		defer g.close()
		clients := make([]*testClient, 2*minRequestsForDelay)
		for i := range clients {
			clients[i] = g.dial("n1", nil)
		}

		run := func(clients []*testClient) time.Duration {
			began := time.Now()
			var running sync.WaitGroup
			for i, c := range clients {
				running.Go(func() {
					for range 20 {
						time.Sleep(time.Duration(i+1) * 10 * time.Microsecond) // the client's round trip
						c.mustExecute(newCreateWrite("/n", "", modeSequential))
					}
				})
			}
			running.Wait()
			return time.Since(began)
		}

		alone := run(clients[:1])
		if got, want := run(clients), alone*5/4; got > want {
			t.Errorf("%d clients took %v, want at most %v", len(clients), got, want)
		}
	})
}
