package memnet

import (
	"errors"
	"io"
	"net"
	"os"
	"sync"
	"syscall"
	"time"
)

// bufferBytes is how many bytes one direction of a connection can hold. Writes wait while it is full.
const bufferBytes = 256 << 10

// Conn is one end of a connection. It implements net.Conn.
type Conn struct {
	local, remote Addr
	in, out       *halfConn

	readDeadline, writeDeadline deadline

	once sync.Once
	done chan struct{} // closed by Close
}

// newConnPair makes both ends of a connection.
func newConnPair(from, to Addr, forward, reverse *link) (dialer, acceptor *Conn) {
	out, in := newHalfConn(forward), newHalfConn(reverse)
	out.opposite, in.opposite = in, out
	dialer = newConn(from, to, in, out)
	acceptor = newConn(to, from, out, in)
	return dialer, acceptor
}

func newConn(local, remote Addr, in, out *halfConn) *Conn {
	return &Conn{
		local:         local,
		remote:        remote,
		in:            in,
		out:           out,
		done:          make(chan struct{}),
		readDeadline:  newDeadline(),
		writeDeadline: newDeadline(),
	}
}

// halfConn is one direction of a connection.
type halfConn struct {
	link     *link     // link that carries the bytes
	opposite *halfConn // the other direction of the connection

	readable, writable signal

	mu             sync.Mutex // guards the fields below
	segments       []segment
	buffered       int       // total bytes in segments
	lastArrival    time.Time // when the last segment arrives
	writerClosed   bool      // the reader gets io.EOF after the last segment
	closeArrivesAt time.Time // when the reader can notice that the writer has closed
	closeArrived   bool      // that time has passed on an open link, so a later block does not hide the close
	readerClosed   bool      // further bytes are discarded
	err            error     // set by reset
}

// segment is the bytes of one write, which arrive together.
type segment struct {
	data      []byte
	arrivesAt time.Time
}

func newHalfConn(way *link) *halfConn {
	h := &halfConn{link: way, readable: newSignal(), writable: newSignal()}
	way.mu.Lock()
	way.halves[h] = struct{}{}
	way.mu.Unlock()
	return h
}

// reset makes all further reads and writes fail with err.
func (h *halfConn) reset(err error) {
	h.mu.Lock()
	if h.err == nil {
		h.err = err
		h.segments, h.buffered = nil, 0
	}
	h.mu.Unlock()
	h.detach()
	h.readable.set()
	h.writable.set()
}

// detach removes the direction from its link.
func (h *halfConn) detach() {
	h.link.mu.Lock()
	delete(h.link.halves, h)
	h.link.mu.Unlock()
}

// read copies arrived bytes to p. If it returns neither bytes nor an error, nothing has arrived yet. Then `wait` is the
// time until the next segment arrives, or 0 if that time is unknown.
func (h *halfConn) read(p []byte) (n int, wait time.Duration, err error) {
	blocked, _ := h.link.state()
	now := time.Now()
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.err != nil {
		return 0, 0, h.err
	}
	if blocked && !h.closeArrived {
		return 0, 0, nil
	}

	for len(h.segments) > 0 && n < len(p) {
		s := &h.segments[0]
		if s.arrivesAt.After(now) {
			if n == 0 {
				return 0, s.arrivesAt.Sub(now), nil
			}
			break
		}
		k := copy(p[n:], s.data)
		n += k
		s.data = s.data[k:]
		if len(s.data) == 0 {
			h.segments[0] = segment{}
			h.segments = h.segments[1:]
		}
	}

	if n > 0 {
		h.buffered -= n
		h.writable.set()
		if len(h.segments) > 0 || h.writerClosed {
			h.readable.set() // wake the next reader
		}
		return n, 0, nil
	}

	if h.writerClosed && len(h.segments) == 0 {
		if h.closeArrivesAt.After(now) {
			return 0, h.closeArrivesAt.Sub(now), nil
		}
		h.readable.set()
		return 0, 0, io.EOF
	}
	return 0, 0, nil
}

// checkCloseArrived reports whether the writer has closed and the reader can notice that. From then on the reader
// does notice, even if the link is blocked later.
func (h *halfConn) checkCloseArrived() bool {
	blocked, _ := h.link.state()
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.writerClosed && !blocked && !h.closeArrivesAt.After(time.Now()) {
		h.closeArrived = true
		h.readable.set()
	}
	return h.closeArrived
}

// write buffers as much of p as fits. If the other end has closed the connection, write fails only once a read on
// this end fails, too. Otherwise gRPC would retry the write in a loop until its read returns, and virtual time could
// not pass meanwhile.
func (h *halfConn) write(p []byte) (int, error) {
	closed := h.opposite.checkCloseArrived()
	delay := h.link.delay()
	h.mu.Lock()
	defer h.mu.Unlock()
	switch {
	case h.err != nil:
		return 0, h.err
	case h.readerClosed && closed:
		return 0, syscall.EPIPE
	case h.readerClosed:
		return len(p), nil
	}

	n := min(len(p), bufferBytes-h.buffered)
	if n == 0 {
		return 0, nil
	}
	if arrival := time.Now().Add(delay); arrival.After(h.lastArrival) {
		h.lastArrival = arrival
	}
	h.segments = append(h.segments, segment{append([]byte(nil), p[:n]...), h.lastArrival})
	h.buffered += n
	h.link.sentBytes.Add(int64(n))
	h.link.traffic.add(h.lastArrival, p[:n])

	h.readable.set()
	if h.buffered < bufferBytes {
		h.writable.set() // wake the next writer
	}
	return n, nil
}

// Read implements net.Conn.
func (c *Conn) Read(p []byte) (int, error) {
	for {
		if err := c.checkOpen(&c.readDeadline); err != nil {
			return 0, c.opError("read", err)
		}
		if len(p) == 0 {
			return 0, nil
		}

		n, wait, err := c.in.read(p)
		if errors.Is(err, io.EOF) { // callers compare with ==, so do not wrap it
			return 0, io.EOF
		}
		if err != nil {
			return 0, c.opError("read", err)
		}
		if n > 0 {
			return n, nil
		}

		c.waitFor(c.in.readable, &c.readDeadline, wait)
	}
}

// Write implements net.Conn.
func (c *Conn) Write(p []byte) (int, error) {
	written := 0
	for {
		if err := c.checkOpen(&c.writeDeadline); err != nil {
			return written, c.opError("write", err)
		}
		n, err := c.out.write(p[written:])
		written += n
		if err != nil {
			return written, c.opError("write", err)
		}
		if written == len(p) {
			return written, nil
		}
		if n == 0 {
			c.waitFor(c.out.writable, &c.writeDeadline, 0)
		}
	}
}

// checkOpen returns an error if the connection is closed or the deadline has passed.
func (c *Conn) checkOpen(d *deadline) error {
	select {
	case <-c.done:
		return net.ErrClosed
	case <-d.passed():
		return os.ErrDeadlineExceeded
	default:
		return nil
	}
}

// waitFor waits for the signal, but not longer than the time `wait` if that is positive. It returns early if the
// connection is closed or the deadline passes.
func (c *Conn) waitFor(f signal, d *deadline, wait time.Duration) {
	var arrival <-chan time.Time
	if wait > 0 {
		timer := time.NewTimer(wait)
		defer timer.Stop()
		arrival = timer.C
	}
	select {
	case <-f:
	case <-arrival:
	case <-c.done:
	case <-d.passed():
	}
}

// Close implements net.Conn. Bytes that were already written are still delivered.
func (c *Conn) Close() error {
	c.once.Do(func() {
		close(c.done)
		c.readDeadline.set(time.Time{})
		c.writeDeadline.set(time.Time{})
		_, latency := c.out.link.state()
		c.out.mu.Lock()
		c.out.writerClosed = true
		c.out.closeArrivesAt = time.Now().Add(latency)
		if c.out.lastArrival.After(c.out.closeArrivesAt) {
			c.out.closeArrivesAt = c.out.lastArrival
		}
		c.out.mu.Unlock()
		c.out.readable.set()

		c.in.mu.Lock()
		c.in.readerClosed = true
		c.in.segments, c.in.buffered = nil, 0
		c.in.mu.Unlock()
		c.in.writable.set()
		c.detachIfClosed()
	})
	return nil
}

// detachIfClosed removes each direction from its link if both ends have closed.
func (c *Conn) detachIfClosed() {
	for _, h := range []*halfConn{c.in, c.out} {
		h.mu.Lock()
		closed := h.writerClosed && h.readerClosed
		h.mu.Unlock()
		if closed {
			h.detach()
		}
	}
}

func (c *Conn) reset(err error) {
	c.in.reset(err)
	c.out.reset(err)
}

// LocalAddr implements net.Conn.
func (c *Conn) LocalAddr() net.Addr { return c.local }

// RemoteAddr implements net.Conn.
func (c *Conn) RemoteAddr() net.Addr { return c.remote }

// SetDeadline implements net.Conn.
func (c *Conn) SetDeadline(t time.Time) error {
	if err := c.SetReadDeadline(t); err != nil {
		return err
	}
	return c.SetWriteDeadline(t)
}

// SetReadDeadline implements net.Conn.
func (c *Conn) SetReadDeadline(t time.Time) error { return c.setDeadline(&c.readDeadline, t) }

// SetWriteDeadline implements net.Conn.
func (c *Conn) SetWriteDeadline(t time.Time) error { return c.setDeadline(&c.writeDeadline, t) }

func (c *Conn) setDeadline(d *deadline, t time.Time) error {
	select {
	case <-c.done:
		return c.opError("set", net.ErrClosed)
	default:
	}
	d.set(t)
	return nil
}

func (c *Conn) opError(op string, err error) error {
	return &net.OpError{Op: op, Net: networkName, Source: c.local, Addr: c.remote, Err: err}
}

// signal wakes one waiter. It is not lost if there is no waiter yet.
type signal chan struct{}

func newSignal() signal { return make(signal, 1) }

func (f signal) set() {
	select {
	case f <- struct{}{}:
	default:
	}
}

// deadline is the time after which operations fail. The channel is closed when that time has passed. Setting a new
// deadline then replaces the channel.
type deadline struct {
	mu         sync.Mutex // guards the fields below
	timer      *time.Timer
	ch         chan struct{}
	generation int // number of the current deadline, so that the timer of an earlier one does not close ch
}

func newDeadline() deadline { return deadline{ch: make(chan struct{})} }

func (d *deadline) passed() <-chan struct{} {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.ch
}

func (d *deadline) set(t time.Time) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.timer != nil {
		d.timer.Stop()
		d.timer = nil
	}
	d.generation++
	select {
	case <-d.ch:
		d.ch = make(chan struct{})
	default:
	}

	if t.IsZero() {
		return
	}
	wait := time.Until(t)
	if wait <= 0 {
		close(d.ch)
		return
	}

	epoch := d.generation
	d.timer = time.AfterFunc(wait, func() {
		d.mu.Lock()
		defer d.mu.Unlock()
		if d.generation == epoch {
			close(d.ch)
		}
	})
}
