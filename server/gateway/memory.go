package gateway

import (
	"context"
	"errors"
	"fmt"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/memory"
)

// A gateway has to charge a response, that is, reserve its size in the node's memory budget, but learns the size only
// while reading. If two lists each held half of the budget and waited for more, neither could finish. Response.Collect
// therefore starts over instead of waiting with partial data. For example:
//
//  1. Add fails when a list reaches 3 MiB. The read drops its data, and Collect waits for 3 MiB.
//  2. The second read fails at 4 MiB. From now on Collect doubles the size, so it waits for 8 MiB.
//  3. The third read completes at 7 MiB, within the reservation.

const (
	// defaultBudgetBytes is the budget of a gateway that runs outside a node.
	defaultBudgetBytes = 1 << 30
	// PageBytes is how much of a streamed list a gateway reads at a time. It ends each read before it waits for its client,
	// because the node disconnects stalled readers, and other requests share that connection.
	PageBytes = 4 << 20
	// keyOverheadBytes is the size of the structs for one key.
	keyOverheadBytes = 128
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
	return keyOverheadBytes + len(kv.Key) + len(kv.Value)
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

// errMustWait makes Response.Collect wait for memory.
var errMustWait = fmt.Errorf("%w", memory.ErrOverloaded)

// Response is the memory of a response whose size is not known until it has been read. It is not safe for concurrent use.
type Response struct {
	consumer    *memory.Consumer
	reservation memory.Reservation
	bytes       int // bytes in use; the reservation is larger after a wait
}

// NewResponse returns an empty response for a host. The caller must release it.
func (m *Memory) NewResponse(host string) Response {
	return Response{consumer: m.Responses, reservation: m.Responses.For(host)}
}

// Collect calls read, which charges its data with Add or Set. If they fail, read must drop the data, have no side effects, and
// return their error. Collect then waits for memory and calls read again. So a waiting request holds no memory, and lists
// that grow concurrently cannot deadlock. It fails with read's error, memory.ErrOverloaded or memory.ErrTooLarge.
func (r *Response) Collect(ctx context.Context, read func() error) error {
	factor := 1
	for {
		r.Restart()
		if err := read(); !errors.Is(err, errMustWait) {
			return err
		}

		// The first wait is exact for a single key. Doubling then keeps the repeated reads of a list linear in its size.
		want := max(r.bytes, min(factor*r.bytes, r.consumer.Max()))
		if err := r.reservation.Resize(ctx, want); err != nil {
			return err
		}
		factor = 2
	}
}

// Restart records that the data was dropped and will be read again. It keeps the reservation.
func (r *Response) Restart() { r.bytes = 0 }

// Add charges further bytes, without waiting.
func (r *Response) Add(bytes int) error {
	r.bytes += bytes
	if r.bytes <= r.reservation.Bytes() {
		return nil
	}
	return r.Set(r.bytes)
}

// Set charges exactly this size, without waiting.
func (r *Response) Set(bytes int) error {
	r.bytes = bytes
	if !r.reservation.TryResize(bytes) {
		return errMustWait
	}
	return nil
}

// Overdraw is Set for the response to an executed write, which cannot be read again. It may exceed the response budget by
// 50%. Beyond that, it returns client.ErrAnswerLost for a large response.
func (r *Response) Overdraw(bytes int) error {
	if err := r.Set(bytes); err == nil {
		return nil
	}
	if bytes > memory.SmallBytes && r.consumer.Used() > r.consumer.Max()/2*3 {
		return fmt.Errorf("%w: the node has no memory for the response", client.ErrAnswerLost)
	}
	r.reservation.ForceResize(bytes)
	return nil
}

// BeginSend records that the memory waits for a client to read, so that the client is disconnected if it stalls.
func (r *Response) BeginSend(conn *memory.Conn) *memory.Transfer {
	return conn.BeginSend(&r.reservation)
}

// Release frees the memory. The response can be used again.
func (r *Response) Release() {
	r.bytes = 0
	r.reservation.Release()
}
