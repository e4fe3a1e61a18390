package shard

import (
	"encoding/binary"
	"fmt"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestStandInMayLeadAgain: a node that leads a shard in place of the preferred leader, and hands it back each time, may lead
// it again immediately.
func TestStandInMayLeadAgain(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		replicas := c.nodes["n1"].Map().Replicas(1)
		preferred, standIn := c.nodes[replicas[0]], replicas[1]
		back := func() error {
			if leader := c.leader(1).Member().Node; leader != replicas[0] {
				return fmt.Errorf("%s leads, not %s", leader, replicas[0])
			}
			return nil
		}

		for range 2 {
			c.waitUntil(time.Minute, back)
			time.Sleep(minLeadershipDuration)
			if err := preferred.TransferLeadership(t.Context(), 1, standIn); err != nil {
				t.Fatal(err)
			}
			time.Sleep(2 * balanceInterval)
		}

		c.waitUntil(time.Minute, back)
		time.Sleep(2 * balanceInterval)
		if _, err := preferred.transport.Call(t.Context(), standIn, methodLogEnd, binary.BigEndian.AppendUint32(nil, 1)); err != nil {
			t.Error(err)
		}
	})
}
