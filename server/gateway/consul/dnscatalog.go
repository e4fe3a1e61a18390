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

// ServeDNS answers DNS queries for services and machines until Close, by UDP and TCP. With port 0, both get the same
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

// publicCatalog is the catalog as callers without a login may read it. DNS has no logins.
type publicCatalog struct{ *Server }

// acquireClient returns a client without a login.
func (p publicCatalog) acquireClient() (by *client.Client, done func(refused bool), err error) {
	if err := p.checkReady(); err != nil {
		return nil, nil, err
	}
	return p.clients.Acquire(gateway.Login{})
}

// toDNSError returns dns.ErrRefused for errors that show a missing login or right, and other errors unchanged.
func toDNSError(err error) error {
	if errors.Is(err, client.ErrDenied) || errors.Is(err, client.ErrUnauthenticated) {
		return dns.ErrRefused
	}
	return err
}

// Service implements dns.Catalog.
func (p publicCatalog) Service(ctx context.Context, name, tag string) ([]dns.Instance, error) {
	by, done, err := p.acquireClient()
	if err != nil {
		return nil, err
	}
	defer done(false)
	response := p.memory.NewResponse("dns")
	defer response.Release()
	var now snapshot
	err = response.Collect(ctx, func() (err error) {
		now, err = readKeys(ctx, by, prefixSpan(p.keyLayout.servicePrefix(name)).union(p.keyLayout.machinesSpan()), response.Add)
		return err
	})
	if err != nil {
		return nil, toDNSError(err)
	}
	cat := p.keyLayout.decodeCatalog(now.kvs)
	if strings.EqualFold(name, consulService) {
		p.addConsulService(cat)
	}
	var all []dns.Instance
	for _, i := range cat.services {
		status := worstStatus(p.serviceChecks(cat, i))
		if status == probe.Critical || (tag != "" && !slices.ContainsFunc(i.Tags, func(has string) bool { return strings.EqualFold(has, tag) })) {
			continue
		}
		machine := p.catalogNode(cat, i.path.machine).Address
		//nolint:gosec // toService checks the range
		at := dns.Instance{Host: cmp.Or(i.Address, machine), Machine: machine, Port: uint16(i.Port), Weight: uint16(i.Weights.Passing)}
		if status == probe.Warning {
			at.Weight = uint16(i.Weights.Warning) //nolint:gosec // as above
		}
		all = append(all, at)
	}
	return all, nil
}

// directory returns the directory with all changes before this call. It fails unless callers without a login may read
// the whole catalog.
func (p publicCatalog) directory(ctx context.Context) (*directory, error) {
	by, done, err := p.acquireClient()
	if err != nil {
		return nil, err
	}
	defer done(false)
	at, err := clusterRevision(ctx, by, p.keyLayout.catalogSpan())
	if err != nil {
		return nil, toDNSError(err)
	}
	d, err := p.directoryFor(ctx, gateway.Login{}, at)
	return d, toDNSError(err)
}

// machines returns the directory, and the addresses of all machines and nodes by name.
func (p publicCatalog) machines(ctx context.Context) (*directory, map[string]string, error) {
	d, err := p.directory(ctx)
	if err != nil {
		return nil, nil, err
	}
	all := d.addressesByMachine()
	for _, n := range p.node.Map().GetNodes() {
		if !d.hasNode(n.Id) {
			all[n.Id] = machineOfNode(n).addr
		}
	}
	return d, all, nil
}

// Machine implements dns.Catalog.
func (p publicCatalog) Machine(ctx context.Context, name string) (string, error) {
	_, all, err := p.machines(ctx)
	for known, addr := range all {
		if strings.EqualFold(known, name) {
			return addr, nil
		}
	}
	return "", err
}

// LookupAddr implements dns.Catalog. Machines that were not registered have only an address and no name.
func (p publicCatalog) LookupAddr(ctx context.Context, addr netip.Addr) (string, error) {
	d, all, err := p.machines(ctx)
	if err != nil {
		return "", err
	}
	for _, name := range slices.Sorted(maps.Keys(all)) {
		if at, err := netip.ParseAddr(all[name]); err == nil && at.Unmap() == addr && name != all[name] {
			return name + ".node", nil
		}
	}
	if name := d.serviceAt(addr); name != "" {
		return name + ".service", nil
	}
	return "", nil
}

// ParseCheckNetworks parses the networks that health checks may call: comma-separated networks or addresses, or "off".
// With an empty text, checks may call only the machine that has registered them.
func ParseCheckNetworks(text string) (networks []netip.Prefix, off bool, err error) {
	if text == "off" {
		return nil, true, nil
	}
	for part := range strings.SplitSeq(text, ",") {
		part = strings.TrimSpace(part)
		if part == "" && text == "" {
			break
		}
		n, err := netip.ParsePrefix(part)
		if addr, wrong := netip.ParseAddr(part); wrong == nil {
			n, err = netip.PrefixFrom(addr, addr.BitLen()), nil
		}
		if err != nil {
			return nil, false, fmt.Errorf("%q is not a network: use CIDR notation such as 10.0.0.0/8, or off", part)
		}
		networks = append(networks, n.Masked())
	}
	return networks, false, nil
}
