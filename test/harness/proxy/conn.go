package proxy

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"time"
)

// These constants bound the data that a connection holds in each direction. Further data stays in the sender's socket.
const (
	chunkBytes = 16 << 10
	maxChunks  = 256
)

// conn is a connection through a link. The host that dialled is at near, and the target is at far.
type conn struct {
	near          *net.TCPConn
	fromHost      string
	toFar, toNear *stream
	cancel        context.CancelFunc // resets the connection

	mu     sync.Mutex   // guards the fields below
	far    *net.TCPConn // nil until the target is dialled
	broken bool
}

// forward forwards all data until both sides have closed the connection, or it breaks.
func (c *conn) forward(ctx context.Context, target string) {
	var readers sync.WaitGroup
	defer readers.Wait()
	defer c.reset() // once both sides have closed, a reset loses nothing
	readers.Go(func() { c.toFar.readFrom(ctx, c.near) })

	far, err := c.dial(ctx, target)
	if err != nil {
		_ = c.toNear.path.awaitArrival(ctx, time.Now()) // "connection refused" travels the return path, too
		return
	}
	if !c.setFar(far) {
		_ = far.Close() // no data was sent on it
		return
	}
	readers.Go(func() { c.toNear.readFrom(ctx, far) })

	var delivering sync.WaitGroup
	for _, d := range []struct {
		s  *stream
		to *net.TCPConn
	}{{c.toFar, far}, {c.toNear, c.near}} {
		delivering.Go(func() {
			if d.s.deliver(ctx, d.to) != nil {
				c.cancel()
			}
		})
	}
	delivering.Wait()
}

// dial connects to the target, unless the host at near has already closed the connection.
func (c *conn) dial(ctx context.Context, target string) (*net.TCPConn, error) {
	if err := c.toFar.path.awaitArrival(ctx, time.Now()); err != nil {
		return nil, err
	}
	if c.toFar.ended.Load() {
		return nil, errClosedEarly
	}
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	far, err := new(net.Dialer).DialContext(ctx, "tcp", target)
	if err != nil {
		return nil, err
	}
	return far.(*net.TCPConn), nil
}

// setFar stores the connection to the target. It returns false if the connection was reset meanwhile.
func (c *conn) setFar(far *net.TCPConn) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.broken {
		c.far = far
	}
	return !c.broken
}

// reset breaks the connection at both ends.
func (c *conn) reset() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.broken {
		return
	}
	c.broken = true
	c.cancel()
	for _, end := range []*net.TCPConn{c.near, c.far} {
		if end != nil {
			_ = end.SetLinger(0) // a closed connection needs no reset
			_ = end.Close()
		}
	}
}

// stream is one direction of a connection.
type stream struct {
	path, reverse *path
	chunks        chan chunk
	ended         atomic.Bool // the sender has closed or reset the connection
}

// chunk is the result of one read: data, or an error.
type chunk struct {
	data []byte
	sent time.Time
	err  error
}

func newStream(forward, reverse *path) *stream {
	return &stream{path: forward, reverse: reverse, chunks: make(chan chunk, maxChunks)}
}

// readFrom reads the sender's data until it ends.
func (s *stream) readFrom(ctx context.Context, from *net.TCPConn) {
	buf := make([]byte, chunkBytes)
	for {
		n, err := from.Read(buf)
		s.path.sent.Add(int64(n))
		if n > 0 && !s.push(ctx, chunk{data: bytes.Clone(buf[:n])}) {
			return
		}
		if err != nil {
			s.ended.Store(true)
			s.push(ctx, chunk{err: err})
			return
		}
	}
}

func (s *stream) push(ctx context.Context, c chunk) bool {
	c.sent = time.Now()
	select {
	case s.chunks <- c:
		return true
	case <-ctx.Done():
		return false
	}
}

// These are the reasons why a connection breaks: a reset by one side, or a close before the target was dialled.
var (
	errReset       = errors.New("reset")
	errClosedEarly = errors.New("closed before the target was dialled")
)

// deliver writes each chunk to the receiver when it has travelled the path. It returns nil once the sender has closed
// its side.
func (s *stream) deliver(ctx context.Context, to *net.TCPConn) error {
	for {
		var c chunk
		select {
		case c = <-s.chunks:
		case <-ctx.Done():
			return ctx.Err()
		}
		if err := s.path.awaitArrival(ctx, c.sent); err != nil {
			return err
		}

		switch {
		case errors.Is(c.err, io.EOF):
			_ = to.CloseWrite() // an error only says that the receiver has gone
			return nil
		case c.err != nil:
			return errReset
		}
		if _, err := to.Write(c.data); err != nil {
			// The receiver has gone. The sender notices this only after the time that data takes on the way back.
			return errors.Join(err, s.reverse.awaitArrival(ctx, time.Now()))
		}
		s.path.delivered.Add(int64(len(c.data)))
	}
}
