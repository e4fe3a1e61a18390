package shard

import (
	"testing"

	"github.com/kvd-io/kvd/shard/meta"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestAllMembersAreTried: while the local replica names a stale leader, retries still reach every member of the shard.
func TestAllMembersAreTried(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		plan := meta.BootstrapPlan{Members: []string{"a", "b", "c", "d"}, Shards: 1, Replicas: 4}
		client := &peerClient{
			replicas:   &c.nodes[c.leader(1).Member().Node].replicas,
			clusterMap: &mapView{LatestMap: meta.NewLatestMap(meta.NewMap(plan.ClusterMap(nil)))},
		}

		tried := make(map[string]bool)
		for tries := range 2 * len(plan.Members) {
			tried[client.likelyLeader(1, tries)] = true
		}
		for _, node := range plan.Members {
			if !tried[node] {
				t.Errorf("tried %v, want %s among them", tried, node)
			}
		}
	})
}
