package shard

import (
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestReadNeedsALaterCheck: each read takes one whole round trip to the followers. It would take less if an earlier quorum check
// confirmed it, and more if it waited for one.
func TestReadNeedsALaterCheck(t *testing.T) {
	const roundTrip = 40 * time.Millisecond
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.start()
		c.awaitReady()
		net.SetDefaultLatency(roundTrip / 2)
		time.Sleep(15 * time.Second)
		leader := c.leader(1)

		var reads sync.WaitGroup
		defer reads.Wait()
		for range 20 {
			reads.Go(func() {
				began := time.Now()
				err := leader.Linearize(t.Context())
				if took := time.Since(began); err != nil || took < roundTrip || took > roundTrip*11/10 {
					t.Errorf("a read returned %v after %v, want success after %v", err, took, roundTrip)
				}
			})
			time.Sleep(roundTrip / 8)
		}

		// The followers can elect another leader from now on, while their earlier acknowledgements are still on the way.
		for _, follower := range c.otherNodes(leader.Member().Node) {
			net.SetLatency(leader.Member().Node, follower, time.Minute)
		}
		if err := leader.Linearize(t.Context()); err == nil {
			t.Error("a read was confirmed by a quorum check that began before it arrived")
		}
	})
}
