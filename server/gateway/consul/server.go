// Package consul serves the Consul HTTP API, so that applications written for Consul can use a kvd cluster. It runs
// alongside a node and is a client of the cluster, so the nodes authorize and audit each request.
//
// The keys of a datacenter have the same {tag}, so they are on one shard, and Consul's index is kvd's revision.
// Sessions, locks and healthy checks are keys with leases, which expire by themselves. The only background work is the
// checkRunner, for checks that a node has to run.
//
// This package is not a stable API; see docs/internals/formats.md.
package consul

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/admission"
	"github.com/kvd-io/kvd/internal/drain"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/internal/memory/httpmem"
	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/share"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/gateway"
	"github.com/kvd-io/kvd/server/gateway/consul/dns"
	"github.com/kvd-io/kvd/server/gateway/consul/probe"
)

const (
	// DefaultPort is Consul's standard HTTP port.
	DefaultPort = 8500
	// DefaultDatacenter is the default for Config.Datacenter.
	DefaultDatacenter = "dc1"
)

const (
	// maxCalls bounds the requests that execute concurrently, because the smallest responses are not charged.
	// Others queue. No host can use all slots.
	maxCalls = 256
	// callTimeout bounds a request. A blocking query gets its wait time on top.
	callTimeout = 10 * time.Second
	// headerTimeout bounds reading the headers of a request, and idleTimeout the time between two requests of a
	// connection.
	headerTimeout = 5 * time.Second
	idleTimeout   = 2 * time.Minute
	// closeTimeout bounds how long Close waits for in-flight requests.
	closeTimeout = 5 * time.Second
)

// Config configures a Server.
type Config struct {
	// Client is the configuration for connections to the cluster. Callers with a login get a client with that login.
	Client client.Config
	// Node is the node that hosts the server.
	Node Node
	// Datacenter is the name of the datacenter: letters, digits, '_' and '-'. The default is DefaultDatacenter.
	Datacenter string
	// Checks lists the networks that health checks may probe, in addition to the host that registered the check. NoChecks
	// disables probing. See ParseCheckNetworks.
	Checks   []netip.Prefix
	NoChecks bool
	// Clients is the pool shared by the node's gateways. If it is nil, the server creates its own.
	Clients *gateway.ClientPool
	// Budget is the node's memory budget. If it is nil, the server creates its own.
	Budget *memory.Budget
	// Metrics is optional.
	Metrics gateway.Metrics
	// Site lists the host names under which browsers may use the port. It is optional.
	Site secure.Site
}

// Node is the node that hosts a Server.
type Node interface {
	gateway.Node
	gateway.Authenticator
	// Name returns the node's ID.
	Name() string
	// Map returns the cluster map as sent to clients, or nil if the node has not joined a cluster yet.
	Map() *kvdpb.ClusterMap
	// Replica returns the state of the local replica of the key's shard, or nil if there is none.
	Replica(key string) *kvdpb.ReplicaStatus
	// Leader returns the last known leader of the key's shard, or "" if there is none.
	Leader(key string) string
	// ReadOnly reports whether only administrators may write.
	ReadOnly() bool
	// Cluster returns the state of all nodes.
	Cluster(ctx context.Context) (*kvdpb.ClusterState, error)
}

// Server serves Consul clients. It is an http.Handler; Serve and ServeDNS open ports for it.
type Server struct {
	datacenter    string
	keyLayout     layout
	node          Node
	site          secure.Site
	log           *slog.Logger
	handler       http.Handler
	clients       *gateway.ClientPool
	watcherGroups watcherGroups
	directories   directoryCache
	prober        prober         // nil if probing is disabled
	background    sync.WaitGroup // the checkRunner
	secret        atomic.Pointer[sealSecret]
	workerSlots   *share.Pool // limits concurrent requests
	memory        *gateway.Memory
	catalogMemory *memory.Consumer
	metrics       gateway.Recorder
	dnsMetrics    gateway.Recorder

	stopCtx context.Context //nolint:containedctx // ends when blocking queries have to return
	stop    context.CancelFunc

	mu          sync.Mutex // guards httpServers and dnsServers
	httpServers []*http.Server
	dnsServers  []*dns.Server
}

// Open starts a server. The caller must close it.
func Open(cfg Config) (*Server, error) {
	if err := cfg.Client.Validate(); err != nil {
		return nil, fmt.Errorf("consul: %w", err)
	}

	name := cmp.Or(cfg.Datacenter, DefaultDatacenter)
	s := &Server{
		datacenter: name,
		keyLayout:  layoutOf(name),
		node:       cfg.Node,
		site:       cfg.Site,
		log:        cfg.Client.Logger,
		clients:    cfg.Clients.OrNew(cfg.Node, cfg.Client, cfg.Budget),
		memory:     gateway.NewMemory(cfg.Budget, "consul"),
		metrics:    cfg.Metrics.For("consul"),
		dnsMetrics: cfg.Metrics.For("dns"),
	}
	s.workerSlots = share.NewPool(maxCalls, s.memory.Budget.Meter, admission.ConsulRequests)
	s.catalogMemory = s.memory.Budget.Consumer("consul_catalog", memory.State)
	if s.log == nil {
		s.log = slog.New(slog.DiscardHandler)
	}
	if !cfg.NoChecks {
		s.prober = &probe.Caller{Networks: cfg.Checks}
	}

	s.handler = cfg.Site.BlockCrossOrigin(http.HandlerFunc(s.serve))
	s.stopCtx, s.stop = context.WithCancel(context.Background())
	s.background.Go(s.runChecksWhileLeader)
	return s, nil
}

// ServeHTTP implements http.Handler.
func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) { s.handler.ServeHTTP(w, r) }

// Serve handles requests on a listener until Close. A loopback port accepts only local host names and those in
// Config.Site. Otherwise a web page could use DNS rebinding to register services from the user's browser.
func (s *Server) Serve(l net.Listener) error {
	var handler http.Handler = s
	if addr, ok := l.Addr().(*net.TCPAddr); ok && addr.IP.IsLoopback() {
		handler = s.site.RequireLocalHost(s, addr)
	}
	srv := &http.Server{
		Handler:           drain.Handler(handler),
		ReadHeaderTimeout: headerTimeout,
		IdleTimeout:       idleTimeout,
		ErrorLog:          slog.NewLogLogger(s.log.Handler(), slog.LevelDebug),
	}

	s.mu.Lock()
	s.httpServers = append(s.httpServers, srv)
	closed := s.stopCtx.Err() != nil
	s.mu.Unlock()
	if closed {
		return errors.Join(http.ErrServerClosed, l.Close())
	}
	return httpmem.Serve(srv, l, s.memory.Budget)
}

// Close ends blocking queries as if they had timed out, so that their callers continue at another node. Then it waits for
// requests in flight, and closes the ports and all clients.
func (s *Server) Close() {
	s.mu.Lock()
	s.stop()
	httpServers, dnsServers := s.httpServers, s.dnsServers
	s.mu.Unlock()

	for _, d := range dnsServers {
		d.Close()
	}

	ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
	defer cancel()
	var wg sync.WaitGroup
	for _, srv := range httpServers {
		wg.Go(func() {
			if err := srv.Shutdown(ctx); err != nil {
				_ = srv.Close() // abort the remaining requests
			}
		})
	}
	wg.Wait()

	s.watcherGroups.close()
	s.background.Wait()
	s.directories.goroutines.Wait()
	s.clients.Detach()
}
