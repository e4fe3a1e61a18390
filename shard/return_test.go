package shard

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestNodeReturns: a node that was away is soon ready after its return, and gets its shards back without failed writes.
func TestNodeReturns(t *testing.T) {
	for _, away := range []time.Duration{10 * time.Second, 20 * time.Second, 10 * time.Minute} {
		t.Run(away.String(), func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) { testNodeReturns(t, c, away) })
		})
	}
}

func testNodeReturns(t *testing.T, c *cluster, away time.Duration) {
	c.start()
	c.awaitReady()
	node := c.nodes["n1"].Map().Replicas(1)[0]
	leads := func() error {
		if leader := c.leader(1).Member().Node; leader != node {
			return fmt.Errorf("shard 1 is led by %s, not %s", leader, node)
		}
		return nil
	}

	c.waitUntil(time.Minute, leads)
	c.close(node)
	time.Sleep(away)
	for i := range 100 {
		c.put(1, c.keyInShard(1, i), []byte("meanwhile"))
	}

	c.start(node)
	back := time.Now()
	var ready, slowest time.Duration
	for i := 0; leads() != nil || ready == 0; i++ {
		began := time.Now()
		c.put(1, c.keyInShard(1, i%100), []byte("again"))
		slowest = max(slowest, time.Since(began))
		if ready == 0 && c.nodes[node].Ready() == nil {
			ready = time.Since(back)
		}
		if time.Since(back) > time.Minute {
			t.Fatalf("not ready, or no leader, a minute after its return (ready after %s)", ready)
		}
		time.Sleep(time.Millisecond)
	}

	if ready > 2*time.Second {
		t.Errorf("it was ready after %s", ready)
	}
	if slowest > 100*time.Millisecond {
		t.Errorf("a write took %s while it came back", slowest)
	}
	t.Logf("ready after %s; leads after %s; the slowest write took %s", ready, time.Since(back), slowest)
}

// TestHandOverWithADeadNode: a leader transfers leadership to a live node, although a dead one has all entries, too.
func TestHandOverWithADeadNode(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		r := c.leader(1)
		dead := slices.DeleteFunc(r.Group().VoterNodes(), func(node string) bool { return node == r.Member().Node })[0]
		c.close(dead)
		time.Sleep(10 * time.Second)
		r = c.leader(1)
		began := time.Now()
		if err := c.nodes[r.Member().Node].handOver(t.Context(), r); err != nil {
			t.Fatal(err)
		}
		c.put(1, c.keyInShard(1, 0), []byte("after"))
		if took := time.Since(began); took >= DefaultTiming.Silence {
			t.Errorf("no writes for %s", took)
		}
	})
}
