package socket

import (
	"io"
	"net"
	"os"
	"sync"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc/mem"
)

// Optimize returns a connection that behaves as conn does, and costs less CPU if conn is a TCP
// connection of package net. Other connections are returned as they are.
func Optimize(conn net.Conn) net.Conn {
	tcp, ok := conn.(tcpConn)
	if !ok {
		return conn
	}
	raw, err := tcp.SyscallConn()
	if err != nil {
		return conn // it is closed, and its next read or write fails
	}
	c := &optimizedConn{tcpConn: tcp, raw: raw}
	c.in.init(syscall.SYS_READ)
	c.out.init(syscall.SYS_WRITE)
	c.pooled.call = c.readPooled
	return c
}

// tcpConn is a *net.TCPConn, or a wrapper that reads from one and writes to it.
type tcpConn interface {
	net.Conn
	syscall.Conn
	CloseWrite() error
	SetNoDelay(noDelay bool) error
}

type optimizedConn struct {
	tcpConn
	raw     syscall.RawConn
	in, out rawIO
	pooled  pooledRead // guarded by in.mu
}

// rawIO is the reading or the writing half of a connection.
type rawIO struct {
	mu   sync.Mutex // guards the fields below
	buf  []byte     // destination of the read, or source of the write
	n    int        // bytes that were read or written
	err  syscall.Errno
	call func(fd uintptr) (done bool) // kept, because making it allocates
}

func (d *rawIO) init(trap uintptr) {
	d.call = func(fd uintptr) bool {
		for {
			n, _, err := syscall.RawSyscall(trap, fd, uintptr(unsafe.Pointer(unsafe.SliceData(d.buf))), uintptr(len(d.buf)))
			if err == syscall.EINTR {
				continue
			}
			d.n, d.err = int(n), err
			return err != syscall.EAGAIN
		}
	}
}

// Read implements net.Conn.
func (c *optimizedConn) Read(b []byte) (int, error) {
	if len(b) == 0 {
		return 0, nil
	}
	d := &c.in
	d.mu.Lock()
	defer d.mu.Unlock()
	d.buf = b
	err := c.raw.Read(d.call)
	d.buf = nil
	err = c.readError(err)
	if err != nil {
		return 0, err
	}
	return d.n, nil
}

// readError returns the error of a read that has ended. waited is the error of the wait for data.
func (c *optimizedConn) readError(waited error) error {
	switch d := &c.in; {
	case waited != nil:
		return waited
	case d.err != 0:
		return c.opError("read", d.err)
	case d.n == 0:
		return io.EOF
	default:
		return nil
	}
}

// pooledRead is a read that takes its buffer from a pool once there is data.
type pooledRead struct {
	pool mem.BufferPool
	size int
	buf  *[]byte                      // nil: none was needed
	call func(fd uintptr) (done bool) // kept, because making it allocates
}

// ReadOnReady reads into a buffer of a pool. gRPC uses this method if it exists. Otherwise, gRPC
// keeps a buffer for each connection that is not of package net, even while it is idle. The buffer
// belongs to the caller; it is nil if there is an error.
func (c *optimizedConn) ReadOnReady(size int, pool mem.BufferPool) (buf *[]byte, n int, err error) {
	d, p := &c.in, &c.pooled
	d.mu.Lock()
	defer d.mu.Unlock()
	p.pool, p.size = pool, size
	err = c.raw.Read(p.call)
	buf = p.buf
	p.pool, p.buf = nil, nil
	err = c.readError(err)
	if err != nil {
		if buf != nil {
			pool.Put(buf)
		}
		return nil, 0, err
	}
	return buf, d.n, nil
}

func (c *optimizedConn) readPooled(fd uintptr) (done bool) {
	d, p := &c.in, &c.pooled
	p.buf = p.pool.Get(p.size)
	d.buf = *p.buf
	done = d.call(fd)
	d.buf = nil
	if !done {
		p.pool.Put(p.buf)
		p.buf = nil
	}
	return done
}

// Write implements net.Conn.
func (c *optimizedConn) Write(b []byte) (written int, err error) {
	d := &c.out
	d.mu.Lock()
	defer d.mu.Unlock()
	defer func() { d.buf = nil }()
	for written < len(b) {
		d.buf = b[written:]
		if err := c.raw.Write(d.call); err != nil {
			return written, err
		}
		if d.err != 0 {
			return written, c.opError("write", d.err)
		}
		written += d.n
	}
	return written, nil
}

func (c *optimizedConn) opError(op string, err syscall.Errno) error {
	return &net.OpError{Op: op, Net: "tcp", Source: c.LocalAddr(), Addr: c.RemoteAddr(), Err: os.NewSyscallError(op, err)}
}

// limitSilence makes the system close a connection whose other end acknowledges no data for as long
// as limit. By default the system tries for a quarter of an hour.
func limitSilence(conn net.Conn, limit time.Duration) {
	c, ok := conn.(*optimizedConn)
	if !ok {
		return
	}
	// An error means that the connection is closed, and its next read fails.
	_ = c.raw.Control(func(fd uintptr) {
		_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, int(limit.Milliseconds()))
	})
}
