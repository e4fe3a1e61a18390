package grpcapi

import (
	"context"
	"log/slog"
	"strings"

	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/internal/memory/grpcmem"
	"github.com/kvd-io/kvd/internal/share"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/wire"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/server/internal/authz"
	"github.com/kvd-io/kvd/shard/replica"
)

// newPortMemory returns the accounting for the client port.
func newPortMemory(b *memory.Budget, auth *authz.Authenticator, log *slog.Logger) *grpcmem.Port {
	return &grpcmem.Port{
		Requests:        b.Consumer("client_requests", memory.Requests),
		Responses:       b.Consumer("client_responses", memory.Responses),
		Streams:         b.Consumer("client_streams", memory.State),
		Codec:           wire.Codec{},
		MaxRequestBytes: MaxMessageBytes,
		Logger:          log,
		User: func(ctx context.Context) string {
			return withoutPort(auth.Login(ctx).FairShareKey())
		},
		Status: func(err error) error { return apierr.StatusOf(apierr.Convert(err)) },
	}
}

// memoryUser returns who is charged for a request that has passed the authenticator.
func memoryUser(ctx context.Context) string { return withoutPort(replica.CallOf(ctx).User) }

// withoutPort returns the user or host of a fair share key. Opening more connections gets a host no more memory.
func withoutPort(key string) string {
	if !strings.Contains(key, ":") {
		return key
	}
	return share.HostOf(key)
}

// awaitResponseMemory is an interceptor for reads whose response does not fit into the budget. It drops the response, waits
// for memory, and executes the read again. Get does that itself: see responseLimit.
func (s *service) awaitResponseMemory(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	if info.FullMethod == kvdpb.KV_Get_FullMethodName || !authz.ReadsOnly(info.FullMethod) {
		return handler(ctx, req)
	}
	reservation := s.memory.Responses.For(memoryUser(ctx))
	defer reservation.Release()
	var handlerErr error
	resp, err := memory.Load(ctx, &reservation, func() (resp any, size int, _ error) {
		resp, handlerErr = handler(ctx, req)
		return resp, grpcmem.Size(resp), handlerErr
	})
	if err != nil && handlerErr == nil {
		return nil, s.statusError(err, nil)
	}
	return resp, err
}
