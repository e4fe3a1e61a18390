package transport

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/internal/secure"
)

// conn is one established connection. Only the side that has dialed sends requests, and both send responses and pings. One
// goroutine writes and one reads; run owns both.
//
// Many requests share the connection. Each takes these steps:
//
//  1. reserveQueue waits for space in the send queue. This is the backpressure on senders; small frames may skip it.
//  2. sendRequest numbers the request, registers its call in pending, and queues the frame; see enqueue.
//  3. writeLoop writes all queued frames, frees them, and releases their space.
//  4. readLoop reads the response with that number, and deliverResponse completes the call.
//
// A response, a broken connection (fail) and a caller that gives up (dropRequest) can race. Whichever removes the call from
// pending wins, so call.done is signaled at most once. A call with onReply stays in pending while the callback runs, so
// fail may invoke the callback concurrently.
type conn struct {
	transport    *Transport
	netConn      net.Conn
	raw          *secure.RawConn // the connection beneath TLS, or nil for plaintext
	peer         *peer           // the node at the other end
	fromStranger bool            // accepted with classJoin, so the other end need not be a member
	peerInfo     Peer            // what the peer reported in the handshake
	class        connClass
	// handle is called by the reader goroutine with each frame that is not a response. It must not block. It may keep the
	// bodies of appends, chunks and calls; see readLoop.
	handle  func(c *conn, h header, body []byte)
	metrics classMetrics

	ctx    context.Context //nolint:containedctx // canceled when the connection has failed or was closed
	cancel context.CancelFunc
	wake   chan struct{} // capacity 1: there is something to write

	queueDrained notify.Signal // bytes have left the queue
	joined       []byte        // the writer's buffer for small frames; see maxJoinBytes

	mu          sync.Mutex // guards the fields below
	err         error      // why ctx is canceled
	queue       []*frame
	queuedBytes int              // bytes reserved in the queue
	pending     map[uint64]*call // requests that await a response
	// incoming holds the snapshots being received, by request ID.
	incoming map[uint64]*snapshotReceive

	lastReceived atomic.Int64 // when the peer last sent something here, in ns since transport.began
	lastID       atomic.Uint64
	lastStamp    atomic.Uint64 // stamp in the peer's last heartbeat response; see Transport.asOf
	handlerSlots chan struct{} // semaphore: handler goroutines
	// calls holds a semaphore per method, so that one method cannot starve the others. Only the reader goroutine accesses the
	// map.
	calls map[uint32]chan struct{}
	wg    sync.WaitGroup
}

// call is a request that awaits its response. Calls are reused.
type call struct {
	done  chan struct{} // capacity 1
	timer *time.Timer
	body  []byte // response body
	code  failureCode
	err   error // the connection broke
	// If onReply is set, it receives all responses, and done is not used. The reader goroutine calls it until it returns true.
	// If the connection breaks, it gets err.
	onReply func(k kind, body []byte, err error) (last bool)
}

func newConn(t *Transport, nc net.Conn, p *peer, class connClass, handle func(*conn, header, []byte)) *conn {
	ctx, cancel := context.WithCancel(context.Background())
	return &conn{
		transport:    t,
		netConn:      nc,
		raw:          secure.RawConnOf(nc),
		peer:         p,
		class:        class,
		handle:       handle,
		metrics:      t.cfg.Metrics.class(class),
		ctx:          ctx,
		cancel:       cancel,
		wake:         make(chan struct{}, 1),
		pending:      make(map[uint64]*call),
		handlerSlots: make(chan struct{}, maxHandlers),
		calls:        make(map[uint32]chan struct{}),
	}
}

// run serves the connection until it fails or is closed, and returns when all
// its goroutines have ended.
func (c *conn) run(r *bufio.Reader) error {
	removeConn := c.peer.addConn(c)
	defer removeConn()

	if c.peer.isRemoved() {
		c.fail(errNotMember)
	}
	c.closeIfUnwanted()

	c.wg.Go(c.writeLoop)
	readErr := c.readLoop(r)
	c.fail(readErr)
	c.wg.Wait()
	return c.err
}

// closeIfUnwanted closes the connection if it would now be rejected, because this node uses a cluster map of another
// generation, or the cluster requires TLS.
func (c *conn) closeIfUnwanted() {
	isPlaintextPeer := c.transport.cfg.Certificates != nil && c.raw == nil
	switch {
	case c.class != classJoin && c.peerInfo.Generation != c.transport.cfg.Generation():
		c.fail(errGeneration)
	case isPlaintextPeer && !c.transport.cfg.AllowsPlaintext():
		c.fail(errPlaintextEnded)
	}
}

// fail closes the connection and fails the pending requests. Only the first error is kept.
func (c *conn) fail(err error) {
	c.mu.Lock()
	if c.err != nil {
		c.mu.Unlock()
		return
	}
	c.err = err
	pending := c.pending
	c.pending = nil
	c.mu.Unlock()

	c.cancel()
	hangUp(c.netConn)

	downErr := &PeerDownError{Node: c.peer.node, Err: err}
	for _, cl := range pending {
		if cl.onReply != nil {
			cl.onReply(kindFailure, nil, downErr)
			continue
		}
		cl.err = downErr
		cl.done <- struct{}{}
	}
}

// reserveQueue waits until a frame of n bytes fits into the queue. A frame that is larger than
// the queue waits until the queue is empty.
func (c *conn) reserveQueue(n int, stop <-chan struct{}, timer *time.Timer) error {
	for {
		c.mu.Lock()
		if c.err != nil {
			err := c.err
			c.mu.Unlock()
			return &PeerDownError{Node: c.peer.node, Err: err}
		}
		if c.queuedBytes == 0 || c.queuedBytes+n <= maxQueueBytes {
			c.queuedBytes += n
			c.mu.Unlock()
			return nil
		}
		drained := c.queueDrained.Wait()
		c.mu.Unlock()

		select {
		case <-drained:
		case <-c.ctx.Done():
		case <-stop:
			return errStopped
		case <-timer.C:
			return fmt.Errorf("write to node %s: %w", c.peer.node, ErrTimeout)
		}
	}
}

// tryReserve is the non-blocking variant of reserveQueue. It reports whether the bytes were reserved.
func (c *conn) tryReserve(n int) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	queueFull := c.queuedBytes > 0 && c.queuedBytes+n > maxQueueBytes
	if c.err != nil || queueFull {
		return false
	}
	c.queuedBytes += n
	return true
}

// releaseQueue frees n reserved bytes of the queue.
func (c *conn) releaseQueue(n int) {
	if n == 0 {
		return
	}
	c.mu.Lock()
	c.queuedBytes -= n
	c.mu.Unlock()
	c.queueDrained.Notify()
}

// sendRequest registers cl and queues f. Unless f is small, the caller must have reserved its bytes.
// The caller must not use f afterwards.
func (c *conn) sendRequest(cl *call, f *frame) (id uint64, err error) {
	id = c.lastID.Add(1)
	return id, c.enqueue(id, f, cl)
}

// sendFrame queues a frame that expects no response. The caller must not use f afterwards.
func (c *conn) sendFrame(id uint64, f *frame) error { return c.enqueue(id, f, nil /* cl */) }

// enqueue queues a frame for writeLoop, and registers cl unless that is nil.
//
// Calls come in bursts, for example when a log entry completes several steps of transactions. The writer would run right after the
// first of their senders, and write each frame by itself. So that sender yields to the goroutines that are already runnable before it
// wakes the writer, and the others leave that to it. Raft's frames wake the writer immediately, and take the queued calls along.
func (c *conn) enqueue(id uint64, f *frame, cl *call) error {
	f.seal(id)
	isCall := f.isCall // f belongs to the writer once it is queued

	c.mu.Lock()
	if c.err != nil {
		err := c.err
		c.mu.Unlock()
		f.free()
		return &PeerDownError{Node: c.peer.node, Err: err}
	}
	if cl != nil {
		c.pending[id] = cl
	}
	isFirst := len(c.queue) == 0
	c.queue = append(c.queue, f)
	c.mu.Unlock()

	if isCall {
		if !isFirst {
			return nil
		}
		runtime.Gosched()
	}
	notify.Wake(c.wake)
	return nil
}

// dropRequest stops waiting for the response to a request. It returns false if the response is already being delivered.
func (c *conn) dropRequest(id uint64) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	_, ok := c.pending[id]
	delete(c.pending, id)
	return ok
}

// writeLoop writes all queued frames together, and a ping after pingInterval without a frame.
func (c *conn) writeLoop() {
	ping := time.NewTimer(pingInterval)
	defer ping.Stop()

	var batch []*frame
	var bufs net.Buffers
	var deadline time.Time
	var lastWrite time.Time
	for {
		c.mu.Lock()
		batch, c.queue = c.queue, batch[:0]
		c.mu.Unlock()

		if len(batch) == 0 {
			select {
			case <-c.wake:
			case <-c.ctx.Done():
				return
			case <-ping.C:
				if idle := time.Since(lastWrite); idle < pingInterval {
					ping.Reset(pingInterval - idle)
					continue
				}
				ping.Reset(pingInterval)
				_ = c.sendFrame(0 /* id */, newFrame(kindPing, 0 /* size */)) // fails only when ctx is canceled
			}
			continue
		}

		lastWrite = time.Now()
		size := 0
		for _, f := range batch {
			size += len(f.buf)
		}
		// The extra second avoids resetting the deadline for every batch.
		limit := writeTimeout + transferTime(size)
		if deadline.Sub(lastWrite) < limit {
			deadline = lastWrite.Add(limit + time.Second)
			_ = c.netConn.SetWriteDeadline(deadline) // the write reports any error
		}

		var err error
		bufs, err = c.write(batch, bufs)
		clear(batch)
		if err != nil {
			c.fail(fmt.Errorf("write: %w", err))
			return
		}
	}
}

// write writes the frames in pieces of about maxWriteBytes and frees them. bufs
// is scratch space.
func (c *conn) write(batch []*frame, bufs net.Buffers) (net.Buffers, error) {
	var err error
	for len(batch) > 0 {
		var n, size, reserved int
		bufs = bufs[:0]
		for n < len(batch) {
			if n > 0 && size+len(batch[n].buf) > maxWriteBytes {
				break
			}
			bufs = append(bufs, batch[n].buf)
			size += len(batch[n].buf)
			reserved += batch[n].reserved
			n++
		}

		// After a write error, the remaining frames are only freed.
		if err == nil {
			err = c.writeBuffers(bufs, size)
			c.metrics.writes.Inc()
			c.metrics.sentFrames.Add(float64(n))
			c.metrics.sentBytes.Add(float64(size))
		}

		for _, f := range batch[:n] {
			f.free()
		}
		clear(bufs[:n])
		c.releaseQueue(reserved)
		batch = batch[n:]
	}
	return bufs, err
}

// writeBuffers writes bufs, which hold size bytes in total, in the cheapest way for their number and size.
func (c *conn) writeBuffers(bufs net.Buffers, size int) (err error) {
	switch {
	case c.raw != nil && size > maxJoinBytes:
		err = c.raw.BatchWrites(func() error {
			rest := bufs
			_, err := rest.WriteTo(c.netConn)
			return err
		})
	case len(bufs) == 1:
		_, err = c.netConn.Write(bufs[0])
	case size <= maxJoinBytes:
		c.joined = c.joined[:0]
		for _, buf := range bufs {
			c.joined = append(c.joined, buf...)
		}
		_, err = c.netConn.Write(c.joined)
	default:
		rest := bufs // WriteTo consumes it
		_, err = rest.WriteTo(c.netConn)
	}
	return err
}

// readLoop reads frames until the connection fails.
func (c *conn) readLoop(r *bufio.Reader) error {
	var lastRenewal time.Time
	// The deadline covers a whole frame, or pieceBytes of a larger one, so that a peer cannot keep the connection open by
	// trickling bytes. To save CPU time, it is not renewed for every frame.
	renewDeadline := func() error {
		now := time.Now()
		c.lastReceived.Store(int64(now.Sub(c.transport.began)))
		if now.Sub(lastRenewal) <= idleTimeout/8 {
			return nil
		}
		lastRenewal = now
		c.peer.recordHeard(now)
		return c.netConn.SetReadDeadline(now.Add(idleTimeout))
	}

	head := make([]byte, headerBytes)
	var scratch []byte
	for {
		if err := renewDeadline(); err != nil {
			return fmt.Errorf("read: %w", err)
		}
		hdr, err := readHeader(r, head, MaxFrameBytes)
		if err != nil {
			return fmt.Errorf("read: %w", err)
		}
		if limit := maxBodyBytes(c.fromStranger, hdr.kind); hdr.bodySize > limit {
			return fmt.Errorf("read: %w: %d bytes of kind %d, and the limit is %d", ErrFrameTooLarge, hdr.bodySize, hdr.kind, limit)
		}

		var body []byte
		handlerKeepsBody := hdr.kind == kindAppend || hdr.kind == kindChunk || hdr.kind == kindCall
		if handlerKeepsBody {
			body = make([]byte, hdr.bodySize)
		} else {
			if cap(scratch) < hdr.bodySize {
				scratch = make([]byte, max(hdr.bodySize, smallFrameBytes))
			}
			body = scratch[:hdr.bodySize]
		}
		if err := hdr.readBody(r, body, renewDeadline); err != nil {
			return fmt.Errorf("read: %w", err)
		}

		c.metrics.receivedFrames.Inc()
		c.metrics.receivedBytes.Add(float64(headerBytes + hdr.bodySize))
		switch hdr.kind {
		case kindPing: // only renews the deadline
		case kindReply, kindFailure, kindProgress:
			c.deliverResponse(hdr, body)
		default:
			c.handle(c, hdr, body)
		}
	}
}

// deliverResponse passes a response to its call, if that is still pending.
func (c *conn) deliverResponse(h header, body []byte) {
	c.mu.Lock()
	cl, ok := c.pending[h.id]
	if ok && cl.onReply == nil {
		delete(c.pending, h.id)
	}
	c.mu.Unlock()
	if !ok {
		return
	}

	if cl.onReply != nil {
		if cl.onReply(h.kind, body, nil) {
			c.dropRequest(h.id)
		}
		return
	}

	cl.body = append(cl.body[:0], body...)
	cl.code = failureNone
	if h.kind == kindFailure {
		cl.code = failureOther // the actual code is in the body
	}
	cl.done <- struct{}{}
}

// goHandle runs f in a goroutine owned by the connection. At the concurrency limit, it responds with ErrBusy and returns
// false.
func (c *conn) goHandle(id uint64, f func()) bool { return c.goWithSemaphore(c.handlerSlots, id, f) }

// goWithSemaphore is like goHandle, but uses the given semaphore.
func (c *conn) goWithSemaphore(slots chan struct{}, id uint64, f func()) bool {
	select {
	case slots <- struct{}{}:
	default:
		c.sendFailure(id, ErrBusy)
		return false
	}
	c.startWorker(func() {
		defer func() { <-slots }()
		f()
	})
	return true
}

// startWorker runs f on a reused goroutine. run waits for it.
func (c *conn) startWorker(f func()) {
	c.wg.Add(1)
	c.transport.workers.Start(func() {
		defer c.wg.Done()
		f()
	})
}

// errStopped is returned when a wait is interrupted by its stop channel. Callers replace it with a more specific error.
var errStopped = errors.New("stopped")
