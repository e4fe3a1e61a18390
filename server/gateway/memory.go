package gateway

import (
	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

const (
	// defaultBudgetBytes is the budget of a gateway that runs outside a node.
	defaultBudgetBytes = 1 << 30
	// PageBytes is how much of a streamed list a gateway reads at a time. It ends each read before it waits for its client,
	// because the node disconnects stalled readers, and other requests share that connection.
	PageBytes = 4 << 20
)

// Memory holds a gateway port's consumers of the node's memory budget.
type Memory struct {
	Budget                       *memory.Budget
	Requests, Responses, Watches *memory.Consumer
	// Caches is for data that the gateway could read again.
	Caches *memory.Consumer
}

// NewMemory returns the consumers of a port. If budget is nil, the port gets a budget of its own.
func NewMemory(budget *memory.Budget, port string) *Memory {
	if budget == nil {
		budget = memory.NewBudget(defaultBudgetBytes)
	}
	return &Memory{
		Budget:    budget,
		Requests:  budget.Consumer(port+"_requests", memory.GatewayRequests),
		Responses: budget.Consumer(port+"_responses", memory.GatewayResponses),
		Watches:   budget.Consumer(port+"_watches", memory.State),
		Caches:    budget.Consumer(port+"_caches", memory.State),
	}
}

// SizeOf returns the memory of a decoded key, which may be nil.
func SizeOf(kv *client.KeyValue) int {
	if kv == nil {
		return 0
	}
	return kvdpb.ItemBytes + len(kv.Key) + len(kv.Value)
}

// SizeOfEvents returns the memory of decoded events.
func SizeOfEvents(events []*client.Event) (bytes int) {
	for _, e := range events {
		bytes += SizeOf(&e.KV) + SizeOf(e.Prev)
	}
	return bytes
}

// SizeOfResults returns the memory of the keys that a transaction has returned.
func SizeOfResults(results []client.OpResult) (bytes int) {
	for _, result := range results {
		bytes += SizeOf(result.KV)
		for i := range result.KVs {
			bytes += SizeOf(&result.KVs[i])
		}
	}
	return bytes
}
