package server

import (
	"cmp"
	"context"
	"errors"
	"net"
	"net/http"
	"strings"

	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/internal/connlimit"
)

// EtcdPort is a port for etcd clients. The node opens it with the same limits and TLS settings as the client port, and
// package server/gateway/etcd serves it. Closing the node closes the listener.
type EtcdPort struct {
	net.Listener
	Space   string              // keyspace name; empty for the default keyspace
	Options []grpc.ServerOption // options for the port's gRPC server
}

// etcdAdvertiseAddr returns a port's address from Config.AdvertiseEtcd, or "".
func (c Config) etcdAdvertiseAddr(l gatewayAddr) string {
	for _, a := range parseAddrs(etcdAPI, c.AdvertiseEtcd) {
		if a.api == l.api && a.name == l.name {
			return a.addr
		}
	}
	return ""
}

// validateEtcd checks the keyspaces of the etcd ports. validateAddresses checks their addresses.
func (c Config) validateEtcd() error {
	var errs []error
	ports := map[string]bool{}
	for _, l := range parseAddrs(etcdAPI, c.ListenEtcd) {
		if ports[l.name] {
			errs = append(errs, configErrorf("listen-etcd",
				"keyspace %s is listed twice: a node has one port per keyspace", keyspaceNameOrDefault(l.name)))
		}
		ports[l.name] = true
	}

	for _, a := range parseAddrs(etcdAPI, c.AdvertiseEtcd) {
		if !ports[a.name] {
			errs = append(errs, configErrorf("advertise-etcd",
				"--listen-etcd has no port for the keyspace %s", keyspaceNameOrDefault(a.name)))
		}
	}
	return errors.Join(errs...)
}

func keyspaceNameOrDefault(space string) string { return cmp.Or(space, "default") }

// advertiseEtcd returns the addresses of the etcd ports, formatted for the cluster map.
func (p *ports) advertiseEtcd(cfg Config) string {
	var addrs []string
	for _, port := range p.gatewayListenersFor(etcdAPI) {
		addr := cmp.Or(cfg.etcdAdvertiseAddr(port.gatewayAddr), port.listener.Addr().String())
		if port.name != "" {
			addr += "=" + port.name
		}
		addrs = append(addrs, addr)
	}
	return strings.Join(addrs, ",")
}

// EtcdPorts returns the node's etcd ports. It must be called at most once.
func (n *Node) EtcdPorts() []EtcdPort {
	var etcdPorts []EtcdPort
	for _, p := range n.ports.gatewayListenersFor(etcdAPI) {
		listener, credentials := n.newGRPCListener(p.listener, &p.plaintextConns, true /* http1 */)
		etcdPorts = append(etcdPorts, EtcdPort{
			Listener: listener,
			Space:    p.name,
			Options: []grpc.ServerOption{
				grpc.Creds(credentials),
				grpc.ConnectionTimeout(connlimit.HandshakeTimeout),
			},
		})
	}
	return etcdPorts
}

// EtcdCall records an etcd request or stream in the metrics and in the list of plaintext clients. When it finishes, the
// caller must call ended with its error.
func (n *Node) EtcdCall(ctx context.Context, method string, stream bool) (ended func(error)) {
	removePlaintext := func() {}
	if n.certificates != nil {
		removePlaintext = n.auth.RecordEtcdPlaintext(ctx, stream)
	}
	if stream {
		return func(error) { removePlaintext() }
	}

	done := n.api.MeasureEtcdCall(ctx, method)
	return func(err error) {
		done(err)
		removePlaintext()
	}
}

// EtcdHTTP returns the HTTP handler for a keyspace's etcd port. It serves api, plus the node's metrics for clients with
// the view permission. Cross-origin requests are rejected.
func (n *Node) EtcdHTTP(space string, api http.Handler) http.Handler {
	mux := http.NewServeMux()
	mux.Handle("GET /metrics", n.requireGrant(kvdpb.Grant_KIND_VIEW, n.metricsPage()))
	mux.Handle("/", api)

	handler := n.Site().BlockCrossOrigin(mux)
	for _, p := range n.ports.gatewayListenersFor(etcdAPI) {
		if keyspaceNameOrDefault(p.name) == keyspaceNameOrDefault(space) && isLoopback(p.listener.Addr()) {
			handler = n.Site().RequireLocalHost(handler, p.listener.Addr())
		}
	}
	return handler
}
