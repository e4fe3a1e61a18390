package cluster

import (
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// ClusterID returns the ID of the table's cluster, or "" if t is nil.
func (t *RoutingTable) ClusterID() string {
	if t == nil {
		return ""
	}
	return t.clusterMap.ClusterId
}

// addFenceShards makes a put or delete queue with those that wait for the same locks' shards, so that it delays no other write.
func (c *Cluster) addFenceShards(cl *call, fences []*kvdpb.Fence) {
	table := c.table.Load()
	if len(fences) == 0 || table == nil {
		return
	}

	keyOwner := table.ShardBySlot[cl.targetSlot()]
	ids := make([]uint32, 0, 4)
	for _, f := range fences {
		if owner := table.ShardBySlot[slot.Of(f.Name)]; owner != keyOwner {
			ids = append(ids, table.owners[owner].id)
		}
		cl.approxBytes += len(f.Name) + opOverheadBytes
	}
	if len(ids) > 0 {
		cl.participants = NewShardSet(ids)
	}
}
