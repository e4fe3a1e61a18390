package server

import (
	"context"
	"crypto/tls"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/shard/access"
)

// minPruneConns is how many connections a plaintextListener collects before it removes those that have ended.
const minPruneConns = 64

// plaintextListener keeps a list of the connections without TLS of a port that accepts both kinds. Some last for months, and
// have to be closed when the cluster requires TLS.
type plaintextListener struct {
	net.Listener
	acceptsPlaintext func() bool // reports whether the port accepts plaintext now

	mu             sync.Mutex // guards the fields below
	conns          []net.Conn // some may have ended
	pruneThreshold int        // ended connections are removed when there are this many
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
		_ = conn.Close() // the server sees the same as if the client had closed it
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

// hasEnded reports whether this end has closed a connection. Setting a write deadline fails then, and has no other effect,
// because the servers set none.
func hasEnded(conn net.Conn) bool { return conn.SetWriteDeadline(time.Time{}) != nil }

// closeAll closes all connections without TLS.
func (l *plaintextListener) closeAll() {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, conn := range l.conns {
		_ = conn.Close() // it may have ended already
	}
	l.conns = nil
}

// endUnauthorized ends what new rules do not allow: connections without TLS, and streams.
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
