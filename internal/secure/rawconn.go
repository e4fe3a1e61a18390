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

// RawConn is the transport underneath a TLS connection. It supports non-blocking reads and write batching.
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
	heldWrites *[]byte    // buffer for BatchWrites; nil outside a batch
}

// RawConnOf returns the connection below TLS, or nil if conn was not returned by Port.Accept or HandshakeAsClient.
func RawConnOf(conn net.Conn) *RawConn {
	if c, ok := conn.(interface{ NetConn() net.Conn }); ok {
		raw, _ := c.NetConn().(*RawConn)
		return raw
	}
	return nil
}

// SetNonblocking makes reads fail immediately instead of waiting for data. The reader of the TLS connection then gets the
// bytes that are already decrypted. Later reads work normally again after SetNonblocking(false).
func (c *RawConn) SetNonblocking(nonblocking bool) { c.nonblocking = nonblocking }

// Read implements net.Conn.
func (c *RawConn) Read(b []byte) (int, error) {
	if c.nonblocking {
		return 0, wouldBlockError{}
	}
	if c.accepting && c.handshakeBytes >= maxHandshakeBytes {
		return 0, errHandshakeTooLarge
	}

	n, err := c.Conn.Read(b)
	if c.accepting {
		c.handshakeBytes += n
	}
	if trustErr := c.check(); trustErr != nil {
		return 0, trustErr // the peer may be using a stolen certificate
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

var batchBuffers = sync.Pool{New: func() any {
	buf := make([]byte, 0, batchBufferBytes)
	return &buf
}}

// BatchWrites runs write, which writes to the TLS connection, and combines its records into few system calls. Otherwise, TLS
// makes one for each write, and for each 16 KiB. For a message of 256 KiB, this saves a quarter of the CPU time. Only one
// goroutine may call it at a time.
func (c *RawConn) BatchWrites(write func() error) error {
	c.bufferWrites(batchBuffers.Get().(*[]byte))
	err := write()

	c.mu.Lock()
	defer c.mu.Unlock()
	flushErr := c.flush()
	if err == nil {
		err = flushErr
	}
	batchBuffers.Put(c.heldWrites)
	c.heldWrites = nil
	return err
}

func (c *RawConn) bufferWrites(buf *[]byte) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.heldWrites = buf
}

// Write implements net.Conn. To keep records in order during BatchWrites, it buffers all of them, including those that TLS
// generates itself, such as key updates.
func (c *RawConn) Write(b []byte) (int, error) {
	if err := c.check(); err != nil {
		return 0, err
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	if c.heldWrites == nil {
		return c.Conn.Write(b)
	}

	if len(*c.heldWrites)+len(b) > batchBufferBytes {
		if err := c.flush(); err != nil {
			return 0, err
		}
	}
	*c.heldWrites = append(*c.heldWrites, b...)
	return len(b), nil
}

// flush writes the buffer. mu must be held.
func (c *RawConn) flush() error {
	var err error
	if len(*c.heldWrites) > 0 {
		_, err = c.Conn.Write(*c.heldWrites)
	}
	*c.heldWrites = (*c.heldWrites)[:0]
	return err
}

// caChanges counts how often any Source in this process has changed its trusted CAs.
var caChanges atomic.Uint64

// peerTrust checks whether the peer of an open connection is still trusted. Each read and write compares verifiedAt with
// caChanges, and verifies the peer again only if they differ. The counter is read before a verification, so a change
// during the verification triggers another one.
type peerTrust struct {
	verify     func() error  // verifies the peer again; nil during the handshake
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
