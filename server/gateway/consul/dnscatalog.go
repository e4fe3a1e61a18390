package consul

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server/gateway"
	"github.com/kvd-io/kvd/server/gateway/consul/dns"
	"github.com/kvd-io/kvd/server/gateway/consul/probe"
)

// ServeDNS answers DNS queries for services and catalog nodes until Close, over UDP and TCP. With port 0, both get the same
// free port.
func (s *Server) ServeDNS(addr string) error {
	var l net.ListenConfig
	tcp, err := l.Listen(s.stopCtx, "tcp", addr)
	if err != nil {
		return err
	}
	udp, err := l.ListenPacket(s.stopCtx, "udp", tcp.Addr().String())
	if err != nil {
		return errors.Join(err, tcp.Close())
	}

	d := dns.New(s.datacenter, publicCatalog{s})
	d.Metrics = s.dnsMetrics
	d.Serve(udp.(*net.UDPConn), tcp)

	s.mu.Lock()
	defer s.mu.Unlock()
	s.dnsServers = append(s.dnsServers, d)
	return nil
}

// publicCatalog is the unauthenticated view of the catalog, because DNS queries carry no credentials.
type publicCatalog struct{ *Server }

// acquireClient returns an unauthenticated client.
func (p publicCatalog) acquireClient() (kvc *client.Client, release func(rejected bool), err error) {
	if err := p.checkReady(); err != nil {
		return nil, nil, err
	}
	return p.clients.Acquire(gateway.Login{})
}

// toDNSError returns dns.ErrRefused for authentication and permission errors, and other errors unchanged.
func toDNSError(err error) error {
	if errors.Is(err, client.ErrDenied) || errors.Is(err, client.ErrUnauthenticated) {
		return dns.ErrRefused
	}
	return err
}

// Service implements dns.Catalog.
func (p publicCatalog) Service(ctx context.Context, name, tag string) ([]dns.Instance, error) {
	kvc, release, err := p.acquireClient()
	if err != nil {
		return nil, err
	}
	defer release(false /* rejected */)

	response := p.memory.NewResponse("dns")
	defer response.Close()
	ctx = response.Bind(ctx)
	var current snapshot
	err = response.Collect(ctx, func() (err error) {
		serviceKeys := prefixSpan(p.keyLayout.servicePrefix(name))
		current, err = readKeys(ctx, kvc, serviceKeys.union(p.keyLayout.nodesSpan()), response.Add)
		return err
	})
	if err != nil {
		return nil, toDNSError(err)
	}

	cat := p.keyLayout.decodeCatalog(current.kvs)
	if strings.EqualFold(name, consulService) {
		p.addConsulService(cat)
	}

	var instances []dns.Instance
	for _, svc := range cat.services {
		status := worstStatus(p.serviceChecks(cat, svc))
		hasTag := tag == "" || slices.ContainsFunc(svc.Tags, func(t string) bool { return strings.EqualFold(t, tag) })
		if status == probe.Critical || !hasTag {
			continue
		}

		nodeAddr := p.catalogNode(cat, svc.path.nodeName).Address
		//nolint:gosec // toService checks the range
		inst := dns.Instance{
			Host:     cmp.Or(svc.Address, nodeAddr),
			NodeAddr: nodeAddr,
			Port:     uint16(svc.Port),
			Weight:   uint16(svc.Weights.Passing),
		}
		if status == probe.Warning {
			inst.Weight = uint16(svc.Weights.Warning) //nolint:gosec // as above
		}
		instances = append(instances, inst)
	}
	return instances, nil
}

// directory returns the directory with all changes before this call. It fails unless unauthenticated callers may read the
// whole catalog.
func (p publicCatalog) directory(ctx context.Context) (*directory, error) {
	kvc, release, err := p.acquireClient()
	if err != nil {
		return nil, err
	}
	defer release(false /* rejected */)

	revision, err := clusterRevision(ctx, kvc, p.keyLayout.catalogSpan())
	if err != nil {
		return nil, toDNSError(err)
	}
	d, err := p.directoryFor(ctx, gateway.Login{}, revision)
	return d, toDNSError(err)
}

// nodeAddrs returns the directory, and the addresses of all catalog nodes and kvd nodes by name.
func (p publicCatalog) nodeAddrs(ctx context.Context) (*directory, map[string]string, error) {
	d, err := p.directory(ctx)
	if err != nil {
		return nil, nil, err
	}
	addrs := d.addressesByNode()
	for _, n := range p.node.Map().GetNodes() {
		if !d.hasNode(n.Id) {
			addrs[n.Id] = consulNodeOf(n).addr
		}
	}
	return d, addrs, nil
}

// NodeAddr implements dns.Catalog.
func (p publicCatalog) NodeAddr(ctx context.Context, name string) (string, error) {
	_, addrs, err := p.nodeAddrs(ctx)
	for known, addr := range addrs {
		if strings.EqualFold(known, name) {
			return addr, nil
		}
	}
	return "", err
}

// LookupAddr implements dns.Catalog. Catalog nodes that were not registered have only an address and no name.
func (p publicCatalog) LookupAddr(ctx context.Context, addr netip.Addr) (string, error) {
	d, addrs, err := p.nodeAddrs(ctx)
	if err != nil {
		return "", err
	}

	for _, name := range slices.Sorted(maps.Keys(addrs)) {
		if name == addrs[name] {
			continue
		}
		if nodeAddr, err := netip.ParseAddr(addrs[name]); err == nil && nodeAddr.Unmap() == addr {
			return name + ".node", nil
		}
	}
	if name := d.serviceAt(addr); name != "" {
		return name + ".service", nil
	}
	return "", nil
}

// ParseCheckNetworks parses the networks that health checks may probe: a comma-separated list of networks or addresses, or
// "off". If text is empty, a check may probe only the host that registered it.
func ParseCheckNetworks(text string) (networks []netip.Prefix, off bool, err error) {
	if text == "off" {
		return nil, true, nil
	}
	if text == "" {
		return nil, false, nil
	}

	for part := range strings.SplitSeq(text, ",") {
		part = strings.TrimSpace(part)
		n, err := netip.ParsePrefix(part)
		if addr, addrErr := netip.ParseAddr(part); addrErr == nil {
			n, err = netip.PrefixFrom(addr, addr.BitLen()), nil
		}
		if err != nil {
			return nil, false, fmt.Errorf("%q is not a network: use CIDR notation such as 10.0.0.0/8, or off", part)
		}
		networks = append(networks, n.Masked())
	}
	return networks, false, nil
}
