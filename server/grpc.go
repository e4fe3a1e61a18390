package server

import (
	"net"
	"runtime"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/reflection"

	"github.com/kvd-io/kvd/internal/socket"
	"github.com/kvd-io/kvd/proto/secure"
	"github.com/kvd-io/kvd/proto/secure/grpctls"
)

const (
	// Large enough for few system calls, small enough for many idle connections.
	grpcBufferBytes = 64 << 10
	// A client may ping as often as this, also without calls in flight.
	minClientPingInterval = 5 * time.Second
	// The server pings a connection that has been silent for serverPingInterval, and closes it
	// without an answer after serverPingTimeout.
	serverPingInterval = 30 * time.Second
	serverPingTimeout  = 10 * time.Second
	handshakeTimeout   = 10 * time.Second
	// Workers serve one unary call after the other, and so need not grow a new stack each time.
	workersPerProc = 16
)

// newGRPCServer returns the server for the client port. credentials are nil if the port has no TLS.
func newGRPCServer(m *metrics, c *inFlightCalls, auth *authenticator, a *auditor, s *service, credentials credentials.TransportCredentials) *grpc.Server {
	unary, stream := []grpc.UnaryServerInterceptor{c.interceptUnary, m.interceptUnary}, []grpc.StreamServerInterceptor{c.interceptStream, m.interceptStream}
	if a != nil {
		unary, stream = append(unary, a.interceptUnary), append(stream, a.interceptStream)
	}
	return grpc.NewServer(append(s.memory.ServerOptions(),
		grpc.Creds(credentials),
		grpc.MaxSendMsgSize(MaxMessageBytes),
		grpc.MaxConcurrentStreams(maxConcurrentStreams),
		grpc.ReadBufferSize(grpcBufferBytes),
		grpc.WriteBufferSize(grpcBufferBytes),
		grpc.ConnectionTimeout(handshakeTimeout),
		grpc.NumStreamWorkers(uint32(workersPerProc*runtime.GOMAXPROCS(0))),
		grpc.WaitForHandlers(true),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: minClientPingInterval, PermitWithoutStream: true}),
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: serverPingInterval, Timeout: serverPingTimeout}),
		grpc.ChainUnaryInterceptor(append(unary, auth.interceptUnary, s.measureCall, refuseUnknownFields, s.awaitResponseMemory)...),
		grpc.ChainStreamInterceptor(append(stream, auth.interceptStream)...),
	)...)
}

// newGRPCListener returns a listener for gRPC, and its credentials, which are nil without certificates. With
// certificates, the connections without TLS are added to plain. If http1 is set, the port also accepts HTTP/1.1: see
// secure.SpeaksHTTP1.
func (n *Node) newGRPCListener(l *listener, plain *plaintextListener, http1 bool) (net.Listener, credentials.TransportCredentials) {
	listener := socket.Listener{Listener: l}
	if n.certificates == nil && !http1 {
		return listener, nil
	}
	if n.certificates == nil {
		return secure.Listen(listener, secure.Port{AllowsPlaintext: func() bool { return true }, DetectHTTP1: true}, n.log), nil
	}
	protocols := []string{secure.ProtoHTTP2}
	if http1 { // HTTP/1.1 first, because curl accepts both, whereas clients of gRPC only accept HTTP/2
		protocols = []string{secure.ProtoHTTP1, secure.ProtoHTTP2}
	}
	port := secure.Port{TLS: n.certificates.ConfigFromClients(protocols...), AllowsPlaintext: n.acceptsPlaintext, DetectHTTP1: http1}
	plain.Listener, plain.acceptsPlaintext = secure.Listen(listener, port, n.log), port.AllowsPlaintext
	return plain, grpctls.ServerCredentials(port)
}

// registerReflection lets tools like grpcurl list the services.
func registerReflection(s *grpc.Server) { reflection.Register(s) }
