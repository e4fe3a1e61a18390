package grpctls

import (
	"google.golang.org/grpc/mem"
)

// plainConn is a client connection without TLS. It inspects the first response to detect a port that requires TLS.
type plainConn struct {
	Conn
	responded bool // needs no lock, because gRPC has one reader
}

// Read implements net.Conn.
func (c *plainConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if rejection := c.checkFirstResponse(b[:n]); rejection != nil {
		return 0, rejection
	}
	return n, err
}

func (c *plainConn) checkFirstResponse(resp []byte) error {
	if c.responded || len(resp) == 0 {
		return nil
	}
	c.responded = true
	return checkTLSRequired(c.Conn, resp)
}

// ReadOnReady reads into a buffer from the pool: see package socket.
func (c *plainConn) ReadOnReady(size int, pool mem.BufferPool) (*[]byte, int, error) {
	buf, n, err := c.Conn.ReadOnReady(size, pool)
	if n == 0 || err != nil {
		return buf, n, err
	}
	if rejection := c.checkFirstResponse((*buf)[:n]); rejection != nil {
		pool.Put(buf)
		return nil, 0, rejection
	}
	return buf, n, nil
}
