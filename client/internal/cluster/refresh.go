package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/backoff"
	"github.com/kvd-io/kvd/internal/invariant"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// The cluster map lists the nodes, the replicas of each shard and the owner of each slot. Its version is the epoch. The client
// keeps its copy, and the shards' leaders, up to date with three kinds of request:
//
//   - A poll requests the epoch and the leaders from one node. Polls are periodic, or prompted by an overdue response.
//   - A refresh requests the same from several nodes, typically after a failed attempt or poll. refreshLoop runs one at a time,
//     so any number of failing operations share it.
//   - A download fetches the map from a node that has reported a newer epoch (see download.go).
//
// All responses go through applyMap. It installs a map only if its epoch is higher, and a leader only if its Raft term is not
// lower, so a lagging node cannot set the client back. replaced.go and rollback.go handle the exceptions.

// How the client keeps its cluster map up to date.
const (
	// refreshFanout is how many nodes are queried for the map concurrently.
	refreshFanout = 5
	// minRefreshInterval is the minimum delay between refreshes.
	minRefreshInterval = 50 * time.Millisecond
	// moreResponsesWait is how long a refresh waits for more responses after the first one, which may be the stale map of a
	// partitioned node.
	moreResponsesWait = 30 * time.Millisecond
	// tickTolerance is the number of ticks by which the tick counter may lag behind a wall-clock timeout.
	tickTolerance = 2
)

// refreshSignals is how other goroutines tell refreshLoop when to run, and how long to back off. They set the flags, which are
// independent of each other, and refreshLoop clears them.
type refreshSignals struct {
	requested chan struct{} // capacity 1
	// gotMap is set when a node of the client's cluster returns its map, even after the refresh has timed out. The next refresh
	// then counts as successful.
	gotMap atomic.Bool
	// sawChange is set when a response has a new epoch or term. The next successful refresh then resets the backoff.
	sawChange atomic.Bool
}

// requestRefresh makes refreshLoop fetch the map soon.
func (c *Cluster) requestRefresh() {
	notify.Wake(c.refresh.requested)
}

// nodeMapRequests limits the map requests to one node. A query, which is a poll or the node's part of a refresh, may run
// alongside a download, but not alongside another query.
type nodeMapRequests struct {
	querying    atomic.Bool
	polledAt    atomic.Int64 // when the last poll began, in nanoseconds since Cluster.started; refreshes do not count
	downloading atomic.Bool  // stays set during the backoff after a failed download
}

// tryBeginQuery reports whether a query may start. If so, the caller must call endQuery.
func (m *nodeMapRequests) tryBeginQuery() bool { return m.querying.CompareAndSwap(false, true) }

func (m *nodeMapRequests) endQuery() { m.querying.Store(false) }

// tryBeginDownload reports whether a download from this node may start. If so, the caller must call endDownload.
func (m *nodeMapRequests) tryBeginDownload() bool { return m.downloading.CompareAndSwap(false, true) }

func (m *nodeMapRequests) endDownload() { m.downloading.Store(false) }

// poll requests the node's epoch and leaders in the background, unless such a request is in progress. If the node does
// not return them, a refresh follows.
func (n *Node) poll() {
	c := n.cluster
	if !n.mapRequests.tryBeginQuery() {
		return
	}

	n.mapRequests.polledAt.Store(int64(time.Since(c.started)))
	started := n.Go(func() {
		ok := c.fetchMap(n, onlyLeaders, c.MaxAttemptTimeout())
		n.mapRequests.endQuery()
		if !ok {
			c.homeNode.CompareAndSwap(n, nil)
			c.requestRefresh()
		}
	})
	if !started {
		n.mapRequests.endQuery()
	}
}

// pollReplicas polls the nodes with a replica of the shard, each at most once per interval.
func (s *routing) pollReplicas(interval time.Duration) {
	for _, r := range *s.replicas.Load() {
		n := r.Node
		sincePoll := time.Since(n.cluster.started) - time.Duration(n.mapRequests.polledAt.Load())
		if sincePoll >= interval {
			n.poll()
		}
	}
}

// pollOtherReplica queries one replica other than the suspect for the shard's leader, round-robin. It adds the node to
// polled, unless that already contains a replica: one response covers all shards of a node.
func (s *routing) pollOtherReplica(suspect *Node, polled []*Node) []*Node {
	var next *Node
	replicas := *s.replicas.Load()
	for _, i := range rand.Perm(len(replicas)) {
		n := replicas[i].Node
		if slices.Contains(polled, n) {
			return polled
		}
		if n == suspect || n.mapRequests.querying.Load() || n.latency.isBusy(n.cluster) {
			continue
		}
		if next == nil || n.mapRequests.polledAt.Load() < next.mapRequests.polledAt.Load() {
			next = n
		}
	}
	if next == nil {
		return polled
	}

	next.poll()
	return append(polled, next)
}

// refreshLoop refreshes the leaders and the map on request, until the client is closed. It backs off while refreshes fail
// or find no changes.
func (c *Cluster) refreshLoop() {
	unchangedBackoff := backoff.Policy{Min: minRefreshInterval, Max: max(3*c.cfg.AttemptTimeout, minRefreshInterval)}
	failureBackoff := backoff.Policy{Min: minRefreshInterval, Max: c.cfg.AttemptTimeout}
	var wait, outageStart time.Duration
	failures := 0 // number of failed refreshes in a row
	for {
		idleSince := time.Now()
		select {
		case <-c.refresh.requested:
		case <-c.ctx.Done():
			return
		}

		began := time.Since(c.started)
		if failures == 0 {
			outageStart = began
			c.refresh.gotMap.Store(false)
		}
		if time.Since(idleSince) > unchangedBackoff.Max {
			wait = 0
		}

		// A busy cluster may take longer to respond, for example when all its clients start simultaneously.
		timeout := c.cfg.AttemptTimeout << min(failures, maxTimeoutDoublings)
		c.reachability.beginRefresh()
		gotLateResponse := failures > 0 && c.refresh.gotMap.Load()
		refreshed := gotLateResponse || c.refreshOnce(timeout) || c.checkReplaced(outageStart)
		if refreshed {
			if c.refresh.sawChange.Swap(false) {
				wait = 0
			}
			failures = 0
			c.reachability.recordSuccess()
			c.outageLog.End()
			wait = unchangedBackoff.Next(wait)
		} else {
			failures++
			c.reachability.recordFailure(began, c.permanentEndpointsErr())
			c.outageLog.Begin(c.started.Add(began))
			wait = failureBackoff.Next(wait)
			c.resolveEndpoints()
			c.requestRefresh()
		}

		if notify.Pause(c.ctx, backoff.Jitter(wait)) != nil {
			return
		}
	}
}

// refreshOnce queries up to refreshFanout nodes for their epochs and leaders, and reports whether one of them responded in
// time.
func (c *Cluster) refreshOnce(timeout time.Duration) bool {
	if c.table.Load() == nil {
		return c.discover(timeout)
	}

	nodes := c.nodesToQuery()
	rand.Shuffle(len(nodes), func(i, j int) { nodes[i], nodes[j] = nodes[j], nodes[i] })
	results := make(chan bool, refreshFanout)
	queried := 0
	refreshed := false
	for _, n := range nodes {
		if queried == refreshFanout {
			break
		}
		if n.latency.isBusy(c) {
			refreshed = true
			continue
		}
		if !n.mapRequests.tryBeginQuery() {
			continue // an earlier refresh is still in flight
		}
		queried++
		c.running.Go(func() {
			defer n.mapRequests.endQuery()
			results <- c.fetchMap(n, onlyLeaders, timeout)
		})
	}

	timer := time.NewTimer(timeout)
	defer timer.Stop()
	for range queried {
		select {
		case ok := <-results:
			if ok && !refreshed {
				refreshed = true
				timer.Reset(moreResponsesWait)
			}
		case <-timer.C:
			return refreshed
		case <-c.ctx.Done():
			return refreshed
		}
	}
	return refreshed
}

// nodesToQuery returns the nodes in the map. If none of them responded to the last refresh, it adds the endpoints at other
// addresses.
func (c *Cluster) nodesToQuery() []*Node {
	t := c.table.Load()
	nodes := make([]*Node, 0, len(t.Nodes))
	for _, n := range t.Nodes {
		nodes = append(nodes, n)
	}
	if !c.reachability.refreshFailing.Load() {
		return nodes
	}

	for _, endpoint := range c.endpointNodes() {
		if !slices.ContainsFunc(nodes, func(n *Node) bool { return n.dialAddr() == endpoint.dialAddr() }) {
			nodes = append(nodes, endpoint)
		}
	}
	return nodes
}

// fetchMap requests the map from one node, and reports whether it returned a map of the client's cluster. The timeout
// applies to connecting. The request gets longer, because on a busy node the next one would only queue up behind it.
func (c *Cluster) fetchMap(n *Node, query mapQuery, timeout time.Duration) bool {
	// The request often follows the failure of another link, whose cause may have silently broken a spare one too.
	n.closeSpareLink()

	ctx, cancel := context.WithTimeout(c.ctx, timeout)
	defer cancel()
	return c.attemptGetMap(ctx, n, func(l *link) error {
		if query == onlyLeaders && !l.isVerified() {
			return l.verify(c.ctx)
		}
		return l.probeMap(query, c.MaxAttemptTimeout()+3*n.recentLatency())
	})
}

// attemptGetMap connects to a node, calls getMap, and reports whether both succeeded. It records the error for failFast.
func (c *Cluster) attemptGetMap(ctx context.Context, n *Node, getMap func(*link) error) bool {
	l, err := n.openLink(ctx)
	if err == nil {
		began := c.tick.Load()
		err = getMap(l)
		timedOut := err != nil && ctx.Err() != nil
		if timedOut && l.isDead(c.tick.Load()+tickTolerance, began) {
			n.closeDeadLink(l)
		}
		// Behind a load balancer, a new connection may lead to the client's own cluster.
		if errors.Is(err, ErrOtherCluster) && !l.isVerified() {
			n.resetConnection()
		}
	}

	detail, _ := NodeErrorFromStatus(err)
	if detail != nil || errors.Is(err, ErrOtherCluster) {
		c.reachability.gotReply.Store(true)
	}
	if detail != nil {
		if o := c.NodeOutcome(detail); o.Decision == Final {
			err = &rejectedError{o.Err}
			if l != nil { // nil if a relay has rejected the client
				l.setConnectErr(err)
			}
		}
	}

	if err != nil && c.ctx.Err() == nil {
		c.reachability.mapErr.Store(&err)
		c.outageLog.RecordError(err)
		c.cfg.Logger.Debug("failed to fetch the cluster map", "node", n.id, "addr", n.addr, "error", err)
	}
	return err == nil
}

// applyMap merges the map and the leaders that the node at addr has returned. The error is ErrOtherCluster if the map
// belongs to another cluster.
func (c *Cluster) applyMap(addr string, resp *kvdpb.GetMapResponse) error {
	m := resp.GetMap()
	if m == nil || m.Epoch == 0 {
		return errNodeWithoutMap
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed {
		return ErrClosed
	}

	t := c.table.Load()
	if t != nil && t.clusterMap.ClusterId != m.ClusterId {
		if len(resp.SlotOwners) == slot.Count {
			c.foreignMaps[addr] = resp
		}
		return fmt.Errorf("%w: node %s belongs to cluster %s, not %s",
			ErrOtherCluster, resp.Node, m.ClusterId, t.clusterMap.ClusterId)
	}

	clear(c.foreignMaps)
	c.refresh.gotMap.Store(t != nil)
	c.observeMapAge(t, resp)
	return c.updateTable(t, addr, resp)
}

// updateTable replaces table, which may be nil, if the response from addr contains a newer map. It always records the
// leaders in the response. The caller holds mu.
func (c *Cluster) updateTable(table *RoutingTable, addr string, resp *kvdpb.GetMapResponse) error {
	m := resp.Map
	leadersOnly := len(m.Nodes) == 0
	keepTable := table != nil && (leadersOnly || m.Epoch <= table.clusterMap.Epoch)
	switch {
	case keepTable:
		c.observeRevision(resp.Header.GetRevision())
		c.recordLeaders(table, resp)
	case len(resp.SlotOwners) != slot.Count:
		return fmt.Errorf("%w: the node returned a cluster map without slot owners", ErrUnavailable)
	default:
		table = c.buildTable(table, addr, m, resp.SlotOwners)
		table.ownersHash = resp.OwnersHash
		// Do this before publishing the table: operations that see it need a revision, and would have to guess the leaders.
		c.observeRevision(resp.Header.GetRevision())
		c.recordLeaders(table, resp)
		c.publishTable(table)
	}
	return nil
}

// recordLeaders records the leaders that a response names. The caller holds mu.
func (c *Cluster) recordLeaders(table *RoutingTable, resp *kvdpb.GetMapResponse) {
	tick := c.tick.Load()
	for _, l := range resp.Leaders {
		sh := table.shards[l.Shard]
		n := table.Nodes[l.Node]
		if sh == nil || n == nil {
			continue
		}
		if newTerm := sh.recordLeader(n, l.Term, tick); newTerm {
			c.refresh.sawChange.Store(true)
		}
	}
}

// publishTable makes operations use the table, and wakes those that wait for a map. The caller holds mu.
func (c *Cluster) publishTable(table *RoutingTable) {
	c.assertMayPublish(table)
	first := c.table.Load() == nil
	for _, n := range c.endpointNodes() {
		if n.asEndpoint.requests.Load() > 0 {
			continue
		}
		if first {
			n.passLinkToMember(table)
		}
		n.resetConnection() // the nodes in the map supersede the endpoints
	}

	c.table.Store(table)
	c.cfg.Logger.Info("cluster map", "epoch", table.clusterMap.Epoch, "nodes", len(table.Nodes), "shards", len(table.shards))
	if first {
		close(c.firstMapReceived)
	}
	c.refresh.sawChange.Store(true)
	c.mapChanged.Notify()
}

// assertMayPublish asserts that table may replace the current one. The caller holds mu.
func (c *Cluster) assertMayPublish(table *RoutingTable) {
	if !invariant.Enabled {
		return
	}
	switch old := c.table.Load(); {
	case old == nil:
	case old.ClusterEra == table.ClusterEra:
		invariant.Check(old.clusterMap.Epoch < table.clusterMap.Epoch, "C7: within an era, each map has a higher epoch")
	default:
		for _, n := range old.Nodes {
			n.mu.Lock()
			closed := n.closed
			n.mu.Unlock()
			invariant.Check(closed, "C8: the nodes of an old era are closed before the new map is used")
		}
	}
}

// buildTable returns the table for the map m, which the node at addr has returned. It keeps the nodes and shards of
// the old table that are still in the map, and closes the other nodes. The caller holds mu.
func (c *Cluster) buildTable(old *RoutingTable, addr string, m *kvdpb.ClusterMap, owners []uint32) *RoutingTable {
	t := &RoutingTable{
		clusterMap:  m,
		clusterHash: kvdpb.ClusterHash(m.ClusterId),
		layoutSum:   kvdpb.SumOfLayouts(m),
		ClusterEra:  c.era,
		shards:      make(map[uint32]*Shard, len(m.Shards)),
		Nodes:       make(map[string]*Node, len(m.Nodes)),
		ShardBySlot: new([slot.Count]uint16),
	}

	c.fillNodes(t, old, addr)
	c.fillShards(t, old)
	t.indexSlots(owners)

	if old != nil {
		for id, n := range old.Nodes {
			if t.Nodes[id] != n {
				n.close()
			}
		}
	}
	return t
}

// fillNodes fills t.Nodes. A node whose address is unchanged is taken from old, which may be nil, and so keeps its connection.
func (c *Cluster) fillNodes(t, old *RoutingTable, addr string) {
	for _, member := range t.clusterMap.Nodes {
		if member.ClientAddr == "" {
			continue // the node has not joined yet
		}
		if old != nil {
			if n := old.Nodes[member.Id]; n != nil && n.mapAddr == member.ClientAddr {
				n.reads.zone.Store(&member.Zone)
				t.Nodes[member.Id] = n
				continue
			}
		}
		n := c.newNode(member.Id, withIPv6Zone(addr, member.ClientAddr))
		n.mapAddr = member.ClientAddr
		n.reads.zone.Store(&member.Zone)
		t.Nodes[member.Id] = n
	}
}

// fillShards fills t.shards, after fillNodes. A shard that is also in old keeps its routing state, with updated replicas.
func (c *Cluster) fillShards(t, old *RoutingTable) {
	for _, mapShard := range t.clusterMap.Shards {
		var sh *Shard
		if old != nil {
			sh = old.shards[mapShard.Id]
		}
		if sh == nil {
			sh = &Shard{
				ID:             mapShard.Id,
				ClusterEra:     t.ClusterEra,
				LayoutRevision: mapShard.Layout,
				routing:        new(routing),
			}
			sh.nextReadIndex.Store(c.readOffset + mapShard.Id)
		}
		if sh.LayoutRevision != mapShard.Layout {
			// Running operations keep the old Shard, so that nodes can detect their outdated layout.
			sh = &Shard{
				ID:             mapShard.Id,
				ClusterEra:     t.ClusterEra,
				LayoutRevision: mapShard.Layout,
				routing:        sh.routing,
			}
		}

		replicas := make([]*Replica, 0, len(mapShard.Replicas))
		for _, id := range mapShard.Replicas {
			if n := t.Nodes[id]; n != nil {
				replicas = append(replicas, n.newReplica(sh))
			}
		}
		sh.replicas.Store(&replicas)
		if l := sh.leader.Load(); l != nil && t.Nodes[l.Node.id] != l.Node {
			sh.leader.Store(nil)
		}
		t.shards[mapShard.Id] = sh
	}
}

// indexSlots builds the lookups between slots and shards, and the list of slot moves, after fillShards.
func (t *RoutingTable) indexSlots(ownerIDs []uint32) {
	t.SlotsByShard = make(map[*Shard]*slot.Set, len(t.shards))
	indexes := make(map[uint32]uint16, len(t.shards))
	for s, id := range ownerIDs {
		index, ok := indexes[id]
		if !ok {
			index = uint16(len(t.owners))
			indexes[id] = index
			t.owners = append(t.owners, slotOwner{id, t.shards[id]})
		}
		t.ShardBySlot[s] = index

		sh := t.owners[index].shard
		if sh == nil {
			continue
		}
		owned := t.SlotsByShard[sh]
		if owned == nil {
			owned = new(slot.Set)
			t.SlotsByShard[sh] = owned
			t.ShardsWithSlots = append(t.ShardsWithSlots, sh)
		}
		owned.Add(uint16(s))
	}

	for _, move := range t.clusterMap.Moves {
		set, err := slot.ParseSet(move.Slots)
		from, to := t.shards[move.From], t.shards[move.To]
		if err == nil && from != nil && to != nil {
			t.slotMoves = append(t.slotMoves, slotMove{set, from, to})
		}
	}
	slices.SortFunc(t.ShardsWithSlots, func(a, b *Shard) int { return cmp.Compare(a.ID, b.ID) })
}

// withIPv6Zone returns addr with the IPv6 zone that a link-local address needs. A zone names a network interface of this
// host, so it cannot come from the cluster map. It is taken from source, the address of the node that returned the map.
func withIPv6Zone(source, addr string) string {
	host, port, err := net.SplitHostPort(addr)
	ip, ipErr := netip.ParseAddr(host)
	needsZone := ipErr == nil && ip.Is6() && ip.IsLinkLocalUnicast()
	if err != nil || !needsZone {
		return addr
	}

	host, _, _ = net.SplitHostPort(source)
	from, err := netip.ParseAddr(host)
	if err != nil || from.Zone() == "" {
		return addr
	}
	return net.JoinHostPort(ip.WithZone(from.Zone()).String(), port)
}
