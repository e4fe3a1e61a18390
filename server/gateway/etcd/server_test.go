package etcd

import (
	"context"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/server/gateway"
)

// clientStream is a stream of a client.
type clientStream struct {
	grpc.ServerStream
	ctx context.Context
}

func (o clientStream) Context() context.Context { return o.ctx }

// TestErrorsAfterWhichStreamsReopen: etcd's Go client reopens a stream of watches after a temporary error. After "no
// leader", and after errors other than Unavailable, it ends all watches.
func TestErrorsAfterWhichStreamsReopen(t *testing.T) {
	s := &Server{streamsCtx: t.Context(), memory: gateway.NewMemory(nil, "etcd")}
	s.identity.Store(&identity{})
	wants := metadata.NewIncomingContext(t.Context(), metadata.Pairs("hasleader", "true"))

	for _, c := range []struct {
		end     error
		ctx     context.Context
		reopens bool
	}{
		{errNoLeader, t.Context(), true},
		{errNoLeader, wants, false},
		{errTooManyRequests, t.Context(), true},
		{errTooManyRequests, wants, true},
		{errTimeout, t.Context(), true},
		{errDenied, t.Context(), false},
		{errWatchCanceled, t.Context(), false},
	} {
		err := s.interceptStream(nil, clientStream{ctx: c.ctx}, &grpc.StreamServerInfo{IsClientStream: true}, func(any, grpc.ServerStream) error { return c.end })
		if reopens := status.Code(err) == codes.Unavailable && status.Convert(err).Message() != "etcdserver: no leader"; reopens != c.reopens {
			t.Errorf("%v, and the client wants a leader: %t: the stream ends with %v", c.end, requiresLeader(c.ctx), err)
		}
	}
}
