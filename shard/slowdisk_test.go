package shard

import (
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestDeclinedTransfersBackOff: a leader with a slow disk rarely repeats an offer that all nodes decline, but does not give up.
func TestDeclinedTransfersBackOff(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		disks := c.useTestDisks()
		c.start()
		c.awaitReady()
		time.Sleep(10 * time.Second)
		slow := c.leader(1).Member().Node
		disks[slow].SetSyncDelay(300 * time.Millisecond)
		defer disks[slow].SetSyncDelay(0)
		writeFor := func(duration time.Duration, othersDecline bool) {
			for name, n := range c.nodes {
				n.declineLead.set(declineStopping, othersDecline && name != slow)
			}
			for began := time.Now(); time.Since(began) < duration; time.Sleep(100 * time.Millisecond) {
				c.put(1, c.keyInShard(1, 0), nil)
			}
		}

		writeFor(40*time.Second, true)
		if retries, _ := c.nodes[slow].slowDisk.transferLog.Allow(time.Now(), 0); retries == 0 || retries > 40 {
			t.Errorf("got %d retries in 40 s, want 1 to 40", retries)
		}

		writeFor(2*maxTransferBackoff, false)
		if c.leader(1).Member().Node == slow {
			t.Errorf("%s still leads", slow)
		}
	})
}
