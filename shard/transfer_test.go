package shard

import (
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestTransferBackoffEndsWithTerm: a transfer that Raft rejects because another is in progress does not keep the node
// from transferring its next leadership when it stops.
func TestTransferBackoffEndsWithTerm(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		time.Sleep(10 * time.Second)
		r := c.leader(1)
		preferred := r.Member().Node
		target := c.otherNodes(preferred)[0]

		first := make(chan error, 1)
		go func() { first <- r.Group().TransferToNode(t.Context(), target) }()
		time.Sleep(time.Microsecond)
		if err := r.Group().TransferToNode(t.Context(), target); err == nil {
			t.Fatal("the overlapping transfer succeeded, want a rejection")
		}
		if err := <-first; err != nil {
			t.Fatal(err)
		}

		time.Sleep(10 * time.Second)
		if leader := c.leader(1).Member().Node; leader != preferred {
			t.Fatalf("%s leads, want the preferred leader %s", leader, preferred)
		}
		if err := c.nodes[preferred].HandOverBeforeClose(t.Context()); err != nil {
			t.Errorf("got %v, want a transfer", err)
		}
	})
}
