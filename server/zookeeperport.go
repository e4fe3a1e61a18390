package server

import (
	"net"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/socket"
)

// validateZooKeeper checks the ZooKeeper-specific settings. validateAddresses checks the listen address itself.
func (c Config) validateZooKeeper() error {
	addrs := parseAddrs(zookeeperAPI, c.ListenZooKeeper)
	if len(addrs) > 1 {
		return configErrorf("listen-zookeeper", "only one address is allowed: a node serves one tree on one port")
	}
	for _, l := range addrs {
		if !gatewayNameRE.MatchString(l.name) {
			return configErrorf("listen-zookeeper", "invalid tree name %q: use up to 63 letters, digits, '_' or '-'", l.name)
		}
	}
	return nil
}

// ZooKeeperPort returns the listener for ZooKeeper clients, or nil if none is configured, and the tree name, which is
// empty if unspecified. It must be called at most once. Package server/gateway/zookeeper serves the port.
func (n *Node) ZooKeeperPort() (l net.Listener, tree string) {
	listeners := n.ports.gatewayListenersFor(zookeeperAPI)
	if len(listeners) == 0 {
		return nil, ""
	}

	p := listeners[0]
	l = socket.Listener{Listener: p.listener}
	if n.certificates == nil {
		return l, p.name
	}

	port := secure.Port{TLS: n.certificates.ConfigFromClients(), AllowsPlaintext: n.acceptsPlaintext}
	p.plaintextConns.Listener = secure.Listen(l, port, n.log)
	p.plaintextConns.acceptsPlaintext = port.AllowsPlaintext
	return &p.plaintextConns, p.name
}
