package transport

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/backoff"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/timing"
	"github.com/kvd-io/kvd/proto/peerpb"
)

// link keeps one outgoing connection to a peer open. After a failure it redials, with exponential backoff and jitter.
// While the peer is unreachable, requests fail immediately, so that they do not accumulate.
//
// The first use starts the goroutine run, which moves the link between three states:
//
//	state        conn   lastFailure   awaitConn         next state
//	connecting   nil    nil           waits             connected or down
//	connected    set    nil           returns conn      connecting, when the connection breaks
//	down         nil    set           fails             connected, when a dial succeeds
type link struct {
	peer  *peer
	class connClass
	retry chan struct{} // capacity 1: dial now

	mu          sync.Mutex // guards the fields below
	conn        *conn      // nil if not connected
	lastFailure error      // error of the last dial; reset by a successful connection
	started     bool       // run has been started

	changed notify.Signal // conn or lastFailure has changed
}

func newLink(p *peer, class connClass) *link {
	return &link{peer: p, class: class, retry: make(chan struct{}, 1)}
}

// awaitConn returns the connection. It waits while the first attempt to connect is under way, and fails immediately if the
// last one failed.
func (k *link) awaitConn(stop <-chan struct{}, timer *time.Timer) (*conn, error) {
	for {
		k.mu.Lock()
		if k.conn != nil {
			c := k.conn
			k.mu.Unlock()
			return c, nil
		}

		if !k.started {
			if !k.peer.transport.goRun(k.run) {
				k.mu.Unlock()
				return nil, ErrClosed
			}
			k.started = true
		}
		lastErr := k.lastFailure
		changed := k.changed.Wait()
		k.mu.Unlock()

		if lastErr != nil {
			return nil, &PeerDownError{Node: k.peer.node, Err: lastErr}
		}
		select {
		case <-changed:
		case <-stop:
			return nil, errStopped
		case <-timer.C:
			return nil, fmt.Errorf("connect to node %s: %w", k.peer.node, ErrTimeout)
		case <-k.peer.transport.ctx.Done():
			return nil, ErrClosed
		}
	}
}

// currentConn returns the connection if there is one now. Otherwise it starts to connect, unless an
// attempt is under way.
func (k *link) currentConn() (*conn, error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.conn != nil {
		return k.conn, nil
	}

	if !k.started {
		if !k.peer.transport.goRun(k.run) {
			return nil, ErrClosed
		}
		k.started = true
	}

	if k.lastFailure != nil {
		return nil, &PeerDownError{Node: k.peer.node, Err: k.lastFailure}
	}
	return nil, &PeerDownError{Node: k.peer.node, Err: errConnecting}
}

// watchConn reports whether there is a connection, and returns a channel that is closed when
// that changes or another attempt to connect has failed.
func (k *link) watchConn() (connected bool, changed <-chan struct{}) {
	_, _ = k.currentConn() // starts dialing if necessary
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.conn != nil, k.changed.Wait()
}

var (
	errConnecting = errors.New("connecting")
	// errOwnNode is returned for requests to a former replica on this node that is still a member of the group.
	errOwnNode = errors.New("cannot connect to self")
)

func (k *link) setConn(c *conn, failure error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.conn = c
	k.lastFailure = failure
	k.changed.Notify()
}

// lastError returns the error of the last dial, or nil if no dial has failed since the last connection.
func (k *link) lastError() error {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.lastFailure
}

// retryNow interrupts the dial backoff.
func (k *link) retryNow() { notify.Wake(k.retry) }

// run connects and reconnects until the transport is closed.
func (k *link) run() {
	t := k.peer.transport
	log := t.cfg.Logger.With("peer", k.peer.node, "lane", k.class.String())
	pause := backoffMin
	var failingSince time.Time // first failure since the last stable connection
	warned := false

	for t.ctx.Err() == nil && !k.peer.isRemoved() {
		began := time.Now()
		err := k.connectAndServe(func() {
			if k.class == classFast {
				log.Info("connected to node", "after_failures", !failingSince.IsZero())
			}
		})
		if t.ctx.Err() != nil || k.peer.isRemoved() {
			break
		}

		wasStable := time.Since(began) > backoffMax && !errors.As(err, new(*dialError))
		if wasStable || failingSince.IsZero() {
			log.Info("reconnecting to node", "error", err)
			pause = backoffMin
			failingSince = time.Now()
			warned = false
		}

		// Brief failures are normal while a node joins or leaves. A permanent one is logged repeatedly, because an operator has
		// to act.
		if secure.IsPermanent(err) {
			t.cfg.WarnRarely("connection to node failed", "peer", k.peer.node, "error", err)
		} else if !warned && time.Since(failingSince) >= timing.NodeAlive {
			log.Warn("connection to node failed", "error", err)
			warned = true
		}

		if isRemovedError(err) {
			pause = backoffRemoved
		}
		select {
		case <-t.ctx.Done():
		case <-k.peer.removed:
		case <-k.retry:
			pause = backoffMin
		case <-time.After(backoff.JitterAround(pause)):
			pause = connectBackoff.Next(pause)
		}
	}

	k.setConn(nil, ErrClosed)
}

// dialError is a failure before the connection was up.
type dialError struct{ err error }

func (e *dialError) Error() string { return e.err.Error() }
func (e *dialError) Unwrap() error { return e.err }

// connectAndServe dials the peer, calls onConnected, and serves the connection until it fails.
func (k *link) connectAndServe(onConnected func()) error {
	t := k.peer.transport
	c, r, err := k.dial()
	k.peer.recordDial(err)
	if err != nil {
		t.cfg.Metrics.connects.WithLabelValues(k.peer.node, "failed").Inc()
		k.setConn(nil, err)
		return &dialError{err}
	}

	t.cfg.Metrics.connects.WithLabelValues(k.peer.node, "connected").Inc()
	gauge := t.cfg.Metrics.connected.WithLabelValues(k.peer.node)
	gauge.Inc()
	defer gauge.Dec()
	onConnected()

	stop := context.AfterFunc(t.ctx, func() { c.fail(ErrClosed) })
	defer stop()
	k.setConn(c, nil)
	if k.class == classFast {
		k.peer.heartbeats.onConnected()
	}

	err = c.run(r)
	k.setConn(nil, nil)
	return err
}

// dial connects to the peer and performs the handshake.
func (k *link) dial() (*conn, *bufio.Reader, error) {
	if k.peer.node == k.peer.transport.cfg.Node {
		return nil, nil, errOwnNode
	}
	nc, r, from, err := k.peer.transport.connect(k.peer.transport.ctx, k.peer.node, k.class)
	if err != nil {
		return nil, nil, err
	}
	c := newConn(k.peer.transport, nc, k.peer, k.class, rejectRequest)
	c.peerInfo = from
	return c, r, nil
}

// connect makes a connection to a node. After an error, from is what the node reported, if it
// responded to the handshake.
func (t *Transport) connect(
	ctx context.Context, node string, class connClass,
) (nc net.Conn, r *bufio.Reader, from Peer, err error) {
	addr, ok := t.cfg.Resolve(node)
	if !ok {
		return nil, nil, from, fmt.Errorf("address of node %s is not known", node)
	}

	for range maxConnectAttempts {
		overTLS := t.cfg.Certificates != nil
		if overTLS && t.plainAddrs.has(addr) {
			overTLS = !t.cfg.AllowsPlaintext()
		}
		nc, r, from, err = t.connectToAddr(ctx, node, addr, class, overTLS)
		if err == nil || !t.switchTLS(addr, overTLS, err) {
			break
		}
	}
	return nc, r, from, err
}

// connectToAddr makes one attempt to connect to addr, over TLS or in plaintext.
func (t *Transport) connectToAddr(
	ctx context.Context, node, addr string, class connClass, overTLS bool,
) (nc net.Conn, r *bufio.Reader, from Peer, err error) {
	dialed, err := t.dial(ctx, node, addr, overTLS)
	if err != nil {
		return nil, nil, from, err
	}

	// Abort the handshake if the transport is closed.
	stop := context.AfterFunc(t.ctx, func() { hangUp(dialed) })
	defer stop()

	r = bufio.NewReaderSize(dialed, readBufferBytes)
	from, err = t.offerHandshake(dialed, r, node, class)
	if err != nil {
		hangUp(dialed)
		return nil, nil, from, fmt.Errorf("handshake with %s: %w", addr, err)
	}
	return dialed, r, from, nil
}

// rejectRequest is the request handler of outgoing connections. The accepting side must not send requests.
func rejectRequest(c *conn, h header, _ []byte) {
	c.fail(fmt.Errorf("%w: request of kind %d from the accepting side", ErrCorruptFrame, h.kind))
}

// roundTrip sends m and waits for the response, at most for timeout and until stop is closed. On success the caller reads
// call.body and frees the call.
func (k *link) roundTrip(stop <-chan struct{}, timeout time.Duration, frameKind kind, m encoder) (*call, error) {
	t := k.peer.transport
	cl := t.newCall(timeout)
	c, err := k.awaitConn(stop, cl.timer)
	if err != nil {
		t.freeCall(cl)
		return nil, err
	}

	size := m.SizeVT() + headerBytes
	if err := c.reserveQueue(size, stop, cl.timer); err != nil {
		t.freeCall(cl)
		return nil, err
	}
	f, err := encode(frameKind, m)
	if err != nil {
		c.releaseQueue(size)
		t.freeCall(cl)
		return nil, err
	}
	f.reserved = size
	f.isCall = frameKind == kindCall

	id, err := c.sendRequest(cl, f)
	if err != nil {
		t.freeCall(cl)
		return nil, err
	}

	select {
	case <-cl.done:
		return k.finish(cl)
	case <-stop:
		err = errStopped
	case <-cl.timer.C:
		err = fmt.Errorf("node %s: %w", k.peer.node, ErrTimeout)
	}
	// If a response is being delivered right now, the call must not be reused, and is left to the garbage collector.
	if c.dropRequest(id) {
		t.freeCall(cl) // no response can reach it any more
	}
	return nil, err
}

// finish turns a completed call into its result: the call, or the peer's error.
func (k *link) finish(cl *call) (*call, error) {
	err := cl.err
	if err == nil && cl.code != failureNone {
		err = decodeFailure(k.peer.node, cl.body)
	}
	if err != nil {
		k.peer.transport.freeCall(cl)
		return nil, err
	}
	return cl, nil
}

// decodeFailure decodes the error in a failure frame.
func decodeFailure(node string, body []byte) error {
	var m peerpb.Failure
	if err := m.UnmarshalVTUnsafe(bytes.Clone(body)); err != nil {
		return fmt.Errorf("decode failure of node %s: %w", node, err)
	}
	return remoteFailure(node, failureCode(m.Code), m.Message)
}

// sendFailure responds to a request with an error.
func (c *conn) sendFailure(id uint64, err error) {
	f, encodeErr := encode(kindFailure, &peerpb.Failure{Code: uint32(failureOf(err)), Message: err.Error()})
	if encodeErr != nil {
		c.fail(encodeErr)
		return
	}
	// sendFrame only fails on a broken connection, which the peer detects on its own.
	_ = c.sendFrame(id, f)
}

// sendReply responds to a request.
func (c *conn) sendReply(id uint64, m encoder) {
	f, err := encode(kindReply, m)
	if err != nil {
		c.sendFailure(id, err)
		return
	}
	_, f.isCall = m.(*peerpb.CallResponse)
	_ = c.sendFrame(id, f) // only fails on a broken connection
}
