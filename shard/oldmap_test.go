package shard

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestReturnAmongNewcomers: while a node was away, the others were replaced, one by a new node and one by the same node
// with an empty disk. Then two more fail, and the group needs the vote of the returning node, which has never had
// contact with the remaining voters.
func TestReturnAmongNewcomers(t *testing.T) {
	inVirtualTimeOn(t, []string{"n1", "n2", "n3", "n4", "n5"}, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		c.close("n5")

		c.addNode("n6")
		c.start("n6")
		c.waitUntil(time.Minute, c.nodes["n6"].checkInMap)
		if _, err := c.nodes["n6"].SetDesiredState(t.Context(), []string{"n1"}, kvdpb.Wish_STATE_LEAVING, false); err != nil {
			t.Fatal(err)
		}
		c.waitUntil(time.Minute, func() error { return c.checkRemoved("n1") })
		c.close("n1", "n2")
		c.emptyDataDir("n2")
		c.start("n2")
		c.waitUntil(time.Minute, c.checkSettled)

		key := c.keyInShard(1, 0)
		c.put(1, key, []byte("v"))
		c.crash("n3")
		c.crash("n4")
		c.start("n5")

		c.waitUntil(time.Minute, func() error {
			for shard := range uint32(3) {
				led := false
				for _, n := range c.runningNodes() {
					r, ok := n.Replica(shard)
					led = led || (ok && r.IsLeader())
				}
				if !led {
					return fmt.Errorf("shard %d has no leader although three of five voters live: %w", shard, errors.Join(c.nodes["n5"].Ready(), c.nodes["n6"].Ready()))
				}
			}
			return nil
		})
		if got := c.get(1, key); got != "v" {
			t.Errorf("read %q", got)
		}
	})
}

// TestStopWithNewerMap: a node receives a newer map from a peer, deletes a replica because of it, and stops before its
// own replica of the meta shard has that map. It still starts.
func TestStopWithNewerMap(t *testing.T) {
	for _, successor := range []string{"n3", "n4"} {
		withFourNodes(t, false /* manual */, func(t *testing.T, c *cluster, net *memnet.Network) {
			c.waitUntil(time.Minute, c.checkSettled)

			n3 := c.nodes["n3"]
			old, _ := n3.Replica(1)
			net.Partition([]string{"n3"}, c.otherNodes("n3"))
			time.Sleep(5 * time.Second) // the others have a leader then
			c.editMap(func(m *kvdpb.ClusterMap) {
				m.LastReplica++
				m.Shards[0].Members = []*kvdpb.Member{{Node: "n1"}, {Node: "n2"}, {Node: successor, Number: m.LastReplica}}
			})
			newest := c.nodes[c.leader(MetaShard).Member().Node].clusterMap
			c.waitUntil(time.Minute, func() error {
				if m, _ := newest.Get(); m.LastReplica == n3.Map().LastReplica {
					return errors.New("no node has the new map")
				}
				return nil
			})

			m, _ := newest.Get()
			if err := n3.clusterMap.publish(m.ClusterMap); err != nil {
				t.Fatal(err)
			}
			c.waitUntil(time.Minute, func() error {
				if now, ok := n3.Replica(1); now == old || ok != (successor == "n3") {
					return errors.New("n3 goes by the old map")
				}
				return nil
			})

			c.close("n3")
			c.start("n3")
			net.Heal()
			c.waitUntil(time.Minute, c.checkSettled)
		})
	}
}
