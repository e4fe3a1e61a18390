package server

import (
	"context"
	"errors"
	"net"
	"sync"

	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/internal/share"
	"github.com/kvd-io/kvd/server/internal/connlimit"
	"github.com/kvd-io/kvd/server/internal/grpcapi"
)

// A client that can reach node A but not node B can use A as a relay:
//
//	client -> A's client port -> B's peer port -> in-memory pipe -> B's gRPC server
//
// A runs dialRelayed. B runs acceptTunnel, which creates the pipe and passes one end to its relayListener.

var (
	errNoRelay         = errors.New("relays are disabled")
	errPeerUnreachable = errors.New("the node is unreachable")
)

// relayListener passes relayed connections to the client port's server. They report the original client's address, so that
// audit records and fair shares are the same as without a relay.
type relayListener struct {
	addr      net.Addr
	buffers   *memory.Consumer
	conns     chan net.Conn
	closed    chan struct{}
	closeOnce sync.Once
}

// openRelayListener returns the listener for relayed connections, with the client port's TLS and memory limits.
func (n *Node) openRelayListener() net.Listener {
	n.relays = &relayListener{
		addr:    n.ports.client.Addr(),
		buffers: n.budget.Consumer("relayed_connections", memory.State),
		conns:   make(chan net.Conn),
		closed:  make(chan struct{}),
	}
	limited := connlimit.New(n.relays, "client", connlimit.ClientFileSixteenths, nil /* counter */, n.log)
	limited.Memory = n.ports.client.Memory
	listener, _ := n.newGRPCListener(limited, &n.plaintextRelayedConns, false /* http1 */)
	return listener
}

// dialRelayed connects the client at the address from to a member's client port. It goes through the peer port, where the
// member proves its identity and trusts this node with the address.
func (n *Node) dialRelayed(ctx context.Context, node, from string) (net.Conn, error) {
	switch {
	case node == n.cfg.Name:
		return n.acceptTunnel(ctx, from)
	case !n.shardNode.MayReach(node):
		return nil, errPeerUnreachable
	}
	return n.shardNode.DialClientPort(ctx, node, from)
}

// acceptTunnel connects a relayed client to the client port, or a peer's gateway if from is empty.
func (n *Node) acceptTunnel(ctx context.Context, from string) (net.Conn, error) {
	switch {
	case from == "":
		return n.dialOwnClientPort(ctx)
	case n.cfg.NoRelay:
		return nil, errNoRelay
	}

	reservation := n.relays.buffers.For(share.HostOf(from))
	if !reservation.TryResize(grpcapi.RelayBytes) {
		return nil, memory.ErrOverloaded
	}

	clientEnd, serverEnd := net.Pipe()
	conn := &relayedConn{Conn: serverEnd, from: relayedAddr(from), release: sync.OnceFunc(reservation.Release)}
	select {
	case n.relays.conns <- conn:
		return clientEnd, nil
	case <-n.relays.closed:
	case <-ctx.Done():
	}
	return nil, errors.Join(net.ErrClosed, conn.Close())
}

// Accept implements net.Listener.
func (l *relayListener) Accept() (net.Conn, error) {
	select {
	case conn := <-l.conns:
		return conn, nil
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

// Close implements net.Listener.
func (l *relayListener) Close() error {
	l.closeOnce.Do(func() { close(l.closed) })
	return nil
}

// Addr implements net.Listener.
func (l *relayListener) Addr() net.Addr { return l.addr }

// relayedConn is the server's end of a relayed connection. Closing it releases its memory reservation.
type relayedConn struct {
	net.Conn
	from    relayedAddr
	release func()
}

// RemoteAddr implements net.Conn.
func (c *relayedConn) RemoteAddr() net.Addr { return c.from }

// Close implements net.Conn.
func (c *relayedConn) Close() error {
	c.release()
	return c.Conn.Close()
}

// relayedAddr is a client's address as the relay sees it.
type relayedAddr string

func (relayedAddr) Network() string  { return "relay" }
func (a relayedAddr) String() string { return string(a) }
