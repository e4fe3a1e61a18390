package grpcapi

import (
	"context"
	"log/slog"
	"net"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/health/grpc_health_v1"

	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/internal/shrink"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/proto/relaypb"
	"github.com/kvd-io/kvd/server/internal/authz"
	"github.com/kvd-io/kvd/server/samples"
	"github.com/kvd-io/kvd/server/watch"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/store/vfs"
)

// Config holds the settings and node components that the gRPC services depend on.
type Config struct {
	Name     string
	Version  string
	DataDir  string
	FS       vfs.FS
	SlowCall time.Duration
	NoRelay  bool

	WriteHeapBytes int64          // see memory.WriteHeap
	ShrinkLimits   shrink.Divisor // for tests

	Shards      *shard.Node
	Budget      *memory.Budget
	Auth        *authz.Authenticator
	Auditor     *Auditor                         // optional
	Credentials credentials.TransportCredentials // optional
	Health      grpc_health_v1.HealthServer
	Samples     *samples.Recorder
	Registry    *prometheus.Registry
	Logger      *slog.Logger

	Ready                func() error
	Warnings             func(forAdmin bool) []*kvdpb.NodeWarning
	QueueSamples         func(*authz.Caller) []*kvdpb.ObjectSample
	ZooKeeperConnections func() uint32
	DialRelayed          func(ctx context.Context, node, from string) (net.Conn, error)
}

// Server holds the gRPC servers of the client port and the admin socket.
type Server struct {
	Client *grpc.Server
	Admin  *grpc.Server

	svc           *service
	cluster       *clusterService
	inFlightCalls *inFlightCalls
}

// New registers all services. The caller serves the listeners.
func New(cfg Config) *Server {
	svc := newService(cfg)
	access := &accessService{service: svc, nodeName: cfg.Name}

	s := &Server{
		svc:           svc,
		cluster:       &clusterService{service: svc, cfg: cfg},
		inFlightCalls: newInFlightCalls(),
	}
	s.Client = newGRPCServer(svc, s.inFlightCalls, cfg.Credentials)
	s.Admin = newAdminGRPCServer(access, s.inFlightCalls)

	registrar := svc.memory.Registrar(s.Client)
	kvdpb.RegisterKVServer(registrar, &kvService{service: svc})
	kvdpb.RegisterLeaseServer(registrar, &leaseService{service: svc})
	kvdpb.RegisterLockServer(registrar, &lockService{service: svc})
	kvdpb.RegisterQueueServer(registrar, &queueService{service: svc})
	kvdpb.RegisterClusterServer(registrar, s.cluster)
	kvdpb.RegisterBackupServer(registrar, &backupService{service: svc})
	kvdpb.RegisterRecoveryServer(registrar, &recoveryService{service: svc})
	kvdpb.RegisterAccessServer(registrar, access)
	relaypb.RegisterRelayServer(registrar, &relayService{
		service: svc,
		cfg:     cfg,
		buffers: cfg.Budget.Consumer("client_relays", memory.State),
	})
	grpc_health_v1.RegisterHealthServer(registrar, cfg.Health)
	registerReflection(s.Client)
	return s
}

// Drain stops both servers. Requests in flight are canceled when ctx is done.
func (s *Server) Drain(ctx context.Context, closeUnusedConns func()) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	close(s.svc.closing)
	s.inFlightCalls.stop()
	closeUnusedConns()

	// Force the stop when ctx is done, or finalResponsesTimeout after the last request has finished.
	stop := context.AfterFunc(ctx, s.Client.Stop)
	var wg sync.WaitGroup
	wg.Go(func() {
		s.inFlightCalls.Wait(ctx)
		select {
		case <-time.After(finalResponsesTimeout):
			cancel()
		case <-ctx.Done():
		}
	})
	s.Client.GracefulStop()
	stop()
	cancel()
	wg.Wait()

	s.Admin.Stop()
	s.svc.goroutines.Wait()
	s.svc.watchDispatchers.Wait()
}

// ReadTxnResults returns this shard's results of a transaction that another node coordinates.
func (s *Server) ReadTxnResults(
	ctx context.Context, r *shard.Replica, req *peerpb.TxnResultsRequest,
) (*peerpb.TxnResultsReply, error) {
	return s.svc.readTxnPartResults(ctx, r, req)
}

// RequestCount returns the number of requests so far.
func (s *Server) RequestCount() uint64 { return s.svc.metrics.requestCount.Load() }

// RequestMetrics returns the metrics that count reads and writes.
func (s *Server) RequestMetrics() []prometheus.Collector {
	m := s.svc.metrics
	return []prometheus.Collector{m.latency, m.writesPerMessage, m.getsPerMessage}
}

// MeasureEtcdCall records an etcd request in the metrics.
func (s *Server) MeasureEtcdCall(ctx context.Context, method string) (done func(error)) {
	return s.svc.metrics.measureEtcdCall(ctx, method)
}

// AllShardMetricsFor returns the scatter-gather metrics that a caller may see. A nil caller gets no prefixes.
func (s *Server) AllShardMetricsFor(c *authz.Caller) prometheus.Gatherer {
	return s.svc.allShardMetricsFor(c)
}

// NewWatchStream returns a watch stream without gRPC, and the node's shards for it. It is for tests.
func (s *Server) NewWatchStream(
	send func(context.Context, *kvdpb.WatchResponse) error,
) (*watch.Stream, func(id uint32) watch.Shard) {
	stream := s.svc.watchDispatchers.NewStream(send, s.svc.watchAccount(context.Background()))
	return stream, func(id uint32) watch.Shard {
		r, _ := s.svc.shardNode.Replica(id)
		return watchedShard{r, s.svc}
	}
}
