package secure

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"syscall"
)

// recordHandshake is the first byte of each TLS connection. No plaintext protocol of kvd begins with it: HTTP and the
// greeting of nodes begin with a letter.
const recordHandshake = 0x16

// plaintextResponse is sent to clients without TLS if a port requires it. It is readable for users of curl, and recognized
// by clients of kvd.
const plaintextResponse = "HTTP/1.0 400 Bad Request\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\nThis port requires TLS.\n"

// Port describes which connections a port accepts.
type Port struct {
	TLS *tls.Config // created by a Source; nil if TLS is not supported
	// AllowsPlaintext reports whether connections without TLS are currently accepted. If it is nil, they never are.
	AllowsPlaintext func() bool
	// DetectHTTP1 enables SpeaksHTTP1 for connections without TLS.
	DetectHTTP1 bool
}

// Accept performs the TLS handshake on a new connection, and gives up when ctx is done. It returns a *tls.Conn, or a
// plaintext connection if the port allows it. On failure it closes conn. A conn that is already a *tls.Conn is returned
// unchanged.
func (p Port) Accept(ctx context.Context, conn net.Conn) (net.Conn, error) {
	if secured, ok := conn.(*tls.Conn); ok {
		return secured, nil
	}
	accepted, err := p.accept(ctx, conn)
	if err != nil {
		_ = conn.Close()
		return nil, fmt.Errorf("connection from %s: %w", conn.RemoteAddr(), err)
	}
	return accepted, nil
}

func (p Port) accept(ctx context.Context, conn net.Conn) (net.Conn, error) {
	// Do not set a deadline on conn, which would replace the caller's.
	stop := context.AfterFunc(ctx, func() { _ = conn.Close() })
	first, peeked, err := firstBytes(conn, 1)
	canceled := !stop()

	switch {
	case canceled:
		return nil, fmt.Errorf("no data received: %w", context.Cause(ctx))
	case err != nil:
		return nil, err

	case first[0] == recordHandshake && p.TLS != nil:
		raw := &RawConn{Conn: peeked, accepting: true}
		secured := tls.Server(raw, p.TLS)
		if err := raw.handshake(ctx, secured, p.TLS); err != nil {
			return nil, explainRejection(err)
		}
		raw.accepting = false
		return secured, nil

	case p.AllowsPlaintext != nil && p.AllowsPlaintext():
		if p.DetectHTTP1 {
			return detectHTTP1(ctx, peeked)
		}
		return peeked, nil
	}

	reject(ctx, peeked, plaintextResponse)
	return nil, &causeError{ErrPlaintext, "received plaintext, but this port requires TLS"}
}

// reject sends a response to a connection that is not accepted.
func reject(ctx context.Context, conn net.Conn, resp string) {
	stop := context.AfterFunc(ctx, func() { _ = conn.Close() })
	defer stop()

	// Read the request first. Closing a connection with unread data resets it, and the client might lose the response.
	if _, err := conn.Read(make([]byte, 4<<10)); err == nil {
		_, _ = io.WriteString(conn, resp)
	}
}

// http1Conn is a connection without TLS that uses HTTP/1.1.
type http1Conn struct{ net.Conn }

// detectHTTP1 returns an http1Conn if a connection without TLS begins like HTTP/1.1. HTTP/2 begins with "PRI".
func detectHTTP1(ctx context.Context, conn net.Conn) (net.Conn, error) {
	stop := context.AfterFunc(ctx, func() { _ = conn.Close() })
	defer stop()

	first, peeked, err := firstBytes(conn, 2)
	if err != nil {
		return peeked, err
	}
	startsWithMethod := first[0] >= 'A' && first[0] <= 'Z'
	if startsWithMethod && string(first) != "PR" {
		return http1Conn{peeked}, nil
	}
	return peeked, nil
}

// SpeaksHTTP1 reports whether a connection accepted by a Port with DetectHTTP1 uses HTTP/1.1. With TLS, ALPN decides:
// clients that support both versions get the port's preference.
func SpeaksHTTP1(conn net.Conn) bool {
	if secured, ok := conn.(*tls.Conn); ok {
		return secured.ConnectionState().NegotiatedProtocol != ProtoHTTP2
	}
	_, ok := conn.(http1Conn)
	return ok
}

// firstBytes waits for the first n bytes, and returns them with a connection from which they can be read again.
func firstBytes(conn net.Conn, n int) ([]byte, net.Conn, error) {
	first := make([]byte, n)
	if ok, err := peek(conn, first); ok {
		return first, conn, err
	}
	_, err := io.ReadFull(conn, first)
	return first, &replayedConn{conn, first}, err
}

// replayedConn is a connection whose first bytes have already been read.
type replayedConn struct {
	net.Conn
	first []byte
}

func (c *replayedConn) Read(b []byte) (int, error) {
	if len(c.first) == 0 {
		return c.Conn.Read(b)
	}
	n := copy(b, c.first)
	c.first = c.first[n:]
	return n, nil
}

// HandshakeAsClient performs the TLS handshake on an outgoing connection, using a configuration from a Source. On failure
// it closes conn.
func HandshakeAsClient(ctx context.Context, conn net.Conn, cfg *tls.Config) (net.Conn, error) {
	raw := &RawConn{Conn: conn}
	c := &dialedConn{tls.Client(raw, cfg)}
	err := raw.handshake(ctx, c.Conn, cfg)
	if err == nil {
		return c, nil
	}

	_ = conn.Close()
	if errors.As(err, new(tls.RecordHeaderError)) {
		err = &causeError{ErrPlaintext, "the node does not use TLS: configure certificates on it, or connect in plaintext"}
	} else if errors.Is(err, io.EOF) || errors.Is(err, syscall.ECONNRESET) {
		err = fmt.Errorf("the node closed the connection during the handshake (%w): check that it has TLS certificates", err)
	}
	return nil, fmt.Errorf("%s: %w", conn.RemoteAddr(), explainRejection(err))
}

// dialedConn explains why the server rejects this client. In TLS 1.3, the client learns this only after the handshake,
// with its first read.
type dialedConn struct{ *tls.Conn }

func (c *dialedConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if err != nil && !errors.Is(err, io.EOF) {
		err = explainRejection(err)
	}
	return n, err
}

// explainRejection turns a TLS alert from the peer into an actionable error. It returns other errors unchanged.
func explainRejection(err error) error {
	if op, ok := errors.AsType[*net.OpError](err); ok && op.Op == "remote error" {
		if strings.Contains(op.Err.Error(), "no application protocol") {
			return &causeError{ErrRejected, "wrong port: nodes use separate ports for clients and peers"}
		}
		text := fmt.Sprintf("the remote end rejected the handshake (%v): check its log, and compare the CAs on "+
			"both sides with 'kvctl cert show'", op.Err)
		return &causeError{ErrRejected, text}
	}
	return err
}

// CheckTLSRequired returns an error if the first response to a client without TLS says that the port requires TLS.
func CheckTLSRequired(resp []byte) error {
	const alert = 0x15 // TLS alert, sent by servers other than kvd
	if len(resp) == 0 {
		return nil
	}

	head := resp[:min(len(resp), len(plaintextResponse))]
	if resp[0] == alert || strings.HasPrefix(plaintextResponse, string(head)) {
		return &causeError{ErrTLSRequired, "the node requires TLS: specify the cluster's CA"}
	}
	return nil
}
