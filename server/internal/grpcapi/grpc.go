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
	// grpcBufferBytes is large enough to save system calls, and small enough to allow many idle connections.
	grpcBufferBytes = 64 << 10
	// minClientPingInterval is how often a client may ping, even with no request in flight.
	minClientPingInterval = 5 * time.Second
	// The server pings a connection that has been idle for serverPingInterval, and closes it if there is no response within
	// serverPingTimeout.
	serverPingInterval = 30 * time.Second
	serverPingTimeout  = 10 * time.Second
	// workersPerProc sizes gRPC's worker pool. Reusing workers avoids growing a new stack for each request.
	workersPerProc = 16
)

// newGRPCServer returns the server for the client port. credentials are nil if the port has no TLS.
func newGRPCServer(s *service, calls *inFlightCalls, credentials credentials.TransportCredentials) *grpc.Server {
	unary := []grpc.UnaryServerInterceptor{calls.interceptUnary, withholdLargeResponse, s.metrics.interceptUnary}
	stream := []grpc.StreamServerInterceptor{calls.interceptStream, s.metrics.interceptStream}
	if a := s.auditor; a != nil {
		unary = append(unary, a.interceptUnary)
		stream = append(stream, a.interceptStream)
	}
	unary = append(unary, s.auth.InterceptUnary, s.measureCall, s.rejectUnknownFields, s.awaitResponseMemory)
	stream = append(stream, s.auth.InterceptStream)

	opts := append(s.memory.ServerOptions(),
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
		grpc.ChainUnaryInterceptor(unary...),
		grpc.ChainStreamInterceptor(stream...),
	)
	return grpc.NewServer(opts...)
}

// registerReflection lets tools like grpcurl list the services.
func registerReflection(s *grpc.Server) { reflection.Register(s) }

// newAdminGRPCServer returns the server for the admin socket, which exposes only the Access service.
func newAdminGRPCServer(service *accessService, calls *inFlightCalls) *grpc.Server {
	unary := []grpc.UnaryServerInterceptor{calls.interceptUnary, service.metrics.interceptUnary, service.auth.InterceptSocketCall}
	if service.auditor != nil {
		unary = append(unary, service.auditor.interceptUnary)
	}
	unary = append(unary, service.auth.InterceptUnary, service.rejectUnknownFields)

	s := grpc.NewServer(
		grpc.Creds(authz.SocketCredentials()),
		grpc.ForceServerCodecV2(wire.Codec{}),
		grpc.MaxRecvMsgSize(MaxMessageBytes),
		grpc.MaxSendMsgSize(MaxMessageBytes),
		grpc.ConnectionTimeout(connlimit.HandshakeTimeout),
		grpc.WaitForHandlers(true),
		grpc.ChainUnaryInterceptor(unary...),
	)
	kvdpb.RegisterAccessServer(s, service)
	return s
}
