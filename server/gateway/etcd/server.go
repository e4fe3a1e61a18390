// Package etcd serves the etcd API, version 3.7, so that applications written for etcd can use a kvd cluster.
//
// A [Server] serves one keyspace, a [Keyspace]. All keys of a keyspace have the same {tag}, so they are in one slot and on
// one shard, whose log gives them etcd's order of revisions. Most files are named after etcd's services: kv.go, txn.go,
// watch.go, lease.go, cluster.go, maintenance.go, auth.go, lock.go and election.go.
//
// This package is not a stable API; see docs/internals/formats.md.
package etcd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/keepalive"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/internal/memory/grpcmem"
	"github.com/kvd-io/kvd/internal/memory/httpmem"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/wire"
	"github.com/kvd-io/kvd/server/gateway"
)

const (
	// minClientPingInterval is the shortest interval at which clients may ping. etcd's clients do so every 10 s or less
	// often.
	minClientPingInterval = 5 * time.Second
	// The server pings a connection that was idle for serverPingInterval, and closes it if there is no response within
	// serverPingTimeout.
	serverPingInterval = 30 * time.Second
	serverPingTimeout  = 10 * time.Second

	// These values match the node's client port, where they were tuned.
	maxStreams     = 16_384 // per connection
	workersPerProc = 16
	bufferBytes    = 64 << 10
)

// MaxRequestBytes bounds a request. etcd's own limit is 1.5 MiB.
const MaxRequestBytes = 2 << 20

// A request that exceeds the limit by at most errorMarginBytes gets etcd's error for it. Longer ones get gRPC's error.
const errorMarginBytes = 512 << 10

// Config configures a Server.
type Config struct {
	// Listener accepts the connections of etcd's clients. The server closes it.
	Listener net.Listener
	// Endpoints are client addresses of the cluster; one is enough.
	Endpoints []string
	// Node is the node that hosts the server. If it is nil, callers need no credentials.
	Node Node
	// Options are for the gRPC server, such as its TLS credentials.
	Options []grpc.ServerOption
	// Keyspace is the name of the keyspace. The default is DefaultKeyspace.
	Keyspace string
	// History is how long the cluster keeps old versions. The default is 10 minutes. Idle watches report their progress
	// more often than that, so that clients can resume them after a failure.
	History time.Duration
	// Clients is the pool shared by the node's gateways. If nil, the server creates its own.
	Clients *gateway.ClientPool
	// Budget is the node's memory budget. If nil, the server creates its own.
	Budget *memory.Budget
	// Metrics is optional.
	Metrics gateway.Metrics
	// Logger is optional.
	Logger *slog.Logger
}

// Node is the node that hosts a Server.
type Node interface {
	gateway.Node
	gateway.Authenticator
	// Name returns the node's ID.
	Name() string
	// Ready returns nil if the node serves all its shards, or the reason why it does not.
	Ready() error
	// Map returns the cluster map that clients see, or nil if the node has not joined a cluster yet.
	Map() *kvdpb.ClusterMap
	// Replica returns the status of the local replica of the shard that owns key, or nil if there is none.
	Replica(key string) *kvdpb.ReplicaStatus
	// EtcdCall records the start of a call or a stream, for metrics and for the list of callers without TLS. ended has
	// to be called with its error.
	EtcdCall(ctx context.Context, method string, stream bool) (ended func(error))
	// EtcdHTTP returns the HTTP handler for the port of a keyspace: api, and the node's own pages.
	EtcdHTTP(space string, api http.Handler) http.Handler
	// MoveLeader transfers leadership of the shard that owns key from this node to another node.
	MoveLeader(ctx context.Context, key, to string) error
}

// Server serves one keyspace to etcd's clients.
type Server struct {
	keyspace           Keyspace      // its tag is empty until identity is set
	node               Node          // may be nil
	config             client.Config // configures the clients in the pool
	clients            *gateway.ClientPool
	listener           net.Listener
	grpc               grpcPort
	http               *http.Server
	methods            map[string]method // by path in the JSON API
	health             *health.Server
	activeCalls        notify.ActiveCount // calls in flight, except those that may block
	httpRequests       notify.ActiveCount // HTTP requests in flight
	memory             *gateway.Memory
	metrics            gateway.Recorder
	historyDuration    time.Duration
	watchCount         atomic.Int64 // see maxPortWatches
	overlappingCreates atomic.Int64 // see maxOverlappingCreates
	streamMemory       *memory.Consumer
	log                *slog.Logger

	identity   atomic.Pointer[identity]
	identityMu sync.Mutex                       // guards changes of identity
	checkedMap atomic.Pointer[kvdpb.ClusterMap] // see checkKeyspaceTag

	// streamsCtx is canceled by endStreams to terminate streams and blocking requests.
	streamsCtx context.Context //nolint:containedctx // lives as long as the server
	endStreams context.CancelFunc

	closeOnce  sync.Once
	closing    chan struct{} // closed to stop the background goroutines
	background sync.WaitGroup
}

// Open starts a server. The caller must Close it.
func Open(cfg Config) (*Server, error) {
	if cfg.Logger == nil {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}
	if cfg.Keyspace == "" {
		cfg.Keyspace = DefaultKeyspace
	}

	s := &Server{
		keyspace:        Keyspace{Name: cfg.Keyspace},
		node:            cfg.Node,
		log:             cfg.Logger,
		health:          health.NewServer(),
		closing:         make(chan struct{}),
		config:          client.Config{Endpoints: cfg.Endpoints, Logger: cfg.Logger},
		historyDuration: cmp.Or(cfg.History, defaultHistory),
		methods:         make(map[string]method),
		memory:          gateway.NewMemory(cfg.Budget, "etcd"),
		metrics:         cfg.Metrics.For("etcd"),
	}
	if err := s.config.Validate(); err != nil {
		return nil, fmt.Errorf("etcd: %w", err)
	}

	s.streamsCtx, s.endStreams = context.WithCancel(context.Background())
	s.clients = cfg.Clients.OrNew(s.node, s.config, cfg.Budget)
	s.streamMemory = s.memory.Budget.Consumer("etcd_streams", memory.State)
	s.setUpServices(cfg.Options)

	s.setHealth()
	s.background.Go(s.healthLoop)
	s.listener = cfg.Listener
	httpConns := newConnQueue(cfg.Listener)
	s.http = s.newHTTP()
	s.background.Go(func() { _ = httpmem.Serve(s.http, httpConns, s.memory.Budget) }) // it returns after Shutdown or Close
	s.background.Go(func() { s.acceptLoop(httpConns) })
	return s, nil
}

// setUpServices registers the services with the JSON API, and sets the constructor of the gRPC server.
func (s *Server) setUpServices(extraOptions []grpc.ServerOption) {
	port := &grpcmem.Port{
		Requests:        s.memory.Requests,
		Responses:       s.memory.Responses,
		Streams:         s.streamMemory,
		Codec:           wire.Codec{},
		MaxRequestBytes: MaxRequestBytes + errorMarginBytes,
		User:            hostOf,
		Status:          s.rejectUnread,
		Logger:          s.log,
		Authenticate:    func(ctx context.Context, _ bool) error { return s.authenticate(ctx) },
	}

	options := slices.Concat(port.ServerOptions(), []grpc.ServerOption{
		grpc.WaitForHandlers(true),
		grpc.MaxConcurrentStreams(maxStreams),
		grpc.NumStreamWorkers(uint32(workersPerProc * runtime.GOMAXPROCS(0))),
		grpc.ReadBufferSize(bufferBytes),
		grpc.WriteBufferSize(bufferBytes),
		grpc.UnknownServiceHandler(unknownMethod),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: minClientPingInterval, PermitWithoutStream: true}),
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: serverPingInterval, Timeout: serverPingTimeout}),
		grpc.ChainUnaryInterceptor(s.interceptUnary),
		grpc.ChainStreamInterceptor(s.interceptStream),
	}, extraOptions)

	services := []struct {
		desc grpc.ServiceDesc
		impl any
	}{
		{etcdpb.KV_ServiceDesc, &kvServer{Server: s, readSlots: newReadSlots(s.memory.Budget.Meter)}},
		{etcdpb.Watch_ServiceDesc, &watchServer{Server: s}},
		{etcdpb.Lease_ServiceDesc, &leaseServer{Server: s}},
		{etcdpb.Cluster_ServiceDesc, &clusterServer{Server: s}},
		{etcdpb.Maintenance_ServiceDesc, &maintenanceServer{Server: s}},
		{etcdpb.Auth_ServiceDesc, &authServer{Server: s}},
		{etcdpb.Lock_ServiceDesc, &lockServer{Server: s}},
		{etcdpb.Election_ServiceDesc, &electionServer{Server: s}},
	}
	for _, service := range services {
		s.addMethods(service.desc, service.impl)
	}

	s.grpc.newServer = func() *grpc.Server {
		server := grpc.NewServer(options...)
		for _, service := range services {
			service.desc.ServiceName = etcdpb.WireName(service.desc)
			port.Registrar(server).RegisterService(&service.desc, service.impl)
		}
		grpc_health_v1.RegisterHealthServer(port.Registrar(server), refreshingHealthServer{s.health, s.setHealth})
		return server
	}
}

// interceptUnary prepares the context of a call, and maps its error.
func (s *Server) interceptUnary(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
) (resp any, err error) {
	if s.node != nil {
		ended := s.node.EtcdCall(ctx, info.FullMethod, false /* stream */)
		defer func() { ended(err) }()
	}
	if strings.HasPrefix(info.FullMethod, healthMethods) {
		return handler(ctx, req)
	}

	defer s.recordRequest(ctx, req, grpcmem.UnaryWaits(ctx).Arrival(), &err)
	if mayBlock(info.FullMethod) {
		// Close cancels blocking requests instead of waiting for them.
		var cancel context.CancelFunc
		ctx, cancel = context.WithCancel(ctx)
		defer cancel()
		stop := context.AfterFunc(s.streamsCtx, cancel)
		defer stop()
		defer func() {
			if err != nil && s.streamsCtx.Err() != nil {
				err = errStopped
			}
		}()
	} else {
		endCall := s.activeCalls.Begin()
		defer endCall()
	}

	state := s.newCallState(ctx)
	defer state.release()
	ctx = context.WithValue(ctx, callStateKey{}, state)
	if err := s.loadIdentity(ctx); err != nil {
		return nil, state.mapLoginError(err)
	}
	resp, err = handler(ctx, req)
	return resp, state.mapLoginError(err)
}

// interceptStream prepares the context of a stream, and maps its error.
func (s *Server) interceptStream(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) (err error) {
	if s.node != nil {
		ended := s.node.EtcdCall(ss.Context(), info.FullMethod, true /* stream */)
		defer func() { ended(err) }()
	}
	if strings.HasPrefix(info.FullMethod, healthMethods) {
		return handler(srv, ss)
	}

	defer s.recordRequest(ss.Context(), nil /* req */, time.Now(), &err)
	state := s.newCallState(ss.Context())
	defer state.release()
	ctx, cancel := context.WithCancel(context.WithValue(ss.Context(), callStateKey{}, state))
	defer cancel()
	stop := context.AfterFunc(s.streamsCtx, cancel)
	defer stop()

	err = s.serveStream(ctx, srv, ss, state, handler)
	switch {
	case s.streamsCtx.Err() != nil && ss.Context().Err() == nil:
		return errStopped
	case info.IsClientStream && isTemporary(err):
		lostRequiredLeader := requiresLeader(ctx) && errors.Is(err, errNoLeader)
		if !lostRequiredLeader {
			// After any other error, clientv3 does not reopen its watches.
			return errTimeout
		}
	}
	return state.mapLoginError(err)
}

// serveStream runs the handler of a stream, once the keyspace and the caller's token have been checked.
func (s *Server) serveStream(ctx context.Context, srv any, ss grpc.ServerStream, state *callState, handler grpc.StreamHandler) error {
	if err := s.loadIdentity(ctx); err != nil {
		return err
	}
	if err := s.verifyToken(ctx); err != nil {
		return err
	}
	return handler(srv, &stream{ServerStream: ss, ctx: ctx, call: state})
}

// stream wraps a grpc.ServerStream so that its context carries the callState.
type stream struct {
	grpc.ServerStream
	ctx  context.Context //nolint:containedctx // the result of Context
	call *callState
}

// Context implements grpc.ServerStream.
func (s *stream) Context() context.Context { return s.ctx }

// SendMsg implements grpc.ServerStream. It fails if the caller's certificate is no longer valid. The nodes themselves
// end streams of revoked tokens and disabled users.
func (s *stream) SendMsg(m any) error {
	if err := s.call.recheckLogin(s.ctx); err != nil {
		return err
	}
	return s.ServerStream.SendMsg(m)
}

// currentRevision returns a revision at or above all writes to the keyspace that were acknowledged before.
func (s *Server) currentRevision(ctx context.Context, c *client.Client) (uint64, error) {
	revs, err := s.keyspaceRevisions(ctx, c)
	return revs.revision, err
}

// header returns the header of a response.
func (s *Server) header(revision uint64) *etcdpb.ResponseHeader {
	h := &etcdpb.ResponseHeader{Revision: int64(revision)}
	if id := s.identity.Load(); id != nil {
		h.ClusterId = id.numericClusterID
		h.MemberId = id.numericMemberID
	}
	return h
}
