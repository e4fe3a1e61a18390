package transport

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"sync"
	"syscall"
	"time"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/socket"
)

// Nodes with certificates use TLS. During a rolling switch to TLS, nodes without certificates close any connection that
// starts with a TLS handshake. The dialer then falls back to plaintext, if the cluster allows it. If the peer's hello
// shows that it does have certificates, the dialer retries with TLS.

// plaintextFor is how long plaintext is tried first for an address after a TLS attempt has failed.
const plaintextFor = time.Minute

// maxConnectAttempts limits consecutive dials without backoff: TLS, plaintext, and TLS again.
const maxConnectAttempts = 3

// plainAddrs remembers the addresses of nodes without TLS.
type plainAddrs struct {
	mu    sync.Mutex // guards until
	until map[string]time.Time
}

func (p *plainAddrs) has(addr string) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return time.Now().Before(p.until[addr])
}

func (p *plainAddrs) set(addr string, plain bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	now := time.Now()
	maps.DeleteFunc(p.until, func(other string, until time.Time) bool {
		return other == addr || now.After(until)
	})
	if plain {
		p.until[addr] = now.Add(plaintextFor)
	}
}

// tlsFirstByte is the record type of a TLS handshake, which starts every TLS connection.
const tlsFirstByte = 0x16

// errHasNoTLS closes a TLS connection to a node without certificates. The dialer then tries plaintext.
var errHasNoTLS = errors.New("the peer uses TLS, but this node has no certificates")

// errPeerSupportsTLS closes a plaintext connection between two nodes that both have certificates.
var errPeerSupportsTLS = errors.New("the peer has certificates: reconnecting with TLS")

// wantsTLSError means that the peer requires TLS, and this node has no certificates.
type wantsTLSError struct{}

func (wantsTLSError) Error() string {
	return "the peer requires TLS, but this node has no certificates: create a directory for --tls-dir with 'kvctl cert create-node'"
}
func (wantsTLSError) Unwrap() error { return secure.ErrPlaintext }

// errPlaintextEnded closes plaintext connections once the cluster requires TLS.
var errPlaintextEnded = errors.New("the cluster requires TLS")

// dial connects to a node, over TLS or in plaintext.
func (t *Transport) dial(ctx context.Context, node, addr string, overTLS bool) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()

	nc, err := t.cfg.Dial(ctx, addr)
	if err != nil {
		return nil, fmt.Errorf("dial %s: %w", addr, err)
	}
	nc = socket.Optimize(nc)
	if !overTLS {
		return nc, nil
	}

	nc, err = secure.HandshakeAsClient(ctx, nc, t.cfg.Certificates.ConfigToNode(node))
	if err != nil {
		return nil, fmt.Errorf("TLS with %w", err)
	}
	return nc, nil
}

// switchTLS reports whether, after this error, the next attempt should use plaintext instead of TLS, or TLS instead of
// plaintext.
func (t *Transport) switchTLS(addr string, overTLS bool, err error) bool {
	peerWantsTLS := errors.Is(err, errPeerSupportsTLS) || errors.Is(err, secure.ErrPlaintext)
	peerLacksTLS := overTLS && isTLSUnsupported(err)
	switch {
	case t.cfg.Certificates == nil:
		return false
	case !overTLS && peerWantsTLS:
		t.plainAddrs.set(addr, false /* plain */)
		return true
	case peerLacksTLS && t.cfg.AllowsPlaintext():
		t.plainAddrs.set(addr, true /* plain */)
		return true
	}
	return false
}

// isTLSUnsupported reports whether a TLS handshake has failed because the peer has no certificates. Such a peer closes the
// connection. One that rejects this node sends the reason first.
func isTLSUnsupported(err error) bool {
	for _, target := range []error{secure.ErrPlaintext, io.EOF, io.ErrUnexpectedEOF, syscall.ECONNRESET, syscall.EPIPE} {
		if errors.Is(err, target) {
			return true
		}
	}
	return false
}

// acceptTLS does the TLS handshake on a connection of another node. Without certificates it returns nc.
func (t *Transport) acceptTLS(nc net.Conn) (net.Conn, error) {
	if t.cfg.Certificates == nil {
		return nc, nil
	}
	ctx, cancel := context.WithTimeout(t.ctx, handshakeTimeout)
	defer cancel()
	port := secure.Port{TLS: t.cfg.Certificates.ConfigFromNodes(), AllowsPlaintext: t.cfg.AllowsPlaintext}
	return port.Accept(ctx, nc)
}

// hangUp closes a connection immediately. It skips the TLS close alert, which could block on an unresponsive peer.
func hangUp(nc net.Conn) {
	if c, ok := nc.(interface{ NetConn() net.Conn }); ok {
		nc = c.NetConn()
	}
	_ = nc.Close() // an error does not matter, because the connection is not used any more
}
