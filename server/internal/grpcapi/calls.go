package grpcapi

import (
	"context"
	"strings"
	"time"

	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/relaypb"
	"github.com/kvd-io/kvd/server/internal/authz"
)

// finalResponsesTimeout is how long the last responses may take to reach their clients once no request is in flight. After
// that, only paused or dead clients still have connections.
const finalResponsesTimeout = time.Second

// ownServicePrefix is the prefix of kvd's services. A stopping node drains their requests, but not health checks.
const ownServicePrefix = "/kvd."

// inFlightCalls counts in-flight requests. A stopping node waits for them, but not for idle connections.
type inFlightCalls struct {
	notify.ActiveCount
	stopCtx context.Context //nolint:containedctx // ends when the node begins to stop
	stop    context.CancelFunc
}

func newInFlightCalls() *inFlightCalls {
	c := &inFlightCalls{}
	c.stopCtx, c.stop = context.WithCancel(context.Background())
	return c
}

func (c *inFlightCalls) interceptUnary(
	ctx context.Context, req any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
) (any, error) {
	defer c.Begin()()
	return handler(ctx, req)
}

// interceptStream counts the streams of kvd's own services. It cancels other streams, such as health watches, when the
// node stops, because nothing else would end them.
func (c *inFlightCalls) interceptStream(
	srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler,
) error {
	if info.FullMethod == relaypb.Relay_Connect_FullMethodName { // a connection rather than a call
		return handler(srv, ss)
	}
	if strings.HasPrefix(info.FullMethod, ownServicePrefix) {
		defer c.Begin()()
		return handler(srv, ss)
	}

	ctx, cancel := context.WithCancel(ss.Context())
	defer cancel()
	unregister := context.AfterFunc(c.stopCtx, cancel)
	defer unregister()
	return handler(srv, authz.StreamWithContext{ServerStream: ss, Ctx: ctx})
}
