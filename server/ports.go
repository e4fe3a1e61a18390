package server

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"syscall"

	"github.com/kvd-io/kvd/internal/memory"
)

// ports are the node's listeners.
type ports struct {
	client, peer, http *listener
	gatewayListeners   []*gatewayListener // for other APIs
}

// PortError is returned by Open when it cannot listen on a port. Field is the flag name without the leading dashes.
type PortError struct {
	Field, Addr string
	Err         error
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
	var opened []net.Listener
	addrs := []struct{ field, addr string }{
		{"listen-client", cfg.ListenClient},
		{"listen-peer", cfg.ListenPeer},
		{"listen-http", cfg.ListenHTTP},
	}
	extra := cfg.gatewayAddrs()
	for _, l := range extra {
		addrs = append(addrs, struct{ field, addr string }{l.flag(), l.addr})
	}
	for _, l := range addrs {
		ln, err := cfg.Listen("tcp", l.addr)
		if err != nil {
			for _, other := range opened {
				other.Close()
			}
			return nil, &PortError{Field: l.field, Addr: l.addr, Err: err}
		}
		opened = append(opened, ln)
	}
	all := new(hostConnCounter)
	p := &ports{
		client: newListener(opened[0], "client", clientFileSixteenths, all, cfg.Logger),
		peer:   newListener(opened[1], "peer", peerFileSixteenths, all, cfg.Logger),
		http:   newListener(opened[2], "http", httpFileSixteenths, all, cfg.Logger),
	}
	// Peer connections are not charged, so that clients cannot hold up Raft.
	p.client.memory = budget.Consumer("client_connections", memory.State)
	p.http.memory = budget.Consumer("http_connections", memory.State)
	for i, addr := range extra {
		l := newListener(opened[3+i], addr.portName(), clientFileSixteenths, all, cfg.Logger)
		l.memory = budget.Consumer(addr.api+"_connections", memory.State)
		p.gatewayListeners = append(p.gatewayListeners, &gatewayListener{gatewayAddr: addr, listener: l})
	}
	return p, nil
}

func (p *ports) all() []*listener {
	all := []*listener{p.client, p.peer, p.http}
	for _, l := range p.gatewayListeners {
		all = append(all, l.listener)
	}
	return all
}

func (p *ports) closeAll() {
	for _, l := range p.all() {
		l.Close()
	}
}

// withAdvertisedAddrs sets the addresses to advertise that are not in the config to those on which the node listens.
func (p *ports) withAdvertisedAddrs(cfg Config) Config {
	cfg.AdvertiseClient = cmp.Or(cfg.AdvertiseClient, p.client.Addr().String())
	cfg.AdvertisePeer = cmp.Or(cfg.AdvertisePeer, p.peer.Addr().String())
	cfg.AdvertiseHTTP = cmp.Or(cfg.AdvertiseHTTP, p.http.Addr().String())
	cfg.AdvertiseEtcd = p.advertiseEtcd(cfg)
	return cfg
}
