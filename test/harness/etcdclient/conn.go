// Package etcdclient calls the etcd API at one address, with etcd's messages and method names. Unlike etcd's own client,
// it retries nothing, so that tests see each response.
//
// This package is not a stable API; see docs/internals/formats.md.
package etcdclient

import (
	"context"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"

	"github.com/kvd-io/kvd/proto/etcdpb"
)

// Conn is a connection with a client for each of etcd's services.
type Conn struct {
	*grpc.ClientConn
	KV          etcdpb.KVClient
	Watch       etcdpb.WatchClient
	Lease       etcdpb.LeaseClient
	Cluster     etcdpb.ClusterClient
	Maintenance etcdpb.MaintenanceClient
	Auth        etcdpb.AuthClient
	Lock        etcdpb.LockClient
	Election    etcdpb.ElectionClient
}

// maxMessageBytes bounds the size of a response. etcd's own clients have no bound.
const maxMessageBytes = 1 << 30

// New returns a connection to a port for etcd's clients. It uses no TLS, unless an option says otherwise.
func New(addr string, opts ...grpc.DialOption) (*Conn, error) {
	opts = append([]grpc.DialOption{
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxMessageBytes)),
		grpc.WithChainUnaryInterceptor(
			func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
				return invoke(ctx, etcdName(method), req, reply, cc, opts...)
			}),
		grpc.WithChainStreamInterceptor(
			func(ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn,
				method string, stream grpc.Streamer, opts ...grpc.CallOption) (grpc.ClientStream, error) {
				return stream(ctx, desc, cc, etcdName(method), opts...)
			}),
	}, opts...)

	c, err := grpc.NewClient("passthrough:///"+addr, opts...)
	if err != nil {
		return nil, err
	}

	return &Conn{
		ClientConn:  c,
		KV:          etcdpb.NewKVClient(c),
		Watch:       etcdpb.NewWatchClient(c),
		Lease:       etcdpb.NewLeaseClient(c),
		Cluster:     etcdpb.NewClusterClient(c),
		Maintenance: etcdpb.NewMaintenanceClient(c),
		Auth:        etcdpb.NewAuthClient(c),
		Lock:        etcdpb.NewLockClient(c),
		Election:    etcdpb.NewElectionClient(c),
	}, nil
}

// ReconnectOptions returns options for a connection that survives failures. It detects unreachable nodes, and reconnects
// soon after they are back. Nodes allow a ping every 5 s.
func ReconnectOptions() []grpc.DialOption {
	const ping, retryDelay = 10 * time.Second, time.Second
	return []grpc.DialOption{
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: ping, Timeout: 3 * time.Second}),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: retryDelay / 10, Multiplier: 2, Jitter: 0.2, MaxDelay: retryDelay},
			MinConnectTimeout: 3 * time.Second,
		}),
	}
}

// etcdName returns the name by which etcd serves a method: /etcdserverpb.KV/Put for /kvd.etcd.KV/Put.
func etcdName(method string) string {
	service, ok := strings.CutPrefix(method, "/kvd.etcd.")
	switch {
	case !ok:
		return method
	case strings.HasPrefix(service, "Lock/"):
		return "/v3lockpb." + service
	case strings.HasPrefix(service, "Election/"):
		return "/v3electionpb." + service
	default:
		return "/etcdserverpb." + service
	}
}
