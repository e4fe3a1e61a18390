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
// registered the check, because programs expect that Consul's agent runs there, too.
func (d *dialer) dial(ctx context.Context, network, addr string) (net.Conn, error) {
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		return nil, err
	}
	if isLocalHostName(host) {
		host = d.machine
	}
	own, err := d.lookUp(ctx, d.machine)
	if err != nil {
		return nil, fmt.Errorf("resolve the host of the check: %w", err)
	}
	connect := net.Dialer{Resolver: d.Resolver, Control: func(_, addr string, _ syscall.RawConn) error {
		at, err := netip.ParseAddrPort(addr)
		if err == nil && !d.allows(at.Addr(), own) {
			err = fmt.Errorf("%s: %w", at.Addr(), rejectionReason(at.Addr()))
		}
		return err
	}}
	return connect.DialContext(ctx, network, net.JoinHostPort(host, port))
}

// lookUp returns the addresses of a host.
func (d *dialer) lookUp(ctx context.Context, host string) ([]netip.Addr, error) {
	if at, err := netip.ParseAddr(host); err == nil {
		return []netip.Addr{canonicalAddr(at)}, nil
	}
	r := d.Resolver
	if r == nil {
		r = net.DefaultResolver
	}
	all, err := r.LookupNetIP(ctx, "ip", host)
	for i := range all {
		all[i] = canonicalAddr(all[i])
	}
	return all, err
}

// isNeverAllowed reports whether no check may call an address. Clouds offer credentials at link-local addresses, and no
// service has one.
func isNeverAllowed(at netip.Addr) bool {
	at = canonicalAddr(at)
	return at.IsUnspecified() || at.IsLinkLocalUnicast() || at.IsMulticast()
}

// allows reports whether the check may call an address. own are the addresses of the machine that has registered it.
func (d *dialer) allows(at netip.Addr, own []netip.Addr) bool {
	at = canonicalAddr(at)
	if isNeverAllowed(at) {
		return false
	}
	if at.IsLoopback() && slices.Contains(own, localhost) { // Debian resolves a machine's own name to 127.0.1.1
		return true
	}
	return slices.Contains(own, at) || slices.ContainsFunc(d.Networks, func(n netip.Prefix) bool { return n.Contains(at) })
}

var localhost = netip.MustParseAddr("127.0.0.1")

// nat64Prefix is the network whose addresses routers translate to IPv4.
var nat64Prefix = netip.MustParsePrefix("64:ff9b::/96")

// canonicalAddr returns an IPv4 address for all IPv6 addresses that stand for one, so that each address has one form.
func canonicalAddr(at netip.Addr) netip.Addr {
	at = at.Unmap().WithZone("")
	if nat64Prefix.Contains(at) {
		all := at.As16()
		at = netip.AddrFrom4([4]byte(all[12:]))
	}
	return at
}

// isLocalHostName reports whether a host is a name of the local machine. That includes the empty host, as in ":80", and
// 0.0.0.0: programs often register the address on which they listen.
func isLocalHostName(host string) bool {
	name := strings.TrimSuffix(strings.ToLower(host), ".")
	at, err := netip.ParseAddr(name)
	return name == "" || name == "localhost" || strings.HasSuffix(name, ".localhost") ||
		(err == nil && (canonicalAddr(at) == localhost || at == netip.IPv6Loopback() || canonicalAddr(at).IsUnspecified()))
}
