package secure

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"sync"
	"sync/atomic"
)

// maxHandshakeBytes bounds what a client can make a node buffer before it is authenticated. crypto/tls allows ten times as much.
const maxHandshakeBytes = 32 << 10

var errHandshakeTooLarge = errors.New("the TLS handshake exceeds 32 KiB: shorten the client's certificate chain")

// RawConn is the connection below TLS. It can read without blocking, and combine writes.
//
// Connections may be open for months. If the CA of the peer's certificate is no longer trusted, the next read or write
// fails.
type RawConn struct {
	net.Conn
	peerTrust
	nonblocking bool // accessed only by the reader
	// While a client's handshake is being accepted, handshakeBytes counts what it has sent.
	accepting      bool
	handshakeBytes int

	mu         sync.Mutex // guards heldWrites and the order of writes
	heldWrites *[]byte    // buffer of BatchWrites; nil: writes are not buffered
}

// RawConnOf returns the connection below TLS, or nil if conn was not returned by Port.Accept or HandshakeAsClient.
func RawConnOf(conn net.Conn) *RawConn {
	if c, ok := conn.(interface{ NetConn() net.Conn }); ok {
		g, _ := c.NetConn().(*RawConn)
		return g
	}
	return nil
}

// SetNonblocking makes reads fail immediately instead of waiting for data. The reader of the TLS connection then gets the
// bytes that are already decrypted. Later reads work normally again after SetNonblocking(false).
func (g *RawConn) SetNonblocking(nonblocking bool) { g.nonblocking = nonblocking }

// Read implements net.Conn.
func (g *RawConn) Read(b []byte) (int, error) {
	if g.nonblocking {
		return 0, wouldBlockError{}
	}
	if g.accepting && g.handshakeBytes >= maxHandshakeBytes {
		return 0, errHandshakeTooLarge
	}
	n, err := g.Conn.Read(b)
	if g.accepting {
		g.handshakeBytes += n
	}
	if ended := g.check(); ended != nil {
		return 0, ended // the peer may be using a stolen certificate
	}
	return n, err
}

// wouldBlockError is a net.Error that crypto/tls treats as temporary.
type wouldBlockError struct{}

func (wouldBlockError) Error() string   { return "secure: no more data is decrypted yet" }
func (wouldBlockError) Timeout() bool   { return true }
func (wouldBlockError) Temporary() bool { return true }

// batchBufferBytes is the size of the buffer for BatchWrites: 8 TLS records.
const batchBufferBytes = 8 * (16<<10 + 64)

var batchBuffers = sync.Pool{New: func() any { b := make([]byte, 0, batchBufferBytes); return &b }}

// BatchWrites runs write, which writes to the TLS connection, and combines its records into few system calls. Otherwise, TLS
// makes one for each write, and for each 16 KiB. For a message of 256 KiB, this saves a quarter of the CPU time. Only one
// goroutine may call it at a time.
func (g *RawConn) BatchWrites(write func() error) error {
	g.bufferWrites(batchBuffers.Get().(*[]byte))
	err := write()
	g.mu.Lock()
	defer g.mu.Unlock()
	if flushed := g.flush(); err == nil {
		err = flushed
	}
	batchBuffers.Put(g.heldWrites)
	g.heldWrites = nil
	return err
}

func (g *RawConn) bufferWrites(buf *[]byte) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.heldWrites = buf
}

// Write implements net.Conn. During BatchWrites it buffers all records, including those that TLS sends by itself, for
// example to change keys. So they stay in order.
func (g *RawConn) Write(b []byte) (int, error) {
	if err := g.check(); err != nil {
		return 0, err
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.heldWrites == nil {
		return g.Conn.Write(b)
	}
	if len(*g.heldWrites)+len(b) > batchBufferBytes {
		if err := g.flush(); err != nil {
			return 0, err
		}
	}
	*g.heldWrites = append(*g.heldWrites, b...)
	return len(b), nil
}

// flush writes the buffer. mu must be held.
func (g *RawConn) flush() error {
	var err error
	if len(*g.heldWrites) > 0 {
		_, err = g.Conn.Write(*g.heldWrites)
	}
	*g.heldWrites = (*g.heldWrites)[:0]
	return err
}

// caChanges counts how often any Source in this process has changed its trusted CAs.
var caChanges atomic.Uint64

// peerTrust checks whether the peer of an open connection is still trusted.
type peerTrust struct {
	verify     func() error  // repeats the verification of the handshake; nil: the handshake is still running
	verifiedAt atomic.Uint64 // value of caChanges at the last successful verification
}

// handshake performs the TLS handshake, and stores how to repeat its verification.
func (t *peerTrust) handshake(ctx context.Context, conn *tls.Conn, cfg *tls.Config) error {
	t.verifiedAt.Store(caChanges.Load())
	if err := conn.HandshakeContext(ctx); err != nil || cfg.VerifyConnection == nil {
		return err
	}
	state := conn.ConnectionState()
	t.verify = func() error { return cfg.VerifyConnection(state) }
	return nil
}

// errUntrusted ends a connection. It is not a permanent error, because the peer may use a new certificate for the next
// connection.
var errUntrusted = errors.New("the remote certificate was signed by a CA that is no longer trusted")

// check returns an error if the CA of the peer's certificate is no longer trusted. An expired certificate does not end an
// open connection.
func (t *peerTrust) check() error {
	changes := caChanges.Load()
	if t.verify == nil || t.verifiedAt.Load() == changes {
		return nil
	}
	if err := t.verify(); errors.Is(err, ErrUnknownCA) {
		return errUntrusted
	}
	t.verifiedAt.Store(changes)
	return nil
}
