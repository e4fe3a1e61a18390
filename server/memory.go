package server

import (
	"cmp"
	"context"
	"strings"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/internal/memory/grpcmem"
	"github.com/kvd-io/kvd/internal/share"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/wire"
	"github.com/kvd-io/kvd/shard/replica"
)

// Memory returns the node's memory budget for clients, which its gateways share. The type is not a stable API.
func (n *Node) Memory() *memory.Budget { return n.budget }

// HeapLimit returns the size in bytes that the node's heap is planned to stay below: three quarters of Config.MaxMemory. The
// node does not configure the garbage collector. An application that embeds it adds its own needs to this size, and passes
// the sum to debug.SetMemoryLimit.
func (n *Node) HeapLimit() int64 { return n.cfg.memoryPlan().Heap }

// withMemoryDefaults sets the defaults that depend on the available memory.
func (c Config) withMemoryDefaults() Config {
	if c.MaxMemory == 0 {
		c.MaxMemory = memory.Available()
	}
	if c.UncheckpointedDefault == 0 {
		c.UncheckpointedDefault = min(c.memoryPlan().DefaultWrites, DefaultUncheckpointedBytes)
	}
	return c
}

func (c Config) memoryPlan() memory.Plan {
	return memory.NewPlan(c.MaxMemory, cmp.Or(c.UncheckpointedBytes, c.UncheckpointedDefault))
}

// newPortMemory returns the accounting for the client port.
func newPortMemory(b *memory.Budget, auth *authenticator) *grpcmem.Port {
	return &grpcmem.Port{
		Requests:        b.Consumer("client_requests", memory.Requests),
		Responses:       b.Consumer("client_responses", memory.Responses),
		Streams:         b.Consumer("client_streams", memory.State),
		Codec:           wire.Codec{},
		MaxRequestBytes: MaxMessageBytes,
		User: func(ctx context.Context) string {
			return withoutPort(auth.login(ctx).fairShareKey(auth.rules.CachedRules()))
		},
		Status: func(err error) error { return statusOf(convertError(err)) },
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
	if info.FullMethod == kvdpb.KV_Get_FullMethodName || !readsOnly(info.FullMethod) {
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

var (
	memoryHeapLimitDesc = prometheus.NewDesc("kvd_memory_heap_limit_bytes", "Planned maximum of the heap: three quarters of --max-memory.", nil, nil)
	memoryBudgetDesc    = prometheus.NewDesc("kvd_memory_budget_bytes", "Memory budget for clients, on all ports.", nil, nil)
	memoryUsedDesc      = prometheus.NewDesc("kvd_memory_used_bytes", "Memory charged to the budget, by consumer.", []string{"consumer"}, nil)
	memoryWaitingDesc   = prometheus.NewDesc("kvd_memory_waiting_requests", "Requests waiting for memory, by consumer.", []string{"consumer"}, nil)
	memoryRejectedDesc  = prometheus.NewDesc("kvd_memory_rejected_total",
		"Requests, watches and connections rejected for lack of memory, by consumer.", []string{"consumer"}, nil)
	memoryDisconnectedDesc = prometheus.NewDesc("kvd_memory_disconnected_clients_total",
		"Connections closed because their client stalled while memory was short.", nil, nil)
)

// memoryCollector exports the memory budget of a node.
type memoryCollector struct{ node *Node }

// Describe implements prometheus.Collector.
func (c memoryCollector) Describe(out chan<- *prometheus.Desc) { prometheus.DescribeByCollect(c, out) }

// Collect implements prometheus.Collector.
func (c memoryCollector) Collect(out chan<- prometheus.Metric) {
	b := c.node.budget
	out <- prometheus.MustNewConstMetric(memoryHeapLimitDesc, prometheus.GaugeValue, float64(c.node.HeapLimit()))
	out <- prometheus.MustNewConstMetric(memoryBudgetDesc, prometheus.GaugeValue, float64(b.Limit()))
	out <- prometheus.MustNewConstMetric(memoryDisconnectedDesc, prometheus.CounterValue, float64(b.Disconnected()))
	for _, u := range b.Usage() {
		out <- prometheus.MustNewConstMetric(memoryUsedDesc, prometheus.GaugeValue, float64(u.Bytes), u.Name)
		out <- prometheus.MustNewConstMetric(memoryWaitingDesc, prometheus.GaugeValue, float64(u.Waiting), u.Name)
		out <- prometheus.MustNewConstMetric(memoryRejectedDesc, prometheus.CounterValue, float64(u.Rejected), u.Name)
	}
}
