package server

import (
	"net"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/server/internal/connlimit"
)

// validateConsul checks the Consul-specific settings. validateAddresses checks the listen address itself.
func (c Config) validateConsul() error {
	addrs := parseAddrs(consulAPI, c.ListenConsul)
	if _, _, err := net.SplitHostPort(c.ListenConsulDNS); err != nil && c.ListenConsulDNS != "" {
		return configErrorf("listen-consul-dns", "%q is not HOST:PORT", c.ListenConsulDNS)
	}
	if len(addrs) > 1 {
		return configErrorf("listen-consul", "only one address is allowed: a node serves one datacenter on one port")
	}
	for _, l := range addrs {
		if !gatewayNameRE.MatchString(l.name) {
			return configErrorf("listen-consul", "invalid datacenter name %q: use up to 63 letters, digits, '_' or '-'", l.name)
		}
	}
	return nil
}

// ConsulPort returns the listener for Consul clients, or nil if none is configured, and the datacenter name, which is
// empty if unspecified. It must be called at most once. Package server/gateway/consul serves the port.
func (n *Node) ConsulPort() (l net.Listener, datacenter string) {
	listeners := n.ports.gatewayListenersFor(consulAPI)
	if len(listeners) == 0 {
		return nil, ""
	}

	p := listeners[0]
	listener := httpListener{p.listener}
	if n.certificates == nil {
		return listener, p.name
	}

	port := secure.Port{TLS: n.certificates.ConfigFromClients(secure.ProtoHTTP1), AllowsPlaintext: n.acceptsPlaintext}
	p.plaintextConns.Listener = secure.Listen(listener, port, n.log)
	p.plaintextConns.acceptsPlaintext = port.AllowsPlaintext
	return &p.plaintextConns, p.name
}

// httpListener closes unused connections on Close. Otherwise, http.Server.Shutdown would wait for their first bytes.
type httpListener struct{ *connlimit.Listener }

// Close implements net.Listener.
func (l httpListener) Close() error {
	l.CloseUnusedConns()
	return l.Listener.Close()
}
