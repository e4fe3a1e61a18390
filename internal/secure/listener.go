package secure

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"strings"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/loglimit"
)

const (
	// maxHandshakes bounds the number of concurrent handshakes.
	maxHandshakes = 256
	// handshakeTimeout bounds each handshake.
	handshakeTimeout = 10 * time.Second
	// handshakeSlotTimeout is how long a new connection waits for a free slot. After a restart, more than maxHandshakes
	// clients may connect concurrently.
	handshakeSlotTimeout = time.Second
	// logInterval is the minimum time between two log entries for the same client and reason.
	logInterval = 10 * time.Second
)

// listener accepts connections, and returns them after their handshakes.
type listener struct {
	net.Listener
	port           Port
	log            *slog.Logger
	ready          chan acceptResult
	handshakeSlots chan struct{} // semaphore for running handshakes
	slotsExhausted bool          // no slot became free within handshakeSlotTimeout; accessed only by serve

	ctx     context.Context //nolint:containedctx // ends when the listener is closed
	cancel  context.CancelFunc
	running sync.WaitGroup

	rejectionLog loglimit.Keyed // by client and reason
}

type acceptResult struct {
	conn net.Conn
	err  error
}

// Listen returns a listener that applies port.Accept to each connection. The handshakes run concurrently. If there are too
// many, further connections wait for a free slot. They are closed if none becomes free in time, for example because
// stalled clients occupy all slots. Rejected connections are logged.
func Listen(inner net.Listener, port Port, log *slog.Logger) net.Listener {
	l := &listener{
		Listener:       inner,
		port:           port,
		log:            log,
		ready:          make(chan acceptResult),
		handshakeSlots: make(chan struct{}, maxHandshakes),
	}
	l.ctx, l.cancel = context.WithCancel(context.Background())
	l.running.Go(l.serve)
	return l
}

// Accept implements net.Listener.
func (l *listener) Accept() (net.Conn, error) {
	select {
	case result := <-l.ready:
		return result.conn, result.err
	case <-l.ctx.Done():
		return nil, net.ErrClosed
	}
}

// Close also aborts running handshakes.
func (l *listener) Close() error {
	l.cancel()
	err := l.Listener.Close()
	l.running.Wait()
	return err
}

func (l *listener) serve() {
	for {
		conn, err := l.Listener.Accept()
		if err != nil {
			// The caller of Accept decides which errors are temporary, and waits before the next call.
			delivered := l.deliver(acceptResult{err: err})
			if !delivered || errors.Is(err, net.ErrClosed) {
				return
			}
			continue
		}

		l.slotsExhausted = !l.acquireSlot()
		if l.slotsExhausted {
			_ = conn.Close()
			l.log.Debug("rejected connection: too many handshakes", "remote", conn.RemoteAddr().String())
			continue
		}
		l.running.Go(func() { l.handshake(conn) })
	}
}

// acquireSlot waits for a free slot, and reports whether it got one. If the previous connection got none, it does not wait.
func (l *listener) acquireSlot() bool {
	select {
	case l.handshakeSlots <- struct{}{}:
		return true
	default:
	}
	if l.slotsExhausted {
		return false
	}

	timer := time.NewTimer(handshakeSlotTimeout)
	defer timer.Stop()
	select {
	case l.handshakeSlots <- struct{}{}:
		return true
	case <-timer.C:
	case <-l.ctx.Done():
	}
	return false
}

func (l *listener) handshake(conn net.Conn) {
	ctx, cancel := context.WithTimeout(l.ctx, handshakeTimeout)
	defer cancel()
	defer func() { <-l.handshakeSlots }()

	accepted, err := l.port.Accept(ctx, conn)
	switch {
	case err == nil:
		if !l.deliver(acceptResult{conn: accepted}) {
			_ = accepted.Close()
		}
	case l.ctx.Err() != nil:
		return // the listener was closed
	case errors.Is(err, io.EOF): // a health check that only connects
		l.log.Debug("rejected connection", "error", err)
	default:
		l.logRejection(conn, err)
	}
}

// logRejection logs why a connection was rejected, but at most once per logInterval for the same client and reason.
func (l *listener) logRejection(conn net.Conn, err error) {
	from := conn.RemoteAddr().String()
	host, _, _ := net.SplitHostPort(from)
	logKey := host + strings.ReplaceAll(err.Error(), from, "")
	if _, ok := l.rejectionLog.Allow(logKey, time.Now(), logInterval); ok {
		l.log.Warn("rejected connection", "error", err)
	}
}

// deliver passes a result to the caller of Accept. It returns false if the listener is closed.
func (l *listener) deliver(result acceptResult) bool {
	select {
	case l.ready <- result:
		return true
	case <-l.ctx.Done():
		return false
	}
}
