package cluster

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// otherEndpointsWait is how long a new client waits for the remaining endpoints, which may belong to another cluster,
// after receiving the first map. The first response's latency is added to it. A hung endpoint delays startup by this much.
const otherEndpointsWait = 80 * time.Millisecond

// ErrMixedClusters is exported and documented by package client.
var ErrMixedClusters = errors.New("the endpoints belong to different clusters")

// nodeMap is the cluster map that a node has returned.
type nodeMap struct {
	node *Node
	resp *kvdpb.GetMapResponse
}

// discover fetches the first cluster map from the endpoints, and reports whether it succeeded. It accepts no map while the
// endpoints belong to different clusters, because each client would then write to whichever responds first.
func (c *Cluster) discover(timeout time.Duration) bool {
	start := time.Now()
	responses := make(chan nodeMap, len(c.endpoints)*maxAddressesPerName)
	c.running.Go(func() {
		defer close(responses)
		c.queryEndpoints(c.ctx, timeout, func(m nodeMap) {
			m.node.asEndpoint.clusterID.Store(&m.resp.Map.ClusterId)
			responses <- m
		})
		if t := c.table.Load(); t != nil {
			if err := c.mixedEndpointsErr(); err != nil {
				c.cfg.Logger.Warn("a slow endpoint belongs to another cluster", "using", t.clusterMap.ClusterId, "error", err)
			}
		}
	})

	maps := collectMaps(responses, start)
	if err := c.mixedEndpointsErr(); err != nil {
		c.reachability.mapErr.Store(&err)
		return false
	}

	for _, m := range maps {
		if err := c.applyMap(m.node.dialAddr(), m.resp); err != nil {
			c.reachability.mapErr.Store(&err)
		}
	}
	return c.table.Load() != nil
}

// collectMaps receives responses until the channel is closed, or until the grace period after the first response expires.
func collectMaps(responses <-chan nodeMap, start time.Time) (maps []nodeMap) {
	var timeout <-chan time.Time
	for {
		select {
		case m, ok := <-responses:
			if !ok {
				return maps
			}
			maps = append(maps, m)
			if timeout == nil {
				firstLatency := min(time.Since(start), 4*otherEndpointsWait)
				timeout = time.After(otherEndpointsWait + firstLatency)
			}
		case <-timeout:
			return maps
		}
	}
}

// queryEndpoints requests the map from all addresses of all endpoints concurrently, and calls found for each map, also
// concurrently. It returns when all have responded, failed or timed out.
func (c *Cluster) queryEndpoints(ctx context.Context, timeout time.Duration, found func(nodeMap)) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	var wg sync.WaitGroup
	for _, e := range c.endpoints {
		wg.Go(func() {
			QueryAll(e.resolve(ctx), func(_ int, n *Node) error {
				if resp := c.queryEndpoint(ctx, n); resp != nil {
					found(nodeMap{n, resp})
				}
				return nil
			})
		})
	}
	wg.Wait()
}

// queryEndpoint fetches the map from the node at an endpoint without applying it. It returns nil on failure.
func (c *Cluster) queryEndpoint(ctx context.Context, n *Node) (resp *kvdpb.GetMapResponse) {
	n.asEndpoint.requests.Add(1)
	defer n.asEndpoint.requests.Add(-1)

	ok := c.attemptGetMap(ctx, n, func(l *link) (err error) {
		dials := l.dials()
		resp, err = l.requestMap(ctx, onlyLeaders)
		if err == nil {
			n.asEndpoint.responder.Store(&responder{link: l, dials: dials, clusterID: resp.Map.ClusterId, nodeID: resp.Node})
		}
		if detail, _ := NodeErrorFromStatus(err); detail.GetReason() == kvdpb.Reason_REASON_UNAVAILABLE {
			n.dropLink(l) // the node is not a member, and a load balancer may pick another one next time
		}
		return err
	})
	if !ok && c.table.Load() != nil {
		n.resetConnection() // otherwise gRPC would redial an address that the client does not need
	}
	return resp
}

// responder identifies the process that has responded on an endpoint's link.
type responder struct {
	link              *link
	dials             int // of the link, before the request
	clusterID, nodeID string
}

// passLinkToMember gives an endpoint's link to the member that it leads to, which saves a new client a second handshake and
// verification. It does so only if the link has passed every check that the member's own would have to. t is the client's first
// table, and is not published yet. The caller holds Cluster.mu.
func (n *Node) passLinkToMember(t *RoutingTable) {
	r := n.asEndpoint.responder.Swap(nil)
	if r == nil || r.clusterID != t.clusterMap.ClusterId {
		return
	}
	member := t.Nodes[r.nodeID]
	if member == nil || member.currentLink != nil || !n.connectsLike(member) {
		return
	}

	l := r.link
	n.mu.Lock()
	defer n.mu.Unlock()
	l.mu.Lock()
	defer l.mu.Unlock()
	if n.currentLink != l || l.dialCount != r.dials {
		return
	}

	n.currentLink = nil
	member.currentLink = l
	member.hasSpareLink = true
	member.latency.observeMapRequest(n.cluster, n.recentLatency())
	l.owner.Store(member)
	l.verified = true
	l.recordResponder(r.nodeID)
}

// closeSpareLink closes the link from passLinkToMember, unless it has been used.
func (n *Node) closeSpareLink() {
	var spare *link
	n.mu.Lock()
	if n.hasSpareLink {
		spare, n.currentLink = n.currentLink, nil
		n.hasSpareLink = false
	}
	n.mu.Unlock()
	spare.close()
}

// connectsLike reports whether an endpoint has a member's address. With TLS, it must also have the same host name, because the
// certificate was verified for that name. A proxy's connections depend on the target node, and not only on its address.
func (n *Node) connectsLike(member *Node) bool {
	if n.cluster.proxyNode != nil {
		return false
	}
	return n.addr == member.addr || (n.cluster.tlsConfig() == nil && n.resolvedAddr == member.addr)
}

// mixedEndpointsErr returns ErrMixedClusters if the endpoints reported different clusters during discovery. Each
// endpoint's last response is remembered, so that the client does not pick one cluster while the other is unreachable.
func (c *Cluster) mixedEndpointsErr() error {
	var first *Node
	for _, n := range c.endpointNodes() {
		id := n.asEndpoint.clusterID.Load()
		if id == nil {
			continue // no response yet
		}
		switch {
		case first == nil:
			first = n
		case *id != *first.asEndpoint.clusterID.Load():
			return mixedClustersError(first.String(), *first.asEndpoint.clusterID.Load(), n.String(), *id)
		}
	}
	return nil
}

func mixedClustersError(nodeA, clusterA, nodeB, clusterB string) error {
	return fmt.Errorf("%w: %s is in cluster %s, and %s is in cluster %s: list only the nodes of one cluster "+
		"(a node that is started without --initial-cluster forms a cluster of its own)",
		ErrMixedClusters, nodeA, clusterA, nodeB, clusterB)
}

// CheckEndpoints returns ErrMixedClusters if an endpoint belongs to a different cluster than the node that returned
// expected. It waits for at most Config.AttemptTimeout, and ignores unreachable endpoints.
func (c *Cluster) CheckEndpoints(ctx context.Context, expected *kvdpb.GetMapResponse) (err error) {
	var once sync.Once
	c.queryEndpoints(ctx, c.cfg.AttemptTimeout, func(m nodeMap) {
		if id := m.resp.Map.ClusterId; id != expected.Map.ClusterId {
			once.Do(func() {
				err = mixedClustersError("node "+expected.Node, expected.Map.ClusterId, m.node.String(), id)
			})
		}
	})
	return err
}
