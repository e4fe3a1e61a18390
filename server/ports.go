package server

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"syscall"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"google.golang.org/grpc/credentials"

	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/secure/grpctls"
	"github.com/kvd-io/kvd/internal/socket"
	"github.com/kvd-io/kvd/server/internal/connlimit"
)

// ports are the node's listeners.
type ports struct {
	client, peer, http *connlimit.Listener
	gatewayListeners   []*gatewayListener // the etcd, Consul and ZooKeeper ports
}

// PortError is returned by Open when it cannot listen on a port. Field is the flag name without the leading dashes.
type PortError struct {
	Field string
	Addr  string
	Err   error
}

func (e *PortError) Error() string {
	if errors.Is(e.Err, syscall.EADDRINUSE) {
		return fmt.Sprintf("%s is in use by another process: stop that process, or choose another address with --%s", e.Addr, e.Field)
	}
	return fmt.Sprintf("--%s: %v", e.Field, e.Err)
}

func (e *PortError) Unwrap() error { return e.Err }

// openPorts opens all ports, or none.
func openPorts(cfg Config, budget *memory.Budget) (*ports, error) {
	var listeners []net.Listener
	addrs := []addrFlag{
		{"listen-client", cfg.ListenClient},
		{"listen-peer", cfg.ListenPeer},
		{"listen-http", cfg.ListenHTTP},
	}
	gateways := cfg.gatewayAddrs()
	for _, l := range gateways {
		addrs = append(addrs, addrFlag{l.flag(), l.addr})
	}

	for _, l := range addrs {
		ln, err := cfg.Listen("tcp", l.addr)
		if err != nil {
			for _, other := range listeners {
				other.Close()
			}
			return nil, &PortError{Field: l.field, Addr: l.addr, Err: err}
		}
		listeners = append(listeners, ln)
	}

	counter := new(connlimit.HostConnCounter)
	p := &ports{
		client: connlimit.New(listeners[0], "client", connlimit.ClientFileSixteenths, counter, cfg.Logger),
		peer:   connlimit.New(listeners[1], "peer", connlimit.PeerFileSixteenths, counter, cfg.Logger),
		http:   connlimit.New(listeners[2], "http", connlimit.HTTPFileSixteenths, counter, cfg.Logger),
	}

	// Peer connections are not charged, so that clients cannot hold up Raft.
	p.client.Memory = budget.Consumer("client_connections", memory.State)
	p.http.Memory = budget.Consumer("http_connections", memory.State)
	for i, addr := range gateways {
		l := connlimit.New(listeners[3+i], addr.portName(), connlimit.ClientFileSixteenths, counter, cfg.Logger)
		l.Memory = budget.Consumer(addr.api+"_connections", memory.State)
		p.gatewayListeners = append(p.gatewayListeners, &gatewayListener{gatewayAddr: addr, listener: l})
	}
	return p, nil
}

func (p *ports) all() []*connlimit.Listener {
	listeners := []*connlimit.Listener{p.client, p.peer, p.http}
	for _, l := range p.gatewayListeners {
		listeners = append(listeners, l.listener)
	}
	return listeners
}

func (p *ports) closeAll() {
	for _, l := range p.all() {
		l.Close()
	}
}

// withAdvertisedAddrs defaults each unset advertised address to the actual listen address.
func (p *ports) withAdvertisedAddrs(cfg Config) Config {
	cfg.AdvertiseClient = cmp.Or(cfg.AdvertiseClient, p.client.Addr().String())
	cfg.AdvertisePeer = cmp.Or(cfg.AdvertisePeer, p.peer.Addr().String())
	cfg.AdvertiseHTTP = cmp.Or(cfg.AdvertiseHTTP, p.http.Addr().String())
	cfg.AdvertiseEtcd = p.advertiseEtcd(cfg)
	return cfg
}

// newGRPCListener returns a listener for gRPC, and its credentials, which are nil without certificates. With
// certificates, the connections without TLS are added to plain. If http1 is set, the port also accepts HTTP/1.1: see
// secure.SpeaksHTTP1.
func (n *Node) newGRPCListener(
	l *connlimit.Listener, plain *plaintextListener, http1 bool,
) (net.Listener, credentials.TransportCredentials) {
	listener := socket.Listener{Listener: l}
	if n.certificates == nil && !http1 {
		return grpctls.PooledListener{Listener: listener}, nil
	}
	if n.certificates == nil {
		port := secure.Port{AllowsPlaintext: func() bool { return true }, DetectHTTP1: true}
		return secure.Listen(listener, port, n.log), nil
	}

	protocols := []string{secure.ProtoHTTP2}
	// Prefer HTTP/1.1, because curl offers both protocols, whereas gRPC clients offer only HTTP/2.
	if http1 {
		protocols = []string{secure.ProtoHTTP1, secure.ProtoHTTP2}
	}
	port := secure.Port{
		TLS:             n.certificates.ConfigFromClients(protocols...),
		AllowsPlaintext: n.acceptsPlaintext,
		DetectHTTP1:     http1,
	}
	plain.Listener = secure.Listen(listener, port, n.log)
	plain.acceptsPlaintext = port.AllowsPlaintext
	return plain, grpctls.ServerCredentials(port)
}

// registerProcessMetrics registers the metrics of the Go runtime, the process and the ports. It fails if
// another node uses the registry.
func registerProcessMetrics(reg prometheus.Registerer, p *ports) error {
	toRegister := []prometheus.Collector{
		collectors.NewGoCollector(),
		collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}),
	}
	for _, l := range p.all() {
		toRegister = append(toRegister, l.RejectedCounter)
	}

	for _, c := range toRegister {
		if err := reg.Register(c); err != nil {
			return fmt.Errorf("register metrics (each node needs its own registry): %w", err)
		}
	}
	return nil
}
