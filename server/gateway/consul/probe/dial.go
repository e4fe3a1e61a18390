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

// dialer connects for a check that was registered by machine.
type dialer struct {
	*Caller
	machine string
}

// dial connects to an address, if the check may call it. Names of the local machine stand for the machine that has
// registered the check, because applications expect that Consul's agent runs there, too.
func (d *dialer) dial(ctx context.Context, network, addr string) (net.Conn, error) {
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		return nil, err
	}
	if isLocalHostName(host) {
		host = d.machine
	}

	machineAddrs, err := d.lookUp(ctx, d.machine)
	if err != nil {
		return nil, fmt.Errorf("resolve the host of the check: %w", err)
	}

	connect := net.Dialer{Resolver: d.Resolver, Control: func(_, addr string, _ syscall.RawConn) error {
		target, err := netip.ParseAddrPort(addr)
		if err == nil && !d.allows(target.Addr(), machineAddrs) {
			err = fmt.Errorf("%s: %w", target.Addr(), rejectionReason(target.Addr()))
		}
		return err
	}}
	return connect.DialContext(ctx, network, net.JoinHostPort(host, port))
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

// isNeverAllowed reports whether no check may call an address. Clouds offer credentials at link-local addresses, and no
// service has one.
func isNeverAllowed(addr netip.Addr) bool {
	addr = canonicalAddr(addr)
	return addr.IsUnspecified() || addr.IsLinkLocalUnicast() || addr.IsMulticast()
}

// allows reports whether the check may connect to an address. machineAddrs belong to the machine that registered it.
func (d *dialer) allows(addr netip.Addr, machineAddrs []netip.Addr) bool {
	addr = canonicalAddr(addr)
	if isNeverAllowed(addr) {
		return false
	}
	if addr.IsLoopback() && slices.Contains(machineAddrs, localhost) { // Debian resolves a machine's own name to 127.0.1.1
		return true
	}
	return slices.Contains(machineAddrs, addr) || slices.ContainsFunc(d.Networks, func(n netip.Prefix) bool { return n.Contains(addr) })
}

var localhost = netip.MustParseAddr("127.0.0.1")

// nat64Prefix is the network whose addresses routers translate to IPv4.
var nat64Prefix = netip.MustParsePrefix("64:ff9b::/96")

// canonicalAddr returns an IPv4 address for all IPv6 addresses that stand for one, so that each address has one form.
func canonicalAddr(addr netip.Addr) netip.Addr {
	addr = addr.Unmap().WithZone("")
	if nat64Prefix.Contains(addr) {
		raw := addr.As16()
		addr = netip.AddrFrom4([4]byte(raw[12:]))
	}
	return addr
}

// isLocalHostName reports whether a host is a name of the local machine. That includes the empty host, as in ":80", and
// 0.0.0.0: applications often register the address on which they listen.
func isLocalHostName(host string) bool {
	name := strings.TrimSuffix(strings.ToLower(host), ".")
	addr, err := netip.ParseAddr(name)
	return name == "" || name == "localhost" || strings.HasSuffix(name, ".localhost") ||
		(err == nil && (canonicalAddr(addr) == localhost || addr == netip.IPv6Loopback() || canonicalAddr(addr).IsUnspecified()))
}
