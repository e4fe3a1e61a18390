package gateway

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/memory"
)

// A gateway has to charge a response, that is, reserve its size in the node's memory budget. One reservation covers two views of the
// same data, so nothing is charged twice:
//
//   - The client charges each read of a bound context before its response arrives; see package grant and grants.go.
//   - The handler declares with Add and Set what the client cannot know: the keys that it keeps from an iterator, the events of a
//     watch, and the size of what it sends.
//
// The handler's data exists already, so it must not wait with it. Response.Collect starts over instead. For example:
//
//  1. Add fails when a list reaches 3 MiB. The read drops its data, and Collect waits for 3 MiB.
//  2. The second read fails at 4 MiB. From now on Collect doubles the size, so it waits for 8 MiB.
//  3. The third read completes at 7 MiB, within the reservation.

// errMustWait makes Response.Collect wait for memory.
var errMustWait = fmt.Errorf("%w", memory.ErrOverloaded)

// Response is the memory of a response whose size is not known until it has been read. Only the handler may call its methods, but
// the reads of a bound context may run concurrently.
type Response struct {
	consumer *memory.Consumer

	mu          sync.Mutex // guards the fields below
	reservation memory.Reservation
	declared    int // by the handler
	awaited     int // what Collect has waited for, or ReadAhead has fetched; the reservation keeps it for the next read

	held, offered int // see grant.Account; without copies
	copies        int
	onWait        func()

	// waitEnded is set while a goroutine waits with a copy of the reservation, which no other may change meanwhile.
	waitEnded chan struct{}
	isClosed  bool
}

// NewResponse returns an empty response for a host. The caller must close it.
func (m *Memory) NewResponse(host string) Response {
	return Response{consumer: m.Responses, reservation: m.Responses.For(host), copies: 1}
}

// Collect calls read, which charges its data with Add or Set. If they fail, read must drop the data, have no side effects, and
// return their error. Collect then waits for memory and calls read again. It fails with read's error, memory.ErrOverloaded or
// memory.ErrTooLarge.
func (r *Response) Collect(ctx context.Context, read func() error) error {
	factor := 1
	for {
		r.Restart()
		if err := read(); !errors.Is(err, errMustWait) {
			return err
		}
		if err := r.awaitDeclared(ctx, factor); err != nil {
			return err
		}
		// The first wait is exact for a single key. Doubling then keeps the repeated reads of a list linear in its size.
		factor = 2
	}
}

func (r *Response) awaitDeclared(ctx context.Context, factor int) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.awaited = max(r.declared, min(factor*r.declared, r.consumer.Max()))
	want := r.awaited
	return r.wait(ctx, func(reservation *memory.Reservation) error { return reservation.Resize(ctx, want) })
}

// wait calls resize without holding mu, after the waits of other goroutines have ended. The caller holds mu.
func (r *Response) wait(ctx context.Context, resize func(*memory.Reservation) error) error {
	for r.waitEnded != nil {
		if err := r.awaitOtherWait(ctx); err != nil {
			return err
		}
	}
	if r.onWait != nil {
		r.onWait()
	}

	r.waitEnded = make(chan struct{})
	reservation := r.reservation
	r.mu.Unlock()
	err := resize(&reservation)
	r.mu.Lock()
	r.reservation = reservation
	close(r.waitEnded)
	r.waitEnded = nil

	if r.isClosed {
		r.reservation.Release()
	}
	return err
}

// awaitOtherWait releases mu until the current wait has ended.
func (r *Response) awaitOtherWait(ctx context.Context) error {
	ended := r.waitEnded
	r.mu.Unlock()
	defer r.mu.Lock()
	select {
	case <-ended:
		return nil
	case <-ctx.Done():
		return memory.ErrOverloaded
	}
}

// isFixed reports whether the reservation must not change now. The caller holds mu.
func (r *Response) isFixed() bool { return r.waitEnded != nil || r.isClosed }

// tryCover grows the reservation to at least this size, if that is possible without waiting. The caller holds mu.
func (r *Response) tryCover(bytes int) bool {
	return bytes <= r.reservation.Bytes() || (!r.isFixed() && r.reservation.TryResize(bytes))
}

// Restart records that the data was dropped and will be read again. It keeps the reservation.
func (r *Response) Restart() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.declared = 0
	r.held = 0
}

// Add declares further bytes, without waiting.
func (r *Response) Add(bytes int) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.declared += bytes
	if !r.tryCover(r.declared) {
		return errMustWait
	}
	return nil
}

// Set declares the whole size, including all that was read, without waiting. A large response may exceed its reservation by a small
// amount, so that the fields around its values do not make it start over.
func (r *Response) Set(bytes int) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	reserved := r.reservation.Bytes()
	isAlmostCovered := reserved > memory.SmallBytes && bytes <= reserved+memory.SmallBytes
	if !isAlmostCovered && !r.tryCover(bytes) {
		r.declared = bytes
		return errMustWait
	}
	r.force(bytes)
	return nil
}

// Force is like Set, but exceeds the budget if necessary. It is for a response that must not fail, and whose values were granted.
func (r *Response) Force(bytes int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.force(bytes)
}

func (r *Response) force(bytes int) {
	r.declared = bytes
	r.awaited = 0
	r.held = 0
	if r.waitEnded == nil {
		r.reservation.ForceResize(bytes)
	}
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
	r.Force(bytes)
	return nil
}

// BeginSend records that the memory waits for a client to read, so that the client is disconnected if it stalls.
func (r *Response) BeginSend(conn *memory.Conn) *memory.Transfer {
	r.mu.Lock()
	defer r.mu.Unlock()
	return conn.BeginSend(&r.reservation)
}

// Release frees the memory. The response can be used again.
func (r *Response) Release() { r.Force(0) }

// Close frees the memory for good. Reads that outlast the request are no longer charged.
func (r *Response) Close() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.isClosed = true
	r.force(0)
}
