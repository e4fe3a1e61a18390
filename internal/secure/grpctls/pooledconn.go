package grpctls

import (
	"net"

	"google.golang.org/grpc/mem"
)

// Conn is a connection with the method ReadOnReady, which gRPC uses if it exists. Otherwise, gRPC keeps a buffer of 64 KiB
// for each connection, even while it is idle.
type Conn interface {
	net.Conn
	// ReadOnReady waits for data, and returns it in a buffer from the pool, which the caller then owns.
	ReadOnReady(size int, pool mem.BufferPool) (*[]byte, int, error)
}

// WithPooledReads adds ReadOnReady to a connection that lacks it, such as a relayed one, or a socket outside of Linux.
func WithPooledReads(conn net.Conn) Conn {
	if c, ok := conn.(Conn); ok {
		return c
	}
	return &pooledConn{Conn: conn}
}

// PooledListener applies WithPooledReads for a server without credentials.
type PooledListener struct{ net.Listener }

// Accept implements net.Listener.
func (l PooledListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return WithPooledReads(conn), nil
}

// pooledConn waits for data with a small buffer of its own.
type pooledConn struct {
	net.Conn
	first   [firstBytes]byte
	hasMore bool // the last read filled its buffer; needs no lock, because gRPC has one reader
}

// ReadOnReady implements Conn. An error that comes with data is returned again by the next read.
func (c *pooledConn) ReadOnReady(size int, pool mem.BufferPool) (*[]byte, int, error) {
	if c.hasMore {
		buf := pool.Get(size)
		n, err := c.Read(*buf)
		c.hasMore = n == size
		if n == 0 {
			pool.Put(buf)
			return nil, 0, err
		}
		return buf, n, nil
	}

	first := c.first[:min(size, firstBytes)]
	n, err := c.Read(first)
	c.hasMore = n == len(first)
	if n == 0 {
		return nil, 0, err
	}
	buf := pool.Get(size)
	copy(*buf, first[:n])
	return buf, n, nil
}
