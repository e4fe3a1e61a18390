package probe

import (
	"context"
	"fmt"
	"net"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health/grpc_health_v1"
)

// grpcAddr returns the address of a gRPC check, without the service.
func (t *Target) grpcAddr() string {
	addr, _, _ := strings.Cut(t.GRPC, "/")
	return addr
}

// callGRPC probes the target with the gRPC health checking protocol.
func (d *dialer) callGRPC(ctx context.Context, t *Target) (Status, string) {
	addr, service, _ := strings.Cut(t.GRPC, "/")
	creds := insecure.NewCredentials()
	if t.TLS {
		host, _, _ := net.SplitHostPort(addr) // valid: see Target.Validate
		creds = credentials.NewTLS(t.tlsConfig(host))
	}

	dial := func(ctx context.Context, addr string) (net.Conn, error) {
		return d.dial(ctx, "tcp", addr)
	}
	conn, err := grpc.NewClient("passthrough:///"+addr,
		grpc.WithTransportCredentials(creds),
		grpc.WithNoProxy(),
		grpc.WithDisableServiceConfig(),
		grpc.WithContextDialer(dial),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(MaxOutput)),
		grpc.WithUserAgent("Consul Health Check"),
	)
	if err != nil {
		return Critical, err.Error()
	}
	defer func() { _ = conn.Close() }() // no call is in progress

	resp, err := grpc_health_v1.NewHealthClient(conn).Check(ctx, &grpc_health_v1.HealthCheckRequest{Service: service})
	switch {
	case err != nil:
		return Critical, err.Error()
	case resp.Status != grpc_health_v1.HealthCheckResponse_SERVING:
		return Critical, fmt.Sprintf("gRPC check %s: %s", t.GRPC, resp.Status)
	default:
		return Passing, fmt.Sprintf("gRPC check %s: success", t.GRPC)
	}
}
