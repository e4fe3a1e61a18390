package shard

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestJoinNeedsApproval: if the policy requires approval, a new node waits for an operator, and says so. Later it joins
// without another approval.
func TestJoinNeedsApproval(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		n1 := c.nodes["n1"]
		if _, err := n1.SetPolicy(t.Context(), func(p *kvdpb.Policy) { p.AskToJoin = true }, false); err != nil {
			t.Fatal(err)
		}

		c.addNode("n4")
		c.start("n4")
		n4 := c.nodes["n4"]
		c.waitUntil(time.Minute, func() error {
			if err := n4.Ready(); err == nil || !strings.Contains(err.Error(), "kvctl node keep n4") {
				return fmt.Errorf("n4 does not say what it waits for: %w", err)
			}
			return nil
		})

		if _, err := n1.SetDesiredState(t.Context(), []string{"n4"}, kvdpb.Wish_STATE_UNSPECIFIED, false); err != nil {
			t.Fatal(err)
		}
		c.waitUntil(time.Minute, c.checkSettled)
		if m := n1.Map(); m.NodeByID("n4") == nil || len(m.Wishes) > 0 {
			t.Errorf("the map has the wishes %v, and %d nodes", m.Wishes, len(m.Nodes))
		}
	})
}
