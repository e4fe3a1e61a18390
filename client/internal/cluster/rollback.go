package cluster

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/slot"
)

// A cluster whose nodes were all restored from a snapshot keeps its id, but not what the client has learned since the
// snapshot. The client treats it as a replacement. There are two signs: a shard lacks a change that a watch has seen,
// or the cluster's newest map is not the client's and not newer.

// SeenChange returns the revision of the newest change of the shard that a watch has seen, or 0.
func (s *routing) SeenChange() uint64 { return s.seenChange.Load() }

// ObserveChanges records the newest change in a watch response from the node.
func (n *Node) ObserveChanges(resp *kvdpb.WatchResponse) {
	t := n.cluster.table.Load()
	sh := t.shards[resp.Header.GetShard()]
	if sh == nil || t.Nodes[n.id] != n { // the response may be from an earlier era
		return
	}
	storeMax(&sh.seenChange, resp.NewestChange)
	if last := len(resp.Events) - 1; last >= 0 {
		storeMax(&sh.seenChange, resp.Events[last].Kv.GetModRevision())
	}
}

// isSupersededBy reports whether a map, given by its epoch and sum of layouts, is the table's or a later one. Earlier
// releases report no sum, which is 0 then.
func (t *RoutingTable) isSupersededBy(epoch, layoutSum uint64) bool {
	if epoch != t.clusterMap.Epoch {
		return epoch > t.clusterMap.Epoch
	}
	return layoutSum == 0 || layoutSum == t.layoutSum
}

// observeMapAge starts a check for a rollback if nodes return only older maps than the client's for
// Config.AttemptTimeout. A single older map is normal: its node lags behind. The caller holds mu.
func (c *Cluster) observeMapAge(t *RoutingTable, resp *kvdpb.GetMapResponse) {
	switch {
	case t == nil || t.isSupersededBy(resp.Map.Epoch, resp.Layouts):
		c.onlyOlderMapsSince = time.Time{}
	case c.onlyOlderMapsSince.IsZero():
		c.onlyOlderMapsSince = time.Now()
		c.homeNode.Store(nil) // an idle client gets its second opinion from another node
	case time.Since(c.onlyOlderMapsSince) >= c.cfg.AttemptTimeout:
		c.onlyOlderMapsSince = time.Time{}
		c.startRollbackCheck(t, nil)
	}
}

// reportRollback handles the error of a shard that lacks a change which the client has seen in the given era.
func (c *Cluster) reportRollback(era uint32, proof error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if t := c.table.Load(); t.ClusterEra == era {
		c.startRollbackCheck(t, proof)
	}
}

// startRollbackCheck runs checkRollback in the background, unless it is running already. The caller holds mu.
func (c *Cluster) startRollbackCheck(t *RoutingTable, proof error) {
	if c.closed || !c.checkingRollback.CompareAndSwap(false, true) {
		return
	}
	c.running.Go(func() {
		defer c.checkingRollback.Store(false)
		c.checkRollback(t, proof)
	})
}

// checkRollback queries all nodes for the newest map, and starts a new era with it if the cluster was rolled back to
// before the table t. proof is the error of a shard that has shown the rollback already, or nil.
func (c *Cluster) checkRollback(t *RoutingTable, proof error) {
	newest, allResponded := c.fetchNewestMap(t)
	if newest.resp == nil {
		return
	}
	m := newest.resp.Map
	if proof == nil && !t.isRolledBackTo(m, allResponded) {
		return
	}

	c.notifyReplaced()
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed || c.ReplacementCount() != t.ClusterEra {
		return
	}
	c.cfg.Logger.Warn("the cluster was rolled back to an earlier state; failing in-flight operations",
		"old_epoch", t.clusterMap.Epoch, "epoch", m.Epoch, "error", proof)
	c.beginEra(newest.node.dialAddr(), newest.resp)
}

// isRolledBackTo reports whether the results of fetchNewestMap prove that the cluster has lost the table's map.
func (t *RoutingTable) isRolledBackTo(m *kvdpb.ClusterMap, allResponded bool) bool {
	switch {
	case t.isSupersededBy(m.Epoch, kvdpb.SumOfLayouts(m)):
		return false
	case m.FeatureLevel < level.LinearizableMap: // the nodes may lag behind, even all of them after a restart
		return false
	case m.Generation < t.clusterMap.Generation: // nodes that a recovery has given up may come back with a quorum of their own
		return allResponded
	}
	return true
}

// fetchNewestMap returns the newest of the linearizable maps that the nodes of t and the endpoints return, and
// whether all nodes of t have returned one.
func (c *Cluster) fetchNewestMap(t *RoutingTable) (newest nodeMap, allResponded bool) {
	ctx, cancel := context.WithTimeout(c.ctx, c.cfg.AttemptTimeout)
	defer cancel()

	nodes := c.AllNodes()
	responses := make([]*kvdpb.GetMapResponse, len(nodes))
	QueryAll(nodes, func(i int, n *Node) error {
		l, err := n.openLink(ctx)
		if err == nil {
			responses[i], err = l.requestMap(ctx, newestMap)
		}
		return err
	})

	responded := 0
	for i, resp := range responses {
		if resp == nil || resp.Map.ClusterId != t.clusterMap.ClusterId || len(resp.SlotOwners) != slot.Count {
			continue
		}
		if t.Nodes[nodes[i].id] == nodes[i] {
			responded++
		}
		if newest.resp == nil || resp.Map.Epoch > newest.resp.Map.Epoch {
			newest = nodeMap{nodes[i], resp}
		}
	}
	return newest, responded == len(t.Nodes)
}
