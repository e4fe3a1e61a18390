package shard

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard/meta"
	"github.com/kvd-io/kvd/shard/planner"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestGenerations: a cluster is recovered without two nodes, by a map of a new generation that still has one of them.
// When they are back, that one takes over the new map, and the other stays out until an operator keeps it. The two no
// longer support each other.
func TestGenerations(t *testing.T) {
	inVirtualTimeOn(t, []string{"n1", "n2", "n3", "n4", "n5"}, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.start()
		c.awaitReady()
		net.Partition([]string{"n4", "n5"}, []string{"n1", "n2", "n3"})
		time.Sleep(5 * time.Second) // the others have a leader then

		lost := c.nodes["n5"].dir.identityAtStart.Incarnation
		without := func(members []*kvdpb.Member, replicas []string) ([]*kvdpb.Member, []string) {
			members = slices.DeleteFunc(slices.Clone(meta.MembersOrReplicas(members, replicas)), func(m *kvdpb.Member) bool { return m.Node == "n5" })
			return members, slices.DeleteFunc(slices.Clone(replicas), func(node string) bool { return node == "n5" })
		}
		c.editMap(func(m *kvdpb.ClusterMap) {
			m.Generation = 7
			m.Epoch += 1 << 32
			m.LastReplica += 1 << 20
			m.Removed = append(m.Removed, lost)
			planner.RecordRemovedID(m, "n5")
			m.Nodes = slices.DeleteFunc(m.Nodes, func(n *kvdpb.Node) bool { return n.Id == "n5" })
			m.MetaMembers, m.MetaReplicas = without(m.MetaMembers, m.MetaReplicas)
			for _, s := range m.Shards {
				s.Members, s.Replicas = without(s.Members, s.Replicas)
			}
		})
		key := c.keyInShard(1, 0)
		c.put(1, key, []byte("v"))
		net.Heal()

		n4, n5 := c.nodes["n4"], c.nodes["n5"]
		c.waitUntil(10*time.Second, func() error {
			r, _ := n4.Replica(1)
			if v, _, err := r.Store().Get(t.Context(), key, 0); string(v.Value) != "v" {
				return fmt.Errorf("n4 has %q: %w", v.Value, errors.Join(err, n4.Ready()))
			}
			return n4.Ready()
		})

		reportsLost := func(n *Node) func() error {
			return func() error {
				err := n.Ready()
				if len(n.Replicas()) > 0 || err == nil || !strings.Contains(err.Error(), "recovered without it") || !strings.Contains(err.Error(), "kvctl node keep n5") {
					return fmt.Errorf("the lost node has %d replicas: %w", len(n.Replicas()), err)
				}
				return nil
			}
		}
		c.waitUntil(10*time.Second, reportsLost(n5))

		c.close("n4", "n5")
		c.start("n4", "n5")
		n4, n5 = c.nodes["n4"], c.nodes["n5"]
		if got := n4.dir.identityAtStart.Generation; got != 7 {
			t.Errorf("n4 could help nodes of generation %d", got)
		}
		c.waitUntil(10*time.Second, reportsLost(n5))

		if _, err := n4.SetDesiredState(t.Context(), []string{"n5"}, kvdpb.Wish_STATE_UNSPECIFIED, false); err != nil {
			t.Fatal(err)
		}
		c.waitUntil(time.Minute, c.checkSettled)
	})
}

// TestTwoRecoveries: two recoveries started from the same map, and the earlier one has the higher epoch. A node with
// the map of the earlier one adopts the map of the later one. A node with the map of the later one never goes back,
// even if it starts without that map.
func TestTwoRecoveries(t *testing.T) {
	inVirtualTimeOn(t, []string{"n1", "n2", "n3", "n4", "n5"}, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.start()
		c.awaitReady()
		earlier := proto.CloneOf(c.nodes["n1"].Map().ClusterMap)
		earlier.Generation, earlier.Epoch = 5, earlier.Epoch+2<<32
		net.Partition([]string{"n4", "n5"}, []string{"n1", "n2", "n3"})
		time.Sleep(5 * time.Second) // the others have a leader then
		c.editMap(func(m *kvdpb.ClusterMap) { m.Generation, m.Epoch = 7, m.Epoch+1<<32 })
		newest := c.nodes[c.leader(MetaShard).Member().Node].clusterMap
		c.waitUntil(time.Minute, func() error {
			if m, _ := newest.Get(); m.Generation != 7 {
				return errors.New("no node has the map of the later recovery")
			}
			return nil
		})
		later, _ := newest.Get()

		if err := errors.Join(c.nodes["n4"].clusterMap.publish(earlier), c.nodes["n5"].clusterMap.publish(later.ClusterMap)); err != nil {
			t.Fatal(err)
		}
		c.close("n5")
		c.start("n5")
		n5 := c.nodes["n5"]
		if err := n5.clusterMap.publish(earlier); err != nil || n5.Map().Generation == 5 {
			t.Errorf("n5 goes back to generation %d: %v", n5.Map().Generation, err)
		}
		waits, err := n5.joiner.joinCluster(t.Context(), new(bootstrapSearch), earlier.ClusterId,
			[]nodeResponse{{Founder: meta.Founder{Node: "n4"}, clusterID: earlier.ClusterId}})
		if err != nil || !strings.Contains(waits, "before the last recovery") {
			t.Errorf("n4 lets n5 into the cluster of the earlier recovery: %s, %v", waits, err)
		}

		net.Heal()
		c.waitUntil(time.Minute, func() error {
			for name, n := range c.nodes {
				if got := n.Map().Generation; got != 7 {
					return fmt.Errorf("%s has a map of generation %d: %w", name, got, n.Ready())
				}
			}
			return nil
		})
		c.awaitReady()
	})
}
