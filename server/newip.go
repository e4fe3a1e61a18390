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

// hasData reports whether the data directory is already initialized. If so, --initial-cluster serves only to discover
// peers.
func (c Config) hasData() bool {
	return shard.HasNode(cmp.Or(c.FS, vfs.OS), cmp.Or(c.DataDir, DefaultDataDir))
}

// withNewIP handles a host whose IP address has changed while --initial-cluster still lists the old one: the node
// advertises its listen address instead. If the old address still accepts connections, as with NAT, the config is
// unchanged.
func (c Config) withNewIP(ctx context.Context, listenAddr net.Addr) Config {
	listedAddr := c.InitialCluster[c.Name]
	advertisesListed := listedAddr != "" && c.AdvertisePeer == listedAddr
	ipChanged := advertisesListed && differentIPs(listedAddr, listenAddr.String())
	if !ipChanged || !c.hasData() {
		return c
	}

	ctx, cancel := context.WithTimeout(ctx, oldAddrTimeout)
	defer cancel()
	if conn, err := c.Dial(ctx, listedAddr); err == nil {
		conn.Close()
		return c
	}

	c.Logger.Warn("--initial-cluster lists a stale address for this node: update it, or omit the flag",
		"old", listedAddr, "now", listenAddr.String())
	c.AdvertisePeer = listenAddr.String()
	c.InitialCluster = maps.Clone(c.InitialCluster)
	c.InitialCluster[c.Name] = c.AdvertisePeer
	return c
}

// differentIPs reports whether the hosts of two addresses are distinct IP literals.
func differentIPs(listedAddr, listenAddr string) bool {
	host, _, err := net.SplitHostPort(listedAddr)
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
