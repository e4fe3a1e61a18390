package shard

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard/consensus"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestNoRemovalByOldMap: the leader of a shard is partitioned from the leader of the meta shard, and does not receive the
// new map, in which n3 stays. It must not remove n3 by its old map.
func TestNoRemovalByOldMap(t *testing.T) {
	inVirtualTimeOn(t, []string{"n1", "n2", "n3", "n4", "n5"}, func(t *testing.T, c *cluster, net *memnet.Network) {
		inner := c.configure
		c.configure = func(cfg *Config) { inner(cfg); cfg.Replicas, cfg.Shards = 3, 4 } // so n5 leads the meta shard
		c.start()
		c.awaitReady()
		c.waitUntil(time.Minute, func() error {
			if meta, shard := c.leader(MetaShard).Member().Node, c.leader(1).Member().Node; meta != "n5" || shard != "n1" {
				return fmt.Errorf("%s leads the meta shard, and %s shard 1", meta, shard)
			}
			return nil
		})

		group := c.leader(1).Group()
		votes := func(node string) (in, votes bool) {
			members := group.Configuration().Members
			i := slices.IndexFunc(members, func(m consensus.Member) bool { return m.ID.Node == node })
			return i >= 0, i >= 0 && members[i].Votes
		}
		replace := func(out, in string) {
			c.editMap(func(m *kvdpb.ClusterMap) {
				if m.Shards[0].Members == nil {
					m.LastReplica++
					m.Shards[0].Members = []*kvdpb.Member{{Node: "n1"}, {Node: "n2"}, {Node: "n3"}, {Node: "n4", Number: m.LastReplica}}
				}
				for _, member := range m.Shards[0].Members {
					member.Leaving = member.Node == out
				}
				m.Wishes = []*kvdpb.Wish{{Node: out, State: kvdpb.Wish_STATE_LEAVING}}
			})
		}

		net.Partition([]string{"n4"}, []string{"n1"})
		replace("n3", "n4")
		c.waitUntil(10*time.Second, func() error {
			if in, _ := votes("n4"); !in {
				return errors.New("n4 is not in the group yet")
			}
			return nil
		})

		net.Partition([]string{"n5"}, []string{"n1"})
		replace("n4", "n3")
		net.Unblock("n1", "n4")
		net.Unblock("n4", "n1")
		for range 100 {
			time.Sleep(100 * time.Millisecond)
			if _, n3 := votes("n3"); !n3 {
				t.Fatal("n3 was removed by an old map")
			}
		}

		net.Heal()
		c.waitUntil(time.Minute, func() error {
			if in, _ := votes("n4"); in {
				return errors.New("n4 is still in the group")
			}
			return nil
		})
	})
}
