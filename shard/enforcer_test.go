package shard

import (
	"context"
	"testing"
	"time"

	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestStandstillInChange: a node makes a change, and then briefly receives nothing, as if its own process had been
// paused. It does not report healthy nodes as late.
func TestStandstillInChange(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.start()
		c.awaitReady()
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		n1 := c.nodes["n1"]
		reply, err := n1.ChangeAccess(ctx, "a test", newUser("ann"))
		if err != nil {
			t.Fatal(err)
		}
		net.Partition([]string{"n1"}, c.otherNodes("n1"))
		time.AfterFunc(replica.AliveWithin+200*time.Millisecond, net.Heal)
		nodes, late, err := n1.AwaitAccess(ctx, reply.Revision)
		if err != nil || len(nodes) != len(c.names) {
			t.Errorf("%v go by the change, and not %v: %v", nodes, late, err)
		}
	})
}
