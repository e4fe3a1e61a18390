package shard

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/internal/timing"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestJudge compares n1 with two other voters. Unless a case changes them, writes and round trips take 1 ms.
func TestJudge(t *testing.T) {
	const ms = int64(time.Millisecond)
	voters := []string{"n1", "n2", "n3"}
	slowDisks := func(write int64, nodes ...string) func(delayReports) {
		return func(r delayReports) {
			for _, node := range nodes {
				r[node].Mean.WriteNs = write
			}
		}
	}
	for name, test := range map[string]struct {
		change  func(delayReports)
		wasSlow bool
		faster  []string
		cause   string
	}{
		"healthy":        {change: slowDisks(ms)},
		"slow disk":      {change: slowDisks(25*ms, "n1"), faster: voters[1:], cause: "the disk"},
		"two slow disks": {change: slowDisks(200*ms, "n1", "n2")},
		"borderline":     {change: slowDisks(20*ms, "n1")},
		"not recovered":  {change: slowDisks(20*ms, "n1"), wasSlow: true, faster: voters[1:], cause: "the disk"},
		"recovered":      {change: slowDisks(12*ms, "n1"), wasSlow: true},
		"starved":        {change: func(r delayReports) { r["n1"].Mean.CpuWaitNs = 45 * ms }, faster: voters[1:], cause: "the CPU"},
		"one bad link":   {change: func(r delayReports) { delete(r["n1"].Mean.RoundTripNs, "n2") }},
		"loss that only the peers have seen": {
			change: func(r delayReports) {
				r["n2"].Mean.RoundTripNs["n1"] = 50 * ms
				r["n3"].Mean.RoundTripNs["n1"] = 50 * ms
			},
			faster: voters[1:],
			cause:  "the network",
		},
		"a faster node declines": {
			change: func(r delayReports) {
				slowDisks(200*ms, "n1")(r)
				r["n2"].DeclinesLeadership = true
			},
			faster: voters[2:],
			cause:  "the disk",
		},
	} {
		reports := delayReports{}
		for _, node := range voters {
			delays := &peerpb.Delays{WriteNs: ms, RoundTripNs: map[string]int64{"n1": ms, "n2": ms, "n3": ms}}
			reports[node] = &peerpb.DelayReport{Mean: delays, Sustained: delays}
		}
		test.change(reports)

		got := reports.judge("n1", 1 /* shard */, voters, test.wasSlow)
		if !slices.Equal(got.faster, test.faster) {
			t.Errorf("%s: got the faster nodes %v, want %v", name, got.faster, test.faster)
		}
		if !strings.Contains(got.reason, test.cause) {
			t.Errorf("%s: got the reason %q, want one with %q", name, got.reason, test.cause)
		}
	}
}

// TestSlowDiskAmongOlderNodes: a leader with a slow disk also yields to nodes that do not report their delays.
func TestSlowDiskAmongOlderNodes(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		disks := c.useTestDisks()
		c.start()
		c.awaitReady()
		time.Sleep(10 * time.Second)
		for _, n := range c.nodes {
			n.transport.Handle(methodDelays, nil)
		}

		slow := c.leader(1).Member().Node
		disks[slow].SetSyncDelay(200 * time.Millisecond)
		defer disks[slow].SetSyncDelay(0)
		for began := time.Now(); time.Since(began) < 6*time.Second; time.Sleep(100 * time.Millisecond) {
			c.put(1, c.keyInShard(1, 0), nil)
		}
		if c.leader(1).Member().Node == slow {
			t.Errorf("%s still leads, want a node with a fast disk", slow)
		}
	})
}

// setLatency sets the latency between a node and each of the others, in both directions.
func (c *cluster) setLatency(net *memnet.Network, node string, oneWay time.Duration) {
	for _, other := range c.otherNodes(node) {
		net.SetLatency(node, other, oneWay)
		net.SetLatency(other, node, oneWay)
	}
}

// TestAllNodesTurnSlow: no node yields if all links become slow at once, not even the one that notices first.
func TestAllNodesTurnSlow(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.start()
		c.awaitReady()
		// Real nodes do not compare their delays at the same instant.
		for _, name := range c.names {
			c.close(name)
			time.Sleep(1330 * time.Millisecond)
			c.start(name)
			time.Sleep(20 * time.Second)
		}

		before := c.leader(1).Group().Status().Term
		delayAll := func(oneWay, length time.Duration) {
			for _, name := range c.names {
				c.setLatency(net, name, oneWay)
			}
			time.Sleep(length)
		}
		for range 10 {
			delayAll(50*time.Millisecond, 8*time.Second)
			delayAll(100*time.Microsecond, 12100*time.Millisecond)
		}
		if got := c.leader(1).Group().Status().Term - before; got != 0 {
			t.Errorf("got %d elections, want none", got)
		}
	})
}

// TestDrainWhileFasterNodeDeclines: a distant node takes the shard of a drained one, if the close node has just yielded it.
func TestDrainWhileFasterNodeDeclines(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		disks := c.useTestDisks()
		c.start()
		c.awaitReady()
		replicas := c.nodes["n1"].Map().Replicas(1)
		yielded, drained, distant := replicas[0], replicas[1], replicas[2]
		c.setLatency(net, distant, 25*time.Millisecond)
		time.Sleep(20 * time.Second)

		disks[yielded].SetSyncDelay(200 * time.Millisecond)
		c.waitUntil(20*time.Second, func() error {
			c.put(1, c.keyInShard(1, 0), nil)
			return c.checkLeader(1, drained)
		})
		disks[yielded].SetSyncDelay(0)
		time.Sleep(12 * time.Second)

		if _, err := c.nodes[drained].SetDesiredState(t.Context(), []string{drained}, kvdpb.Wish_STATE_DRAINED, false); err != nil {
			t.Fatal(err)
		}
		c.waitUntil(10*time.Second, func() error { return c.checkLeader(1, distant) })
	})
}

// TestSuccessorDeclinesDuringDrain: the leader keeps a shard whose successor has declined it by the time its queue is drained.
func TestSuccessorDeclinesDuringDrain(t *testing.T) {
	withSettledShard(t, "drain", 3, func(t *testing.T, s settledShard) {
		leader, successor := s.byRole[0], s.byRole[1]
		s.disks[leader].SetSyncDelay(gateSync)
		defer s.keepWriting(1, 10)()
		time.Sleep(10 * time.Millisecond)

		term := s.lead.Group().Status().Term
		time.AfterFunc(gateSync-50*time.Millisecond, func() { s.nodes[successor].declineLead.set(declineStopping, true) })
		began := time.Now()
		err := s.nodes[leader].balancer.transferTo(t.Context(), s.lead, successor)
		if err == nil || !strings.Contains(err.Error(), "leadership declined") || time.Since(began) < gateSync/2 {
			t.Errorf("the transfer returned %v after %v, want it declined after the drain", err, time.Since(began))
		}

		s.disks[leader].SetSyncDelay(time.Millisecond)
		s.timePut()
		if got := s.leader(1).Group().Status().Term - term; got != 0 {
			t.Errorf("got %d elections, want none", got)
		}
	})
}

// TestNoRebalanceOverSlowLink: a fast leader keeps a shard while its link to the preferred leader is too slow for a transfer.
func TestNoRebalanceOverSlowLink(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.start()
		c.awaitReady()
		time.Sleep(15 * time.Second)
		replicas := c.nodes["n1"].Map().Replicas(1)
		preferred, other := replicas[0], replicas[1]
		if err := c.leader(1).Group().TransferToNode(t.Context(), other); err != nil {
			t.Fatal(err)
		}
		c.waitUntil(time.Second, func() error { return c.checkLeader(1, other) })

		before := c.leader(1).Group().Status().Term
		net.SetLatency(other, preferred, 800*time.Millisecond)
		time.Sleep(20 * time.Second)
		if got := c.leader(1).Group().Status().Term - before; got != 0 {
			t.Errorf("got %d elections, want none", got)
		}

		net.SetLatency(other, preferred, 100*time.Microsecond)
		c.waitUntil(time.Minute, func() error { return c.checkLeader(1, preferred) })
	})
}

// TestDrainOverSlowLinks: a drained node gives up its shard, even over links that are too slow for rebalancing.
func TestDrainOverSlowLinks(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.configure = func(cfg *Config) {
			cfg.WallClock = virtualWallClock
			cfg.Timing = Timing(timing.ForElectionTimeout(1500 * time.Millisecond))
		}
		c.start()
		c.awaitReady()
		time.Sleep(15 * time.Second)
		for _, name := range c.names {
			c.setLatency(net, name, 160*time.Millisecond)
		}
		time.Sleep(20 * time.Second)

		drained := c.leader(1).Member().Node
		if _, err := c.nodes[drained].SetDesiredState(t.Context(), []string{drained}, kvdpb.Wish_STATE_DRAINED, false); err != nil {
			t.Fatal(err)
		}
		time.Sleep(10 * time.Second)
		if c.leader(1).Member().Node == drained {
			t.Errorf("%s still leads, want another node", drained)
		}
	})
}

func (c *cluster) checkLeader(shard uint32, want string) error {
	if got := c.leader(shard).Member().Node; got != want {
		return fmt.Errorf("%s leads, want %s", got, want)
	}
	return nil
}
