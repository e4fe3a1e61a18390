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

	"github.com/kvd-io/kvd/internal/socket"
	"github.com/kvd-io/kvd/proto/secure"
)

// Nodes with certificates use TLS. While operators switch it on, node by node, some nodes have no certificates yet, and
// close a connection that begins with TLS. The other node then tries plaintext, if the cluster allows that. If the peer has
// certificates after all, its hello says so, and the node tries TLS again.

// plaintextFor is how long a node is first dialed in plaintext after an attempt with TLS has failed.
const plaintextFor = time.Minute

// maxConnectAttempts limits the attempts to connect without a pause: with TLS, in plaintext, and with TLS again.
const maxConnectAttempts = 3

// plainAddrs has the addresses of nodes without TLS.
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
	maps.DeleteFunc(p.until, func(other string, until time.Time) bool { return other == addr || now.After(until) })
	if plain {
		p.until[addr] = now.Add(plaintextFor)
	}
}

// tlsFirstByte is the first byte of a connection with TLS.
const tlsFirstByte = 0x16

// errHasNoTLS ends a connection with TLS to a node without certificates. The other node then tries plaintext.
var errHasNoTLS = errors.New("the peer uses TLS, but this node has no certificates")

// errTakesTLS ends a connection in plaintext between two nodes that have certificates.
var errTakesTLS = errors.New("the peer has certificates: reconnecting with TLS")

// wantsTLSError means that the peer requires TLS, and this node has no certificates.
type wantsTLSError struct{}

func (wantsTLSError) Error() string {
	return "the peer requires TLS, but this node has no certificates: create a directory for --tls-dir with 'kvctl cert create-node'"
}
func (wantsTLSError) Unwrap() error { return secure.ErrPlaintext }

// errPlaintextEnded ends the connections in plaintext once the cluster does not allow them any more.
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
	switch {
	case t.cfg.Certificates == nil:
		return false
	case !overTLS && (errors.Is(err, errTakesTLS) || errors.Is(err, secure.ErrPlaintext)):
		t.plainAddrs.set(addr, false)
		return true
	case overTLS && speaksNoTLS(err) && t.cfg.AllowsPlaintext():
		t.plainAddrs.set(addr, true)
		return true
	}
	return false
}

// speaksNoTLS reports whether a TLS handshake has failed because the peer has no certificates. Such a peer closes the
// connection. One that rejects this node sends the reason first.
func speaksNoTLS(err error) bool {
	for _, sign := range []error{secure.ErrPlaintext, io.EOF, io.ErrUnexpectedEOF, syscall.ECONNRESET, syscall.EPIPE} {
		if errors.Is(err, sign) {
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
	return secure.Port{TLS: t.cfg.Certificates.ConfigFromNodes(), AllowsPlaintext: t.cfg.AllowsPlaintext}.Accept(ctx, nc)
}

// hangUp closes a connection immediately. TLS would first send a message, and so wait for a peer that hangs.
func hangUp(nc net.Conn) {
	if c, ok := nc.(interface{ NetConn() net.Conn }); ok {
		nc = c.NetConn()
	}
	_ = nc.Close() // an error does not matter, because the connection is not used any more
}
