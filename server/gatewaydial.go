package server

import (
	"cmp"
	"context"
	"errors"
	"net"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/socket"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// directDialTimeout is how long a gateway tries a peer's advertised client address before it goes through the peer port.
const directDialTimeout = 500 * time.Millisecond

// DialClient connects to the client port of a node with TLS, if this node has certificates. It presents the node's
// certificate if asNode is set, and none otherwise.
func (n *Node) DialClient(ctx context.Context, addr string, asNode bool) (net.Conn, error) {
	conn, err := n.dialClientPort(ctx, addr)
	if err != nil || n.certificates == nil {
		return conn, err
	}

	host, _, err := net.SplitHostPort(addr)
	if err != nil {
		host = addr
	}
	cfg := n.certificates.ConfigToServer(host)
	if !asNode {
		cfg.GetClientCertificate = nil
	}

	tlsConn, err := secure.HandshakeAsClient(ctx, conn, cfg)
	// The other node may not have certificates yet.
	if errors.Is(err, secure.ErrPlaintext) && n.acceptsPlaintext() {
		return n.dialClientPort(ctx, addr)
	}
	return tlsConn, err
}

// dialClientPort connects to the node that advertises addr, which may be reachable only from outside the cluster. It falls
// back to a tunnel through the peer port, which costs an extra copy.
func (n *Node) dialClientPort(ctx context.Context, addr string) (net.Conn, error) {
	var target *kvdpb.Node
	if n.dataOpen.Load() {
		target = n.shardNode.Map().NodeByID(cmp.Or(socket.Target(ctx), n.cfg.Name))
	}
	if target == nil {
		return n.cfg.Dial(ctx, addr)
	}

	isAdvertised := addr == target.ClientAddr || addr == n.cfg.AdvertiseClient
	switch {
	case target.Id == n.cfg.Name && isAdvertised:
		return n.dialOwnClientPort(ctx)
	case addr != target.ClientAddr:
		return n.cfg.Dial(ctx, addr)
	}
	return n.dialPeerClientPort(ctx, target, addr)
}

// dialPeerClientPort tries a peer's advertised address unless it is ambiguous, and then a tunnel.
func (n *Node) dialPeerClientPort(ctx context.Context, target *kvdpb.Node, addr string) (net.Conn, error) {
	var directErr error
	if !n.hasAmbiguousAddr(target) {
		directCtx, cancel := context.WithTimeout(ctx, directDialTimeout)
		defer cancel()
		conn, err := n.cfg.Dial(directCtx, addr)
		if err == nil {
			return conn, nil
		}
		directErr = err
	}

	conn, err := n.shardNode.DialClientPort(ctx, target.Id, "" /* from */)
	if err != nil {
		return nil, cmp.Or(directErr, err)
	}
	return conn, nil
}

func (n *Node) dialOwnClientPort(ctx context.Context) (net.Conn, error) {
	return n.cfg.Dial(ctx, n.ClientAddr())
}

// hasAmbiguousAddr reports whether a peer's client address could lead to another process: other nodes advertise it too, or it
// is the loopback address of another host.
func (n *Node) hasAmbiguousAddr(peer *kvdpb.Node) bool {
	if secure.IsLoopback(peer.ClientAddr) && !secure.IsLoopback(peer.PeerAddr) {
		return true
	}
	return slices.ContainsFunc(n.shardNode.Map().Nodes, func(other *kvdpb.Node) bool {
		return other.Id != peer.Id && other.ClientAddr == peer.ClientAddr
	})
}
