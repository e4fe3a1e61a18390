// Package httpmem limits the request headers of an HTTP/1.1 server, and charges them to a memory budget.
//
// net/http parses a header before any handler can authenticate the client, into a map that can be twenty times larger. So
// the header is charged while it arrives, and a connection whose header does not fit is closed.
package httpmem

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"net"
	"net/http"
	"strings"
	"sync"

	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/internal/share"
)

const (
	// maxHeaderBytes includes the URL, which may have several percent-encoded keys of 4 KiB.
	maxHeaderBytes = 64 << 10
	// A parsed header takes textCopies times its length, and fieldBytes for each field and query parameter.
	textCopies = 2
	fieldBytes = 128
	// freeBytes are covered by the charge for the connection. They include the start of a body that is read with its header.
	freeBytes = 12 << 10
)

type connKey struct{}

// Serve is like s.Serve. The listener must have completed any TLS handshake, and s must have no ConnState hook.
func Serve(s *http.Server, l net.Listener, budget *memory.Budget) error {
	handler := s.Handler
	connContext := s.ConnContext
	s.MaxHeaderBytes = maxHeaderBytes

	s.ConnContext = func(ctx context.Context, nc net.Conn) context.Context {
		c := connOf(nc)
		if connContext != nil {
			ctx = connContext(ctx, c.Conn)
		}
		return context.WithValue(ctx, connKey{}, c)
	}

	s.ConnState = func(nc net.Conn, state http.ConnState) {
		if state != http.StateActive {
			inHeader := state == http.StateNew || state == http.StateIdle
			connOf(nc).reset(0 /* size */, inHeader)
		}
	}

	s.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		c := r.Context().Value(connKey{}).(*conn)
		if !c.reset(parsedBytes(r), false /* inHeader */) {
			panic(http.ErrAbortHandler)
		}
		handler.ServeHTTP(w, r)
	})

	return s.Serve(listener{l, budget.Consumer("request_headers", memory.State)})
}

// parsedBytes returns the memory of a request's URL and header.
func parsedBytes(r *http.Request) int {
	textBytes := textCopies * (len(r.RequestURI) + len(r.Host))
	paramBytes := fieldBytes * strings.Count(r.RequestURI, "&")
	return textBytes + paramBytes + HeaderBytes(r.Header)
}

// HeaderBytes returns the memory of an HTTP header, or of gRPC metadata.
func HeaderBytes(header map[string][]string) (size int) {
	for name, values := range header {
		for _, value := range values {
			size += fieldBytes + textCopies*(len(name)+len(value))
		}
	}
	return size
}

type listener struct {
	net.Listener
	headers *memory.Consumer
}

// Accept implements net.Listener.
func (l listener) Accept() (net.Conn, error) {
	nc, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}

	host := share.HostOf(nc.RemoteAddr().String())
	c := &conn{Conn: nc, reservation: l.headers.For(host)}
	if _, ok := nc.(*tls.Conn); ok {
		return tlsConn{c}, nil
	}
	return c, nil
}

// conn is a connection that is charged for the header of its current request.
// The charge goes through three stages for each request:
//
//  1. While the header arrives, inHeader is set, and each Read adds an estimate for the bytes that it returns.
//  2. Before the handler runs, the size of the parsed header replaces the estimate. Reads of the body are not charged.
//  3. When the connection becomes idle, or is closed or hijacked, the charge is released.
type conn struct {
	net.Conn

	mu          sync.Mutex // guards the fields below
	inHeader    bool
	bytes       int
	reservation memory.Reservation
}

type tlsConn struct{ *conn }

// ConnectionState makes net/http set Request.TLS.
func (c tlsConn) ConnectionState() tls.ConnectionState { return c.Conn.(*tls.Conn).ConnectionState() }

func connOf(nc net.Conn) *conn {
	if c, ok := nc.(tlsConn); ok {
		return c.conn
	}
	return nc.(*conn)
}

// reset replaces the charge, and reports whether the new one fits.
func (c *conn) reset(size int, inHeader bool) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.inHeader = inHeader
	return c.chargeLocked(size)
}

func (c *conn) chargeLocked(size int) bool {
	c.bytes = size
	return c.reservation.TryResize(max(size-freeBytes, 0))
}

// Read implements net.Conn.
func (c *conn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)

	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.inHeader {
		return n, err
	}

	fields := bytes.Count(b[:n], []byte("\n"))
	if !c.chargeLocked(c.bytes + textCopies*n + fieldBytes*fields) {
		// Dropping the bytes with an error would be unsafe, because net/http ignores some errors and reads on.
		_ = c.Close()
	}
	return n, err
}

// CloseWrite lets net/http deliver its last response to a client that is still sending.
func (c *conn) CloseWrite() error {
	if half, ok := c.Conn.(interface{ CloseWrite() error }); ok {
		return half.CloseWrite()
	}
	return errors.ErrUnsupported
}
