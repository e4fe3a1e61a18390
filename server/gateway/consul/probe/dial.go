package probe

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"syscall"
)

// dialer opens the connections of one check. ownHost is the host that registered the check.
type dialer struct {
	*Caller
	ownHost string
}

// dial connects to addr if the check is allowed to reach it. Names such as localhost refer to the host that registered the
// check, because applications expect the Consul agent to run on their own host.
func (d *dialer) dial(ctx context.Context, network, addr string) (net.Conn, error) {
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		return nil, err
	}
	if isLocalHostName(host) {
		host = d.ownHost
	}

	ownAddrs, err := d.lookUp(ctx, d.ownHost)
	if err != nil {
		return nil, fmt.Errorf("resolve the host of the check: %w", err)
	}

	// Control runs after name resolution, so it sees the address that is actually dialed.
	checkTarget := func(_, addr string, _ syscall.RawConn) error {
		target, err := netip.ParseAddrPort(addr)
		if err == nil && !d.allows(target.Addr(), ownAddrs) {
			err = fmt.Errorf("%s: %w", target.Addr(), rejectionReason(target.Addr()))
		}
		return err
	}
	netDialer := net.Dialer{Resolver: d.Resolver, Control: checkTarget}
	return netDialer.DialContext(ctx, network, net.JoinHostPort(host, port))
}

// lookUp returns the addresses of a host.
func (d *dialer) lookUp(ctx context.Context, host string) ([]netip.Addr, error) {
	if addr, err := netip.ParseAddr(host); err == nil {
		return []netip.Addr{canonicalAddr(addr)}, nil
	}

	r := d.Resolver
	if r == nil {
		r = net.DefaultResolver
	}
	addrs, err := r.LookupNetIP(ctx, "ip", host)
	for i := range addrs {
		addrs[i] = canonicalAddr(addrs[i])
	}
	return addrs, err
}

// isNeverAllowed reports whether addr is forbidden for all checks. Cloud providers serve credentials at link-local
// addresses, and ordinary services do not listen there.
func isNeverAllowed(addr netip.Addr) bool {
	addr = canonicalAddr(addr)
	return addr.IsUnspecified() || addr.IsLinkLocalUnicast() || addr.IsMulticast()
}

// allows reports whether the check may connect to an address. ownAddrs belong to the host that registered it.
func (d *dialer) allows(addr netip.Addr, ownAddrs []netip.Addr) bool {
	addr = canonicalAddr(addr)
	if isNeverAllowed(addr) {
		return false
	}
	// Debian resolves a host's own name to 127.0.1.1.
	if addr.IsLoopback() && slices.Contains(ownAddrs, localhost) {
		return true
	}
	if slices.Contains(ownAddrs, addr) {
		return true
	}
	return slices.ContainsFunc(d.Networks, func(n netip.Prefix) bool { return n.Contains(addr) })
}

var localhost = netip.MustParseAddr("127.0.0.1")

// nat64Prefix is the network whose addresses routers translate to IPv4.
var nat64Prefix = netip.MustParsePrefix("64:ff9b::/96")

// canonicalAddr strips the zone and converts IPv4-mapped and NAT64 addresses to IPv4, so that addresses can be compared.
func canonicalAddr(addr netip.Addr) netip.Addr {
	addr = addr.Unmap().WithZone("")
	if nat64Prefix.Contains(addr) {
		raw := addr.As16()
		addr = netip.AddrFrom4([4]byte(raw[12:]))
	}
	return addr
}

// isLocalHostName reports whether a host is a name of the local host. That includes the empty host, as in ":80", and
// 0.0.0.0: applications often register the address on which they listen.
func isLocalHostName(host string) bool {
	name := strings.TrimSuffix(strings.ToLower(host), ".")
	if name == "" || name == "localhost" || strings.HasSuffix(name, ".localhost") {
		return true
	}

	addr, err := netip.ParseAddr(name)
	if err != nil {
		return false
	}
	canonical := canonicalAddr(addr)
	return canonical == localhost || addr == netip.IPv6Loopback() || canonical.IsUnspecified()
}
