package server

import (
	"regexp"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/server/internal/connlimit"
)

// gatewayListener is the port of a gateway API, such as etcd's. The node opens it and applies its own limits and TLS, and
// a package under server/gateway serves it. Closing the node closes the listener.
type gatewayListener struct {
	gatewayAddr

	listener       *connlimit.Listener
	plaintextConns plaintextListener // used only if the node has certificates
}

// gatewayAddr is an entry of Config.ListenEtcd, Config.AdvertiseEtcd, Config.ListenConsul or
// Config.ListenZooKeeper: HOST:PORT or HOST:PORT=NAME.
type gatewayAddr struct {
	api  string // etcd, consul or zookeeper
	addr string // HOST:PORT
	name string // keyspace, datacenter or tree; empty for the default
}

func (a gatewayAddr) flag() string { return "listen-" + a.api }

// portName returns the name of the port in metrics.
func (a gatewayAddr) portName() string {
	if a.name == "" {
		return a.api
	}
	return a.api + "=" + a.name
}

// parseAddrs returns the entries of a list of addresses for an API.
func parseAddrs(api, list string) (addrs []gatewayAddr) {
	for entry := range strings.SplitSeq(list, ",") {
		if addr, name, _ := strings.Cut(strings.TrimSpace(entry), "="); addr != "" {
			addrs = append(addrs, gatewayAddr{api, addr, name})
		}
	}
	return addrs
}

const (
	etcdAPI      = "etcd"
	consulAPI    = "consul"
	zookeeperAPI = "zookeeper"
)

// gatewayAddrs returns the addresses on which the node listens for other APIs.
func (c Config) gatewayAddrs() []gatewayAddr {
	return slices.Concat(
		parseAddrs(etcdAPI, c.ListenEtcd),
		parseAddrs(consulAPI, c.ListenConsul),
		parseAddrs(zookeeperAPI, c.ListenZooKeeper),
	)
}

// gatewayListenersFor returns the ports for an API.
func (p *ports) gatewayListenersFor(api string) (listeners []*gatewayListener) {
	for _, l := range p.gatewayListeners {
		if l.api == api {
			listeners = append(listeners, l)
		}
	}
	return listeners
}

// gatewayNameRE matches valid names of Consul datacenters and ZooKeeper trees.
var gatewayNameRE = regexp.MustCompile(`^[a-zA-Z0-9_-]{0,63}$`)
