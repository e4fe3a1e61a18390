package server

import (
	"context"
	"fmt"
	"maps"
	"net"
	"slices"
	"time"
)

// resolveTimeout bounds the DNS lookups of the names in --initial-cluster.
const resolveTimeout = 2 * time.Second

// checkPeerAddr warns if the peer port listens on loopback although --initial-cluster lists nodes on other hosts. This can
// happen with flags that look correct, because Debian resolves the host's own name to 127.0.1.1.
func (n *Node) checkPeerAddr(ctx context.Context) {
	addr := n.ports.peer.Addr()
	if !isLoopback(addr) {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, resolveTimeout)
	defer cancel()

	for _, name := range slices.Sorted(maps.Keys(n.cfg.InitialCluster)) {
		peer := n.cfg.InitialCluster[name]
		if name == n.cfg.Name || !isOtherMachine(ctx, peer) {
			continue
		}

		err := fmt.Errorf("the peer port listens on %s, which other hosts cannot reach, but node %s is at %s: set --listen-peer to a "+
			"routable address, or use 0.0.0.0 as the host",
			addr, name, peer)
		n.unreachableErr.Store(&err)
		n.log.Warn(err.Error())
		return
	}
}

// isOtherMachine reports whether addr resolves, and only to non-loopback addresses.
func isOtherMachine(ctx context.Context, addr string) bool {
	host, _, err := net.SplitHostPort(addr)
	if err != nil {
		return false
	}
	ips, err := net.DefaultResolver.LookupIPAddr(ctx, host)
	if err != nil {
		return false
	}
	return !slices.ContainsFunc(ips, func(ip net.IPAddr) bool { return ip.IP.IsLoopback() })
}
