package cluster

import (
	"fmt"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// An operator may replace a cluster with a new one at the same addresses, for example to restore a backup. The client should
// follow, but must not write to an unrelated cluster that has merely inherited an address. It switches as follows:
//
//  1. applyMap collects the maps with another cluster ID in foreignMaps. Any map of the client's own cluster clears them.
//  2. After a failed refresh, checkReplaced looks for another cluster at a majority of the addresses.
//  3. It discards that evidence and queries all nodes and endpoints again. If the own cluster responds, nothing changes.
//  4. If the majority is confirmed, switchCluster runs the OnReplaced callbacks and begins a new era. The callbacks run
//     without mu, so it checks the majority once more after them.
//
// A majority at a single address proves nothing, because that may be a load balancer in front of both clusters. The client then
// keeps its cluster, and fails operations with ErrMixedClusters until that responds again.
//
// Operations of an earlier era fail instead of retrying, because their revisions, lease IDs and deduplication records belong
// to the old cluster.

// minOutageForReplacement is how long the client's cluster must be unreachable before the client trusts its configured
// endpoints alone. If most of them belong to another cluster then, that one has replaced the client's.
const minOutageForReplacement = 10 * time.Second

// minReplacementAddrs is at how many different addresses another cluster must respond before the client switches to it.
const minReplacementAddrs = 2

// soleAddressProbes is how many new connections to the client's only address must all lead to another cluster before operations fail.
const soleAddressProbes = 16

// pastEras holds the highest revisions that the client knew in earlier eras. Both are 0 in the first era. A rollback raises only
// revision, and a replacement raises both.
type pastEras struct {
	revision         atomic.Uint64 // see Cluster.EraRevision
	replacedRevision atomic.Uint64 // see Cluster.FormerRevision
}

// OnReplaced registers f, which is called whenever another cluster replaces this one, before any operation begins on
// the new cluster. Calling stop unregisters f.
func (c *Cluster) OnReplaced(f func()) (stop func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	key := &f
	c.onReplaced[key] = f
	return func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		delete(c.onReplaced, key)
	}
}

// Era returns the number of times the client's cluster was replaced. An operation fails
// with ErrClusterReplaced if the era changes while it runs.
func (c *Cluster) Era() uint32 {
	if t := c.table.Load(); t != nil {
		return t.ClusterEra
	}
	return 0
}

// checkReplaced checks whether another cluster has replaced the client's, which has been unreachable since outageStart. It
// reports whether the client has a working map again: the new cluster's, or its own cluster's if a node responds after
// all.
func (c *Cluster) checkReplaced(outageStart time.Duration) bool {
	byEndpoints := time.Since(c.started)-outageStart >= minOutageForReplacement
	c.mu.Lock()
	_, resp := c.findReplacementMap(byEndpoints, 1 /* minAddrs */)
	if resp != nil {
		clear(c.foreignMaps) // some may be outdated; ownClusterResponds collects them again
	}
	c.mu.Unlock()
	if resp == nil {
		return false
	}

	// If the nodes of the client's cluster have moved, another cluster may have their old addresses. Then the
	// endpoints still lead to the client's own cluster.
	for range c.replacementProbes() {
		if c.ownClusterResponds() {
			return true
		}
	}
	if c.switchCluster(byEndpoints) {
		return true
	}
	c.recordMixedAddress(byEndpoints)
	return false
}

// recordMixedAddress makes operations fail if another cluster has a majority that switchCluster has not accepted.
func (c *Cluster) recordMixedAddress(byEndpoints bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	addr, resp := c.findReplacementMap(byEndpoints, 1 /* minAddrs */)
	if resp == nil {
		return
	}

	err := permanentError(fmt.Errorf("%w: %s has led to cluster %s, and now leads to %s: put only one cluster behind an address, "+
		"or create a new client if the cluster was replaced", ErrMixedClusters, addr, c.table.Load().ClusterID(), resp.Map.ClusterId))
	c.reachability.mixedErr.Store(&err)
}

// replacementProbes returns how often the client looks for its own cluster before it switches to another one, or fails.
func (c *Cluster) replacementProbes() int {
	nodes := c.AllNodes()
	hasSeveralAddrs := slices.ContainsFunc(nodes, func(n *Node) bool { return n.addr != nodes[0].addr })
	if hasSeveralAddrs || c.reachability.mixedErr.Load() != nil {
		return 1
	}
	return soleAddressProbes
}

// switchCluster switches to the cluster that findReplacementMap returns, and reports whether there was one.
func (c *Cluster) switchCluster(byEndpoints bool) bool {
	c.mu.Lock()
	_, resp := c.findReplacementMap(byEndpoints, minReplacementAddrs)
	c.mu.Unlock()
	if resp == nil {
		return false
	}

	c.notifyReplaced()
	c.mu.Lock()
	old := c.table.Load()
	addr, resp := c.findReplacementMap(byEndpoints, minReplacementAddrs)
	if resp == nil || c.closed { // a node of the client's own cluster has responded in the meantime
		c.mu.Unlock()
		return false
	}

	c.cfg.Logger.Warn("the cluster was replaced; switching to the new one and failing in-flight operations",
		"was", old.clusterMap.ClusterId, "is", resp.Map.ClusterId, "node", resp.Node)
	storeMax(&c.pastEras.replacedRevision, max(c.revision.Load(), c.readRevision.Load()))
	c.beginEra(addr, resp)
	c.mu.Unlock()
	return true
}

// notifyReplaced calls the functions that OnReplaced has registered.
func (c *Cluster) notifyReplaced() {
	c.mu.Lock()
	callbacks := slices.Collect(maps.Values(c.onReplaced))
	c.mu.Unlock()
	for _, f := range callbacks {
		f()
	}
}

// beginEra discards the client's cluster state and installs the complete map that the node at addr returned. In-flight
// operations fail with ErrClusterReplaced. The caller holds mu.
func (c *Cluster) beginEra(addr string, resp *kvdpb.GetMapResponse) {
	storeMax(&c.pastEras.revision, max(c.revision.Load(), c.readRevision.Load()))
	c.revision.Store(max(resp.Header.GetRevision(), 1))
	c.readRevision.Store(0)
	c.era++
	c.rollback.onlyOlderMapsSince = time.Time{}
	clear(c.foreignMaps)

	for _, n := range c.table.Load().Nodes {
		// Close the nodes first: with the new table, they would connect to the processes of the new cluster.
		n.close()
	}
	_ = c.updateTable(nil /* table */, addr, resp) // cannot fail for a complete map
}

// ownClusterResponds requests the map from all nodes and endpoints, and reports whether a member of the client's own
// cluster responded.
func (c *Cluster) ownClusterResponds() bool {
	var responded atomic.Bool
	QueryAll(c.AllNodes(), func(_ int, n *Node) error {
		if c.fetchMap(n, onlyLeaders, c.cfg.AttemptTimeout) {
			responded.Store(true)
		}
		return nil
	})
	return responded.Load()
}

// findReplacementMap returns the map of another cluster that occupies a majority of the node addresses or, if byEndpoints
// is set, of the endpoint addresses. A minority may be a misconfiguration, and the client must not write to another
// cluster just because its own is unreachable. The majority must have minAddrs different addresses. The caller holds mu.
func (c *Cluster) findReplacementMap(byEndpoints bool, minAddrs int) (addr string, resp *kvdpb.GetMapResponse) {
	t := c.table.Load()
	if t == nil || len(c.foreignMaps) == 0 {
		return "", nil
	}

	var nodeAddrs []string
	for _, n := range t.Nodes {
		if n.hasTrustedAddr() {
			nodeAddrs = append(nodeAddrs, n.addr)
		}
	}
	addr, resp = c.majorityMap(nodeAddrs, len(t.Nodes), minAddrs)
	if resp != nil || !byEndpoints {
		return addr, resp
	}

	endpointAddrs := c.endpointAddrs()
	return c.majorityMap(endpointAddrs, len(endpointAddrs), minAddrs)
}

// majorityMap looks for another cluster that has responded at more than total/2 of addrs, and at minAddrs different ones. It
// returns the newest map in that majority and its address, or a nil map if there is no such cluster. The caller holds mu.
func (c *Cluster) majorityMap(addrs []string, total, minAddrs int) (string, *kvdpb.GetMapResponse) {
	found := make(map[string][]string) // addresses, by cluster ID
	newest := make(map[string]string)  // address with the newest map, by cluster ID
	for _, addr := range addrs {
		resp := c.foreignMaps[addr]
		if resp == nil {
			continue
		}
		id := resp.Map.ClusterId
		found[id] = append(found[id], addr)
		if len(found[id]) == 1 || c.foreignMaps[newest[id]].Map.Epoch < resp.Map.Epoch {
			newest[id] = addr
		}
		different := slices.Compact(slices.Sorted(slices.Values(found[id])))
		if 2*len(found[id]) > total && len(different) >= minAddrs {
			return newest[id], c.foreignMaps[newest[id]]
		}
	}
	return "", nil
}
