package leases

import (
	"context"
	"sync"
)

// maxBlockedWrites limits the writes of one kind that wait in the background, because each takes a latch.
const maxBlockedWrites = 256

// blockedWrites runs the leader's writes that a transaction or a latch has blocked. Each waits in the background for as long as it
// takes, so it keeps its place, and delays no other write.
type blockedWrites struct {
	running sync.WaitGroup

	mu      sync.Mutex            // guards the fields below
	ctx     context.Context       //nolint:containedctx // lasts as long as the leadership; nil without one
	waiting map[any]chan struct{} // by the ID of a write; closed when it returns
}

// begin accepts writes until end is called, which waits for them. They are canceled with ctx.
func (b *blockedWrites) begin(ctx context.Context) (end func()) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.ctx = ctx
	b.waiting = make(map[any]chan struct{})

	return func() {
		b.mu.Lock()
		b.ctx = nil
		b.mu.Unlock()
		b.running.Wait()
	}
}

// start runs write, unless one with the same ID or too many others are waiting. Then the caller has to try again later. done is
// closed when the write with that ID has returned, and is nil if there is none.
func (b *blockedWrites) start(id any, write func(context.Context)) (done <-chan struct{}, started bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	ctx := b.ctx
	if ctx == nil || b.waiting[id] != nil || len(b.waiting) >= maxBlockedWrites {
		return b.waiting[id], false
	}

	returned := make(chan struct{})
	b.waiting[id] = returned
	b.running.Go(func() {
		write(ctx)

		b.mu.Lock()
		defer b.mu.Unlock()
		delete(b.waiting, id)
		close(returned)
	})
	return returned, true
}
