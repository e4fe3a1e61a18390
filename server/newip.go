package server

import (
	"cmp"
	"context"
	"maps"
	"net"
	"time"

	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/store/vfs"
)

// oldAddrTimeout bounds the attempt to reach the node at its old address.
const oldAddrTimeout = time.Second

// hasData reports whether the data directory has a node already. Then --initial-cluster is only a list of addresses at which
// peers may be found.
func (c Config) hasData() bool {
	return shard.HasNode(cmp.Or(c.FS, vfs.OS), cmp.Or(c.DataDir, DefaultDataDir))
}

// withNewIP returns the config for a machine whose IP address has changed, while --initial-cluster still has the old one:
// the node then advertises the address on which it listens. If the old address still reaches this machine, as with address
// translation, the config stays the same.
func (c Config) withNewIP(ctx context.Context, listenAddr net.Addr) Config {
	named := c.InitialCluster[c.Name]
	if named == "" || c.AdvertisePeer != named || !differentIPs(named, listenAddr.String()) || !c.hasData() {
		return c
	}
	ctx, cancel := context.WithTimeout(ctx, oldAddrTimeout)
	defer cancel()
	if conn, err := c.Dial(ctx, named); err == nil {
		conn.Close()
		return c
	}
	c.Logger.Warn("--initial-cluster lists a stale address for this node: update it, or omit the flag", "old", named, "now", listenAddr.String())
	c.AdvertisePeer = listenAddr.String()
	c.InitialCluster = maps.Clone(c.InitialCluster)
	c.InitialCluster[c.Name] = c.AdvertisePeer
	return c
}

// differentIPs reports whether both are IP addresses, and differ.
func differentIPs(named, listenAddr string) bool {
	host, _, err := net.SplitHostPort(named)
	if err != nil {
		return false
	}
	listenHost, _, err := net.SplitHostPort(listenAddr)
	if err != nil || isAnyHost(listenHost) {
		return false
	}
	a, b := net.ParseIP(host), net.ParseIP(listenHost)
	return a != nil && b != nil && !a.Equal(b)
}
