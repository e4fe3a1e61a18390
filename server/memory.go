package server

import (
	"cmp"
	"context"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/internal/secure/grpctls"
	"github.com/kvd-io/kvd/server/internal/grpcapi"
)

// Memory returns the node's memory budget for clients, which its gateways share. The type is not a stable API.
func (n *Node) Memory() *memory.Budget { return n.budget }

// HeapLimit returns the size in bytes that the node's heap is planned to stay below: three quarters of Config.MaxMemory. The
// node does not configure the garbage collector. An application that embeds it adds its own needs to this size, and passes
// the sum to debug.SetMemoryLimit.
func (n *Node) HeapLimit() int64 { return cmp.Or(n.loweredHeap.Load(), n.cfg.memoryPlan().Heap) }

// LimitMemory adapts HeapLimit and the budget for clients to a resized container, up to Config.MaxMemory. Write buffers and
// caches keep their sizes until the node is restarted.
func (n *Node) LimitMemory(bytes int64) {
	cfg := n.cfg
	cfg.MaxMemory = min(cfg.MaxMemory, bytes)
	plan := cfg.memoryPlan()
	if plan.Heap == n.HeapLimit() {
		return
	}

	n.loweredHeap.Store(plan.Heap)
	n.budget.SetLimit(int(plan.Clients))
	n.log.Warn("the memory limit has changed: restart the node to resize its write buffers and caches too",
		"memory", bytes, "heap", plan.Heap)
}

// Authenticate checks the credentials of a gateway's client before a large request is read, and audits a rejection under the
// name of the API. It returns a gRPC status. It is intended for the gateways only.
func (n *Node) Authenticate(ctx context.Context, api, token, addr string, certificate grpctls.Info) error {
	login := n.auth.GatewayLogin(token, addr, certificate)
	return grpcapi.Authenticate(ctx, login, n.auditor.Load(), api+"/Authenticate")
}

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

// writeHeapBytes returns the heap for uncheckpointed writes and their checkpoints.
func (c Config) writeHeapBytes() int64 {
	return min(memory.WriteHeap(cmp.Or(c.UncheckpointedBytes, c.UncheckpointedDefault)), c.memoryPlan().Heap)
}

func (c Config) memoryPlan() memory.Plan {
	return memory.NewPlan(c.MaxMemory, cmp.Or(c.UncheckpointedBytes, c.UncheckpointedDefault))
}

var (
	memoryHeapLimitDesc = prometheus.NewDesc("kvd_memory_heap_limit_bytes",
		"Planned maximum of the heap: three quarters of --max-memory.", nil, nil)
	memoryBudgetDesc = prometheus.NewDesc("kvd_memory_budget_bytes",
		"Memory budget for clients, on all ports.", nil, nil)
	memoryUsedDesc = prometheus.NewDesc("kvd_memory_used_bytes",
		"Memory charged to the budget, by consumer.", []string{"consumer"}, nil)
	memoryWaitingDesc = prometheus.NewDesc("kvd_memory_waiting_requests",
		"Requests waiting for memory, by consumer.", []string{"consumer"}, nil)
	memoryRejectedDesc = prometheus.NewDesc("kvd_memory_rejected_total",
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
