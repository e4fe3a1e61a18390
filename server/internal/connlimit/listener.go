package connlimit

import (
	"log/slog"
	"math"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/internal/loglimit"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/internal/share"
)

// rejectionLogInterval is how often rejected connections are logged.
const rejectionLogInterval = time.Minute

// Connections may use the file descriptors that storage does not need. Each port accepts connections until the given
// number of sixteenths of those descriptors is in use. The thresholds differ so that a flood of client connections locks
// out neither operators nor peers. The last sixteenth is reserved for new data files.
const (
	ClientFileSixteenths = 12
	HTTPFileSixteenths   = 14
	PeerFileSixteenths   = 15
)

// Listener closes new connections immediately while the process has too many files open. If none were left, the log could
// not create its next file, and the node would treat that as a failed disk. No host can use all free connections, so one
// host with very many connections does not lock out the others.
//
// It also tracks the connections that may not have received any data yet, for CloseUnusedConns.
type Listener struct {
	net.Listener
	port            string       // client, peer or http
	fileSixteenths  int64        // share of the available files, in sixteenths
	maxFiles        atomic.Int64 // new connections are rejected while this many files are open
	hostConnCounter *HostConnCounter
	OpenConns       atomic.Int64
	Memory          *memory.Consumer // charged for each connection; may be nil
	log             *slog.Logger
	RejectedCounter prometheus.Counter
	rejectionLog    loglimit.Limiter

	mu          sync.Mutex // guards unusedConns and closed
	unusedConns []unusedConn
	closed      bool
}

// unusedConn is a connection that had not received anything when it was accepted.
type unusedConn struct {
	conn       *hostConn
	acceptedAt time.Time
}

// New limits a listener. port names it in logs and metrics, and share is its part of the available files, in sixteenths.
// All listeners of a node use the same counter.
func New(inner net.Listener, port string, share int64, counter *HostConnCounter, log *slog.Logger) *Listener {
	l := &Listener{
		Listener:        inner,
		port:            port,
		fileSixteenths:  share,
		hostConnCounter: counter,
		log:             log,
		RejectedCounter: prometheus.NewCounter(prometheus.CounterOpts{
			Name:        "kvd_connections_refused_total",
			Help:        "Connections rejected because the process or the remote host has too many open, by port.",
			ConstLabels: prometheus.Labels{"port": port},
		}),
	}
	l.SetMaxFiles()
	return l
}

// SetMaxFiles sets maxFiles to the files that are open now, plus the port's share of the rest.
func (l *Listener) SetMaxFiles() {
	limit := OpenFilesLimit()

	// A new file gets the lowest free descriptor, which approximates the number of open files.
	var open int64
	if probe, err := os.Open(os.DevNull); err == nil {
		open = int64(probe.Fd())
		probe.Close()
	}
	l.maxFiles.Store(open + (limit-open)*l.fileSixteenths/16)
}

// OpenFilesLimit returns how many files the process may have open. Go raises the soft limit to the hard one at the start.
func OpenFilesLimit() int64 {
	var limit syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit); err != nil || limit.Cur > math.MaxInt32 {
		return math.MaxInt32
	}
	return int64(limit.Cur)
}

// Accept implements net.Listener.
func (l *Listener) Accept() (net.Conn, error) {
	for {
		conn, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}

		// Tests also use connections that are not TCP.
		if tcp, ok := conn.(*net.TCPConn); ok {
			counted := l.hostConnCounter.add(tcp, &l.OpenConns)
			if !l.accepts(counted) {
				_ = counted.Close()
				continue
			}
			conn = counted
		}

		if l.Memory == nil {
			return conn, nil
		}
		if charged, ok := l.Memory.Admit(conn); ok {
			return charged, nil
		}

		if suppressed, ok := l.rejectionLog.Allow(time.Now(), rejectionLogInterval); ok {
			l.log.Warn("rejecting connections: the memory budget is exhausted; close idle connections and watches, or raise --max-memory",
				"port", l.port, "refused", suppressed+1, "host", share.HostOf(conn.RemoteAddr().String()))
		}
		_ = conn.Close()
	}
}

// accepts reports whether a new connection may stay open.
func (l *Listener) accepts(conn *hostConn) bool {
	// A new file gets the lowest free descriptor, so that is about the number of open files.
	open := descriptor(conn.TCPConn)
	maxFiles := l.maxFiles.Load()
	if open >= maxFiles || !share.WithinFairShare(conn.hostConnCount, int(maxFiles-open)) {
		l.recordRejection(conn, open)
		return false
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed {
		return false
	}

	// Stop tracking connections that are older than the handshake timeout.
	now := time.Now()
	for len(l.unusedConns) > 0 && now.Sub(l.unusedConns[0].acceptedAt) > HandshakeTimeout {
		l.unusedConns = l.unusedConns[1:]
	}
	l.unusedConns = append(l.unusedConns, unusedConn{conn, now})
	return true
}

// recordRejection counts a rejected connection, and logs at most once per rejectionLogInterval.
func (l *Listener) recordRejection(conn *hostConn, open int64) {
	l.RejectedCounter.Inc()
	suppressed, ok := l.rejectionLog.Allow(time.Now(), rejectionLogInterval)
	if !ok {
		return
	}
	l.log.Warn("rejecting connections: the process has too many open files, or a single host is using most of them; stop the "+
		"offending client, or raise the limit (LimitNOFILE, ulimit -n)",
		"port", l.port, "refused", suppressed+1, "open_files", open, "limit", OpenFilesLimit(),
		"host", conn.host, "connections_of_host", conn.hostConnCount-1)
}

// CloseUnusedConns rejects all new connections, and closes those that have not received anything yet. A stopping gRPC
// server would wait for their first bytes.
func (l *Listener) CloseUnusedConns() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.closed = true
	for _, u := range l.unusedConns {
		if receivedNothing(u.conn.TCPConn) {
			_ = u.conn.Close() // it has no data that could be lost
		}
	}
	l.unusedConns = nil
}

// descriptor returns the file descriptor of a connection, or -1 if it is closed.
func descriptor(conn *net.TCPConn) int64 {
	n := int64(-1)
	if raw, err := conn.SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) { n = int64(fd) })
	}
	return n
}

// HostConnCounter counts the open connections of each host, on all ports. Its zero value is ready for use.
type HostConnCounter struct {
	mu         sync.Mutex     // guards openByHost
	openByHost map[string]int // by address; hosts without connections are removed
}

// hostConn is a connection that is counted for its host until it is closed.
type hostConn struct {
	*net.TCPConn
	counter       *HostConnCounter
	portConns     *atomic.Int64 // listener.OpenConns
	host          string
	hostConnCount int // connections of the host when this one was opened, including it
	closed        atomic.Bool
}

// add counts a new connection against its host and in portConns.
func (h *HostConnCounter) add(conn *net.TCPConn, portConns *atomic.Int64) *hostConn {
	portConns.Add(1)
	c := &hostConn{
		TCPConn:   conn,
		counter:   h,
		portConns: portConns,
		host:      share.HostOf(conn.RemoteAddr().String()),
	}

	h.mu.Lock()
	defer h.mu.Unlock()
	if h.openByHost == nil {
		h.openByHost = make(map[string]int)
	}
	h.openByHost[c.host]++
	c.hostConnCount = h.openByHost[c.host]
	return c
}

// Close implements net.Conn.
func (c *hostConn) Close() error {
	alreadyClosed := c.closed.Swap(true)
	if !alreadyClosed {
		c.portConns.Add(-1)
		c.counter.mu.Lock()
		defer c.counter.mu.Unlock()
		c.counter.openByHost[c.host]--
		if c.counter.openByHost[c.host] == 0 {
			delete(c.counter.openByHost, c.host)
		}
	}
	return c.TCPConn.Close()
}

// HandshakeTimeout bounds the time until a new connection has completed its handshake.
const HandshakeTimeout = 10 * time.Second
