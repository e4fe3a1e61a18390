package etcd

import (
	"errors"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/server/gateway"
)

// acceptBackoff is the delay after a failed Accept, for example because of too many open files.
const acceptBackoff = 100 * time.Millisecond

// errNotMember uses the exact message that makes clientv3 retry a request, even a write, on its next endpoint.
var errNotMember = status.Error(codes.Unavailable, "there is no connection available")

// grpcPort runs a gRPC server while the node is a member of its cluster. A drained server cannot be restarted, so a readmitted
// node gets a new one.
type grpcPort struct {
	newServer func() *grpc.Server

	mu     sync.Mutex // guards the fields below
	closed bool
	server *grpc.Server // nil until a client connects
	conns  *connQueue   // the listener that server accepts from
}

// acceptLoop passes connections to the HTTP and gRPC servers until the listener is closed. gRPC clients balance over all
// endpoints that accept connections, so only a member accepts them. The HTTP health checks are always reachable.
func (s *Server) acceptLoop(httpConns *connQueue) {
	for s.streamsCtx.Err() == nil {
		conn, err := s.listener.Accept()
		switch {
		case errors.Is(err, net.ErrClosed):
			return
		case err != nil:
			s.log.Debug("failed to accept an etcd connection", "error", err)
			_ = notify.Pause(s.streamsCtx, acceptBackoff) // the loop checks the context
		case secure.SpeaksHTTP1(conn):
			httpConns.push(conn)
		default:
			s.serveGRPC(conn)
		}
	}
}

// serveGRPC passes a connection to the gRPC server, or closes it.
func (s *Server) serveGRPC(conn net.Conn) {
	p := &s.grpc
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed || gateway.CheckMember(s.node) != nil {
		conn.Close()
		return
	}

	if p.server == nil {
		server := p.newServer()
		conns := newConnQueue(s.listener)
		s.background.Go(func() { _ = server.Serve(conns) }) // it returns when the server is stopped
		p.server = server
		p.conns = conns
	}
	p.conns.push(conn)
}

// takeServer detaches and returns the running server, or nil if there is none. The caller must stop it.
func (p *grpcPort) takeServer() *grpc.Server {
	p.mu.Lock()
	defer p.mu.Unlock()
	server := p.server
	p.server = nil
	return server
}

// close rejects all further connections.
func (p *grpcPort) close() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.closed = true
}

// connQueue is a net.Listener that yields the connections which acceptLoop pushes to it.
type connQueue struct {
	net.Listener
	conns  chan net.Conn
	closed chan struct{}
	close  sync.Once
}

func newConnQueue(port net.Listener) *connQueue {
	return &connQueue{Listener: port, conns: make(chan net.Conn), closed: make(chan struct{})}
}

func (q *connQueue) push(conn net.Conn) {
	select {
	case q.conns <- conn:
	case <-q.closed:
		conn.Close()
	}
}

// Accept implements net.Listener.
func (q *connQueue) Accept() (net.Conn, error) {
	select {
	case conn := <-q.conns:
		return conn, nil
	case <-q.closed:
		return nil, net.ErrClosed
	}
}

// Close does not close the underlying listener.
func (q *connQueue) Close() error {
	q.close.Do(func() { close(q.closed) })
	return nil
}
