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

// Optimize wraps a TCP connection so that its reads and writes use less CPU. Other connections are returned unchanged.
func Optimize(conn net.Conn) net.Conn {
	tcp, ok := conn.(tcpConn)
	if !ok {
		return conn
	}
	raw, err := tcp.SyscallConn()
	if err != nil {
		// The connection is closed, so its next read or write reports the error.
		return conn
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

// optimizedConn reads and writes with raw system calls, which bypass the Go scheduler.
// That is safe because the socket is non-blocking: a call that would block returns EAGAIN instead.
//
// syscall.RawConn runs a callback, and waits in the network poller for as long as that returns false. A new closure for
// each read or write would allocate, so each direction has one permanent callback, whose argument and results are fields
// of rawIO. The caller locks rawIO.mu, sets buf, passes call to RawConn, and then finds the results in n and err.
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
	call func(fd uintptr) (done bool) // cached, because creating it allocates
}

// init builds the syscall.RawConn callback for a system call. On EAGAIN it returns false, to wait in the network poller.
func (d *rawIO) init(trap uintptr) {
	d.call = func(fd uintptr) bool {
		for {
			n, _, err := syscall.RawSyscall(trap, fd, uintptr(unsafe.Pointer(unsafe.SliceData(d.buf))), uintptr(len(d.buf)))
			if err == syscall.EINTR {
				continue
			}
			d.n = int(n)
			d.err = err
			return err != syscall.EAGAIN
		}
	}
}

// Read implements net.Conn.
func (c *optimizedConn) Read(b []byte) (int, error) {
	if len(b) == 0 {
		return 0, nil
	}

	in := &c.in
	in.mu.Lock()
	defer in.mu.Unlock()

	in.buf = b
	err := c.raw.Read(in.call)
	in.buf = nil

	err = c.readError(err)
	if err != nil {
		return 0, err
	}
	return in.n, nil
}

// readError returns the error of a completed read. waitErr is the error from waiting for data.
func (c *optimizedConn) readError(waitErr error) error {
	switch in := &c.in; {
	case waitErr != nil:
		return waitErr
	case in.err != 0:
		return c.opError("read", in.err)
	case in.n == 0:
		return io.EOF
	default:
		return nil
	}
}

// pooledRead is a read that takes its buffer from a pool once there is data.
type pooledRead struct {
	pool mem.BufferPool
	size int
	buf  *[]byte                      // nil until there is data
	call func(fd uintptr) (done bool) // cached, because creating it allocates
}

// ReadOnReady waits for data and reads it into a pooled buffer. Without this method, gRPC would keep a buffer for each
// wrapped connection, even an idle one. The caller owns the buffer, which is nil on error.
func (c *optimizedConn) ReadOnReady(size int, pool mem.BufferPool) (buf *[]byte, n int, err error) {
	d := &c.in
	p := &c.pooled
	d.mu.Lock()
	defer d.mu.Unlock()

	p.pool = pool
	p.size = size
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
	d := &c.in
	p := &c.pooled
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
	out := &c.out
	out.mu.Lock()
	defer out.mu.Unlock()
	defer func() { out.buf = nil }()

	for written < len(b) {
		out.buf = b[written:]
		if err := c.raw.Write(out.call); err != nil {
			return written, err
		}
		if out.err != 0 {
			return written, c.opError("write", out.err)
		}
		written += out.n
	}
	return written, nil
}

func (c *optimizedConn) opError(op string, err syscall.Errno) error {
	return &net.OpError{
		Op:     op,
		Net:    "tcp",
		Source: c.LocalAddr(),
		Addr:   c.RemoteAddr(),
		Err:    os.NewSyscallError(op, err),
	}
}

// setUserTimeout makes the kernel close a connection if sent data stays unacknowledged for limit. By default the kernel
// retransmits for about 15 minutes.
func setUserTimeout(conn net.Conn, limit time.Duration) {
	c, ok := conn.(*optimizedConn)
	if !ok {
		return
	}
	// An error means that the connection is closed, and its next read fails.
	_ = c.raw.Control(func(fd uintptr) {
		_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, int(limit.Milliseconds()))
	})
}
