package memory

import (
	"net"
	"sync"
	"sync/atomic"
	"syscall"

	"github.com/kvd-io/kvd/internal/share"
)

// connBytes is the cost of an idle connection: its goroutines and buffers.
const connBytes = 24 << 10

// Conn is a client connection that is charged to a budget. It is safe for concurrent use. The methods for transfers accept
// a nil Conn, which is never disconnected.
type Conn struct {
	net.Conn
	budget       *Budget
	isOverflow   bool
	lastProgress atomic.Int64 // see Budget.now
	urgent       atomic.Bool
	requests     atomic.Int32
	closeOnce    sync.Once
	reservation  Reservation
	transfers    map[*Transfer]struct{} // nil once the connection is closed
}

// tcpSocket lists the TCP connection methods, beyond net.Conn, that other packages rely on.
type tcpSocket interface {
	syscall.Conn
	CloseWrite() error
	SetNoDelay(noDelay bool) error
}

type tcpConn struct {
	*Conn
	tcpSocket
}

// Admit charges a new connection to its host until the returned connection is closed. The consumer's class must be State.
// If the connection does not fit, Admit returns false, and the caller closes it.
func (c *Consumer) Admit(conn net.Conn) (net.Conn, bool) {
	r := c.For(share.HostOf(conn.RemoteAddr().String()))
	fits := r.TryResize(connBytes)
	if overflow := c.overflow.Load(); !fits && overflow != nil {
		r = overflow.For(r.user)
		fits = r.TryResize(connBytes)
	}
	if !fits {
		return nil, false
	}

	charged := &Conn{
		Conn:        conn,
		budget:      c.budget,
		isOverflow:  r.consumer != c,
		reservation: r,
		transfers:   make(map[*Transfer]struct{}),
	}
	if socket, ok := conn.(tcpSocket); ok {
		return tcpConn{charged, socket}, true
	}
	return charged, true
}

// SetOverflow makes Admit charge connections that do not fit to the named consumer, which has its own guaranteed share. The
// server must close them promptly, so that this share stays available.
func (c *Consumer) SetOverflow(name string) { c.overflow.Store(c.budget.Consumer(name, State)) }

// IsOverflow reports whether the connection was admitted only because of SetOverflow.
func (c *Conn) IsOverflow() bool { return c != nil && c.isOverflow }

// connAddr is a local address that identifies its connection. Addresses are all that TLS, gRPC and net/http pass from a
// connection to its handlers.
type connAddr struct {
	net.Addr
	conn *Conn
}

// LocalAddr implements net.Conn.
func (c *Conn) LocalAddr() net.Addr { return connAddr{c.Conn.LocalAddr(), c} }

// ConnOf returns the Conn whose LocalAddr is local, or nil if the connection did not come from Admit.
func ConnOf(local net.Addr) *Conn {
	addr, _ := local.(connAddr)
	return addr.conn
}

// SetUrgent records that the client's streams carry messages that must not wait behind others, such as lease renewals.
func (c *Conn) SetUrgent() {
	if c != nil {
		c.urgent.Store(true)
	}
}

// IsUrgent reports whether SetUrgent was called.
func (c *Conn) IsUrgent() bool { return c != nil && c.urgent.Load() }

// AddRequests changes the number of the connection's charged requests, and returns the result. It returns 0 for a nil Conn.
func (c *Conn) AddRequests(delta int32) int32 {
	if c == nil {
		return 0
	}
	return c.requests.Add(delta)
}

// IsClosed reports whether Close was called. It returns false for a nil Conn.
func (c *Conn) IsClosed() bool {
	if c == nil {
		return false
	}
	c.budget.mu.Lock()
	defer c.budget.mu.Unlock()
	return c.transfers == nil
}

// Close implements net.Conn. It ends the connection's transfers.
func (c *Conn) Close() error {
	err := c.Conn.Close()
	c.closeOnce.Do(func() {
		c.reservation.Release()
		c.budget.mu.Lock()
		defer c.budget.mu.Unlock()
		for t := range c.transfers {
			t.endLocked()
		}
		c.transfers = nil
	})
	return err
}
