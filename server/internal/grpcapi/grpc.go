package grpcapi

import (
	"runtime"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/reflection"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/wire"
	"github.com/kvd-io/kvd/server/internal/authz"
	"github.com/kvd-io/kvd/server/internal/connlimit"
)

const (
	// Large enough for few system calls, small enough for many idle connections.
	grpcBufferBytes = 64 << 10
	// A client may ping as often as this, also without calls in flight.
	minClientPingInterval = 5 * time.Second
	// The server pings a connection that has been idle for serverPingInterval, and closes it if there is no response within
	// serverPingTimeout.
	serverPingInterval = 30 * time.Second
	serverPingTimeout  = 10 * time.Second
	// Workers serve one unary call after the other, and so need not grow a new stack each time.
	workersPerProc = 16
)

// newGRPCServer returns the server for the client port. credentials are nil if the port has no TLS.
func newGRPCServer(s *service, calls *inFlightCalls, credentials credentials.TransportCredentials) *grpc.Server {
	unary := []grpc.UnaryServerInterceptor{calls.interceptUnary, s.metrics.interceptUnary}
	stream := []grpc.StreamServerInterceptor{calls.interceptStream, s.metrics.interceptStream}
	if a := s.auditor; a != nil {
		unary, stream = append(unary, a.interceptUnary), append(stream, a.interceptStream)
	}

	return grpc.NewServer(append(s.memory.ServerOptions(),
		grpc.Creds(credentials),
		grpc.MaxSendMsgSize(MaxMessageBytes),
		grpc.MaxConcurrentStreams(maxConcurrentStreams),
		grpc.ReadBufferSize(grpcBufferBytes),
		grpc.WriteBufferSize(grpcBufferBytes),
		grpc.ConnectionTimeout(connlimit.HandshakeTimeout),
		grpc.NumStreamWorkers(uint32(workersPerProc*runtime.GOMAXPROCS(0))),
		grpc.WaitForHandlers(true),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: minClientPingInterval, PermitWithoutStream: true}),
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: serverPingInterval, Timeout: serverPingTimeout}),
		grpc.ChainUnaryInterceptor(append(unary, s.auth.InterceptUnary, s.measureCall, s.rejectUnknownFields, s.awaitResponseMemory)...),
		grpc.ChainStreamInterceptor(append(stream, s.auth.InterceptStream)...),
	)...)
}

// registerReflection lets tools like grpcurl list the services.
func registerReflection(s *grpc.Server) { reflection.Register(s) }

// newAdminGRPCServer returns the server for the administrator's socket. It only has the service Access.
func newAdminGRPCServer(service *accessService, calls *inFlightCalls) *grpc.Server {
	unary := []grpc.UnaryServerInterceptor{calls.interceptUnary, service.metrics.interceptUnary, service.auth.InterceptSocketCall}
	if service.auditor != nil {
		unary = append(unary, service.auditor.interceptUnary)
	}
	s := grpc.NewServer(
		grpc.Creds(authz.SocketCredentials()),
		grpc.ForceServerCodecV2(wire.Codec{}),
		grpc.MaxRecvMsgSize(MaxMessageBytes),
		grpc.MaxSendMsgSize(MaxMessageBytes),
		grpc.ConnectionTimeout(connlimit.HandshakeTimeout),
		grpc.WaitForHandlers(true),
		grpc.ChainUnaryInterceptor(append(unary, service.auth.InterceptUnary, service.rejectUnknownFields)...),
	)
	kvdpb.RegisterAccessServer(s, service)
	return s
}
