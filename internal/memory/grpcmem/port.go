package grpcmem

import (
	"context"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/peer"

	"github.com/kvd-io/kvd/internal/memory"
)

const (
	// streamBytes is the cost of an idle stream: its goroutines and queues.
	streamBytes = 32 << 10
	// A client can send one window on each stream without a reservation, so the window is 1/windowDivisor of the budget.
	// It is static, because estimating it costs a ping for each burst of data.
	windowDivisor   = 2048
	minWindowBytes  = 64 << 10
	maxWindowBytes  = 2 << 20
	connWindowBytes = 8 << 20
)

// Port configures the accounting for one gRPC server. All fields are required.
//
// Sending never waits for memory. A handler that builds a large response waits for a reservation of Responses first, and
// releases it when it returns or has sent the response.
type Port struct {
	// Requests is charged for a unary request until its handler returns, and for a streamed one until RecvMsg returns.
	Requests *memory.Consumer
	// Responses is charged for encoded responses.
	Responses *memory.Consumer
	// Streams is charged for open streams, and for the received part of requests that wait. Its class is memory.State.
	Streams *memory.Consumer

	Codec           encoding.CodecV2
	MaxRequestBytes int
	// User returns who is charged for a request.
	User func(context.Context) string
	// Status converts an error of package memory to a gRPC status.
	Status func(error) error
}

// ServerOptions returns the options for the server. They must precede other stream interceptors.
func (p *Port) ServerOptions() []grpc.ServerOption {
	return []grpc.ServerOption{
		grpc.ForceServerCodecV2(codec{p.Codec}),
		grpc.MaxRecvMsgSize(p.MaxRequestBytes),
		grpc.StaticStreamWindowSize(int32(p.windowBytes())),
		grpc.StaticConnWindowSize(connWindowBytes),
		grpc.ChainStreamInterceptor(p.interceptStream),
	}
}

func (p *Port) windowBytes() int {
	return min(max(p.Requests.Budget().Limit()/windowDivisor, minWindowBytes), maxWindowBytes)
}

// Registrar returns a registrar that adds the accounting to unary methods. An interceptor cannot do that, because it runs
// after the request was received.
func (p *Port) Registrar(s grpc.ServiceRegistrar) grpc.ServiceRegistrar { return registrar{p, s} }

type registrar struct {
	port   *Port
	server grpc.ServiceRegistrar
}

// RegisterService implements grpc.ServiceRegistrar.
func (r registrar) RegisterService(desc *grpc.ServiceDesc, impl any) {
	charged := *desc
	charged.Methods = slices.Clone(desc.Methods)
	for i, m := range desc.Methods {
		charged.Methods[i].Handler = r.port.wrapUnary(m.Handler)
	}
	r.server.RegisterService(&charged, impl)
}

func (p *Port) wrapUnary(handler grpc.MethodHandler) grpc.MethodHandler {
	return func(srv any, ctx context.Context, decode func(any) error, interceptor grpc.UnaryServerInterceptor) (any, error) {
		if r := p.newReceiver(ctx, false); r != nil {
			defer r.free()
			decode = r.receiveFunc
		}
		resp, err := handler(srv, ctx, decode, interceptor)
		if err != nil {
			return nil, err
		}
		return p.wrapResponse(ctx, resp), nil
	}
}

func (p *Port) interceptStream(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	open := p.Streams.For(p.User(ss.Context()))
	if !open.TryResize(streamBytes) {
		return p.Status(memory.ErrOverloaded)
	}
	defer open.Release()
	// The receiver is not freed, because a goroutine of the handler may still be in RecvMsg when the handler returns.
	return handler(srv, &stream{ServerStream: ss, port: p, receiver: p.newReceiver(ss.Context(), info.IsClientStream)})
}

// stream is a stream whose messages are charged.
type stream struct {
	grpc.ServerStream
	port     *Port
	receiver *receiver // nil: gRPC receives the messages
}

// RecvMsg implements grpc.ServerStream.
func (s *stream) RecvMsg(m any) error {
	if s.receiver == nil {
		return s.ServerStream.RecvMsg(m)
	}
	defer s.receiver.reservation.Release()
	return s.receiver.receive(m)
}

// SendMsg implements grpc.ServerStream.
func (s *stream) SendMsg(m any) error {
	return s.ServerStream.SendMsg(s.port.wrapResponse(s.Context(), m))
}

// ConnOf returns the connection of a request, or nil.
func ConnOf(ctx context.Context) *memory.Conn {
	if p, ok := peer.FromContext(ctx); ok {
		return memory.ConnOf(p.LocalAddr)
	}
	return nil
}
