package grpcapi

import (
	"context"
	"errors"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/internal/memory/grpcmem"
	"github.com/kvd-io/kvd/internal/share"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/wire"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/server/internal/authz"
	"github.com/kvd-io/kvd/shard/replica"
)

// newPortMemory sets up memory accounting for the client port.
func newPortMemory(cfg Config) *grpcmem.Port {
	budget := cfg.Budget
	auth := cfg.Auth
	return &grpcmem.Port{
		Requests:        budget.Consumer("client_requests", memory.Requests),
		Responses:       budget.Consumer("client_responses", memory.Responses),
		Streams:         budget.Consumer("client_streams", memory.State),
		Codec:           wire.Codec{},
		MaxRequestBytes: MaxMessageBytes,
		Logger:          cfg.Logger,
		Embedded:        map[protoreflect.FullName]proto.Message{"kvd.v1.WriteOp.txn": new(kvdpb.TxnRequest)},
		Authenticate: func(ctx context.Context, streaming bool) error {
			// A client stream was authenticated when it opened, and ends by itself when its credentials are revoked.
			if streaming {
				return nil
			}
			method, _ := grpc.Method(ctx)
			return Authenticate(ctx, auth.Login(ctx), cfg.Auditor, method)
		},
		User: func(ctx context.Context) string {
			return withoutPort(auth.Login(ctx).FairShareKey())
		},
		Status: func(err error) error {
			if errors.Is(err, memory.ErrTooComplex) {
				return apierr.StatusOf(apierr.Errorf(kvdpb.Reason_REASON_INVALID, "%v", err).Proto)
			}
			return apierr.StatusOf(apierr.Convert(err))
		},
	}
}

// Authenticate checks the credentials of a request that has not been read yet, and returns a gRPC status. A rejected request
// reaches no interceptor, so it is audited here. auditor may be nil.
func Authenticate(ctx context.Context, login *authz.Login, auditor *Auditor, method string) error {
	start := time.Now()
	ctx, err := login.Verify(ctx)
	if err != nil && auditor != nil {
		if entry := auditor.entryForCall(ctx, method, nil /* req */, err, start); entry != nil {
			auditor.log.Add(entry)
		}
	}
	return err
}

// memoryUser returns who is charged for a request that has passed the authenticator.
func memoryUser(ctx context.Context) string { return withoutPort(replica.CallOf(ctx).User) }

// withoutPort returns the user or host of a fair share key, so that a host cannot gain memory by opening more connections.
func withoutPort(key string) string {
	if !strings.Contains(key, ":") {
		return key
	}
	return share.HostOf(key)
}

// awaitResponseMemory is an interceptor for reads whose response does not fit into the budget. It drops the response, waits
// for memory, and executes the read again. Get does that itself: see responseLimit.
func (s *service) awaitResponseMemory(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
) (any, error) {
	if info.FullMethod == kvdpb.KV_Get_FullMethodName || !authz.IsRepeatable(info.FullMethod) {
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
