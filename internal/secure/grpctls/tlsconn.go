package grpctls

import (
	"net"

	"google.golang.org/grpc/mem"

	"github.com/kvd-io/kvd/internal/secure"
)

// firstBytes is the size of the buffer that an idle connection reads into. It fits most small messages.
const firstBytes = 512

// tlsConn is a TLS connection that implements Conn.
type tlsConn struct {
	net.Conn
	raw   *secure.RawConn
	first [firstBytes]byte
}

// newTLSConn returns a TLS connection for gRPC. Connections without TLS are returned unchanged.
func newTLSConn(conn net.Conn) net.Conn {
	if raw := secure.RawConnOf(conn); raw != nil {
		return &tlsConn{Conn: conn, raw: raw}
	}
	return conn
}

// ReadOnReady waits for data, and only then takes a buffer from the pool.
func (c *tlsConn) ReadOnReady(size int, pool mem.BufferPool) (*[]byte, int, error) {
	n, err := c.Read(c.first[:min(size, firstBytes)])
	if n == 0 {
		return nil, 0, err
	}

	buf := pool.Get(size)
	copy(*buf, c.first[:n])
	if n == firstBytes {
		// Add the data that is already buffered. A permanent error is returned again by the next read.
		c.raw.SetNonblocking(true)
		more, _ := c.Read((*buf)[n:])
		c.raw.SetNonblocking(false)
		n += more
	}
	return buf, n, nil
}
