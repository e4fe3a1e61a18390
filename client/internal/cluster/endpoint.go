package cluster

import (
	"context"
	"net"
	"net/netip"
	"slices"
	"sync/atomic"
)

// maxAddressesPerName is how many addresses of a DNS name the client uses at a time.
const maxAddressesPerName = 16

// LookupFunc returns the IP addresses of a host, as net.Resolver.LookupHost does.
type LookupFunc func(ctx context.Context, host string) ([]string, error)

// endpoint is a client address in Config.Endpoints. A DNS name may resolve to several nodes, some of which may be hung or
// not yet members, so each address gets its own Node.
type endpoint struct {
	cluster *Cluster
	addr    string
	isName  bool // the client resolves the host; otherwise Config.Dial gets addr as it is

	// nodes holds one Node per address. Until a lookup succeeds, it holds a single Node that dials addr and thereby surfaces
	// the DNS error. Writers hold Cluster.mu.
	nodes atomic.Pointer[[]*Node]
	// lookupDone is closed when the current lookup finishes. It is nil between lookups, and guarded by Cluster.mu.
	lookupDone chan struct{}
}

// endpointState is the state of a Node that stands for an endpoint. It is never read for a member of the cluster map.
type endpointState struct {
	// clusterID is the cluster that the endpoint last reported during discovery, or nil if it never responded.
	clusterID atomic.Pointer[string]
	// responder is the process that last returned a map to queryEndpoint, or nil.
	responder atomic.Pointer[responder]
	// requests counts the queryEndpoint calls and relays in progress. While there are any, a new map leaves the connection open.
	requests atomic.Int32
}

func (c *Cluster) newEndpoint(addr string) *endpoint {
	host, _, _ := net.SplitHostPort(addr)
	_, parseErr := netip.ParseAddr(host)
	isDNSName := host != "" && parseErr != nil
	e := &endpoint{cluster: c, addr: addr, isName: isDNSName && c.lookupHost != nil}
	e.nodes.Store(&[]*Node{c.newNode("" /* id */, addr)})
	return e
}

// endpointNodes returns the nodes at all addresses of all endpoints.
func (c *Cluster) endpointNodes() (nodes []*Node) {
	for _, e := range c.endpoints {
		nodes = append(nodes, *e.nodes.Load()...)
	}
	return nodes
}

// endpointAddrs returns the addresses of all endpoints. If a name has IPv4 addresses, its IPv6 addresses are omitted: they
// most likely belong to the same nodes, which may not listen on them.
func (c *Cluster) endpointAddrs() (addrs []string) {
	for _, e := range c.endpoints {
		var ipv4, others []string
		for _, n := range *e.nodes.Load() {
			if addr, err := netip.ParseAddrPort(n.resolvedAddr); err == nil && addr.Addr().Is4() {
				ipv4 = append(ipv4, n.resolvedAddr)
			} else {
				others = append(others, n.dialAddr())
			}
		}
		if len(ipv4) > 0 {
			addrs = append(addrs, ipv4...)
		} else {
			addrs = append(addrs, others...)
		}
	}
	return addrs
}

// resolveEndpoints looks up all DNS names again, in the background.
func (c *Cluster) resolveEndpoints() {
	for _, e := range c.endpoints {
		e.startLookup()
	}
}

// startLookup resolves the name in the background, unless a lookup is running already. It returns a channel that is
// closed when the lookup ends, or nil if there is nothing to wait for. A lookup outlives the attempt that started it,
// because DNS may take longer than Config.AttemptTimeout.
func (e *endpoint) startLookup() <-chan struct{} {
	c := e.cluster
	c.mu.Lock()
	defer c.mu.Unlock()
	if e.isName && e.lookupDone == nil && !c.closed {
		e.lookupDone = make(chan struct{})
		c.running.Go(e.lookUp)
	}
	return e.lookupDone
}

// lookUp resolves the name, and updates the nodes. If that fails, the previous addresses remain in use.
func (e *endpoint) lookUp() {
	c := e.cluster
	ctx, cancel := context.WithTimeout(c.ctx, connectTimeout)
	defer cancel()
	host, port, _ := net.SplitHostPort(e.addr)
	ips, err := c.lookupHost(ctx, host)

	c.mu.Lock()
	defer c.mu.Unlock()
	close(e.lookupDone) // startLookup's callers read the nodes under mu, so they see the new ones
	e.lookupDone = nil
	if err != nil || len(ips) == 0 || c.closed {
		return
	}

	old := *e.nodes.Load()
	var nodes []*Node
	for _, ip := range ips[:min(len(ips), maxAddressesPerName)] {
		addr := net.JoinHostPort(ip, port)
		hasAddr := func(n *Node) bool { return n.resolvedAddr == addr }
		if slices.ContainsFunc(nodes, hasAddr) {
			continue
		}
		if i := slices.IndexFunc(old, hasAddr); i >= 0 {
			nodes = append(nodes, old[i])
			continue
		}
		n := c.newNode("" /* id */, e.addr) // TLS verifies the name, not the address
		n.resolvedAddr = addr
		nodes = append(nodes, n)
	}

	e.nodes.Store(&nodes)
	for _, n := range old {
		if !slices.Contains(nodes, n) {
			n.close()
		}
	}
}

// resolve looks up the name, and returns its nodes. If the name has resolved before, it waits for at most
// otherEndpointsWait, so that a DNS outage does not hide the known addresses.
func (e *endpoint) resolve(ctx context.Context) []*Node {
	known := *e.nodes.Load()
	if known[0].resolvedAddr != "" {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, otherEndpointsWait)
		defer cancel()
	}
	if done := e.startLookup(); done != nil {
		select {
		case <-done:
		case <-ctx.Done():
		}
	}

	e.cluster.mu.Lock()
	defer e.cluster.mu.Unlock()
	return *e.nodes.Load()
}

// permanentErr returns the endpoint's non-retryable connection error, if any. One such error suffices, provided that all
// other addresses fail too: for example, localhost also has an IPv6 address on which the server may not listen.
func (e *endpoint) permanentErr() (permanent error) {
	for _, n := range *e.nodes.Load() {
		err := n.connectError()
		if err == nil {
			return nil
		}
		if isPermanent(err) {
			permanent = err
		}
	}
	return permanent
}
