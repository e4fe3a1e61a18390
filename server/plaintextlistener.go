package server

import (
	"context"
	"crypto/tls"
	"net"
	"slices"
	"sync"

	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/shard/access"
)

// minPruneConns is the minimum number of tracked connections at which closed ones are pruned.
const minPruneConns = 64

// plaintextListener tracks the plaintext connections of a port that also accepts TLS. They can stay open for months, and
// must be closed when the cluster starts to require TLS.
type plaintextListener struct {
	net.Listener
	acceptsPlaintext func() bool // reports whether the port accepts plaintext now

	mu             sync.Mutex // guards the fields below
	conns          []net.Conn // may include closed connections
	pruneThreshold int        // length of conns at which closed ones are pruned
}

// Accept implements net.Listener.
func (l *plaintextListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if _, secured := conn.(*tls.Conn); err != nil || secured {
		return conn, err
	}

	l.add(conn)
	// Check after adding: closeAll may have run before the connection was in the list.
	if !l.acceptsPlaintext() {
		// To the server, this looks like a client disconnect.
		_ = conn.Close()
	}
	return conn, nil
}

func (l *plaintextListener) add(conn net.Conn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.conns) >= l.pruneThreshold {
		l.conns = slices.DeleteFunc(l.conns, hasEnded)
		l.pruneThreshold = max(minPruneConns, 2*len(l.conns))
	}
	l.conns = append(l.conns, conn)
}

// hasEnded reports whether this end has closed a connection. The port must charge its connections to a memory budget.
func hasEnded(conn net.Conn) bool { return memory.ConnOf(conn.LocalAddr()).IsClosed() }

// closeAll closes all connections without TLS.
func (l *plaintextListener) closeAll() {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, conn := range l.conns {
		_ = conn.Close() // it may already be closed
	}
	l.conns = nil
}

// endUnauthorized closes the plaintext connections and the streams that new access rules no longer allow.
func (n *Node) endUnauthorized(ctx context.Context, rules *access.Rules) {
	if n.certificates != nil && !n.acceptsPlaintext() {
		n.plaintextConns.closeAll()
		n.plaintextRelayedConns.closeAll()
		for _, p := range n.ports.gatewayListeners {
			p.plaintextConns.closeAll()
		}
	}
	n.auth.Reauthorize(ctx, rules)
}

// acceptsPlaintext reports whether callers without TLS are accepted. A node that is still opening its data does not know
// yet, and accepts none.
func (n *Node) acceptsPlaintext() bool { return n.dataOpen.Load() && n.shardNode.AllowsPlaintext() }
