package concurrency

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/stack"
)

// batcher executes the requests of many callers in batches. While a batch is in progress, further requests accumulate for
// the next one, which amortizes its cost.
type batcher[T any] struct {
	owner           lifetime
	ctx             context.Context //nolint:containedctx // of the batches; if it ends, so has the owner
	isOff           bool            // see Unbatched
	maxBatch        int             // maximum number of requests in a batch
	waitAfterCancel time.Duration   // how long a canceled caller waits for a batch that has already started
	execute         func(ctx context.Context, batch []*batchedRequest[T])

	mu      sync.Mutex // guards the fields below
	pending []*batchedRequest[T]
	running bool
}

// batchedRequest is the request of one caller.
type batchedRequest[T any] struct {
	ctx  context.Context //nolint:containedctx // the caller's context
	op   T
	done chan error // capacity 1
}

// submit executes op in a batch, and returns its error. If ctx ends after the batch has begun, the error may be
// client.ErrOutcomeUnknown.
func (c *batcher[T]) submit(ctx context.Context, op T) error {
	req := &batchedRequest[T]{ctx: ctx, op: op, done: make(chan error, 1)}
	// The writes of an idempotent request have their own identity, so they cannot be shared.
	if c.isOff || client.IsIdempotent(ctx) {
		c.execute(ctx, []*batchedRequest[T]{req})
		return <-req.done
	}

	c.mu.Lock()
	accepting := c.ctx.Err() == nil
	if accepting && !c.running {
		accepting = c.owner.spawn(c.run)
	}
	if !accepting {
		c.mu.Unlock()
		return c.owner.err()
	}
	c.pending = append(c.pending, req)
	c.running = true
	c.mu.Unlock()

	select {
	case err := <-req.done:
		return c.withSessionErr(err)

	case <-ctx.Done():
		if c.withdraw(req) {
			return context.Cause(ctx)
		}
		select {
		case err := <-req.done:
			return c.withSessionErr(err)
		case <-time.After(c.waitAfterCancel):
			return fmt.Errorf("%w: %w", client.ErrOutcomeUnknown, context.Cause(ctx))
		}

	case <-c.ctx.Done():
		if c.withdraw(req) {
			return c.owner.err()
		}
		return c.withSessionErr(<-req.done) // the batch ends with the session
	}
}

// withSessionErr adds the error of the session, if it has ended, because that may be the cause of err.
func (c *batcher[T]) withSessionErr(err error) error {
	if sessionErr := c.owner.err(); err != nil && sessionErr != nil {
		return fmt.Errorf("%w: %w", sessionErr, err)
	}
	return err
}

// withdraw removes a request that is still pending. It returns false if the request's batch has begun.
func (c *batcher[T]) withdraw(r *batchedRequest[T]) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	i := slices.Index(c.pending, r)
	if i < 0 {
		return false
	}
	c.pending = slices.Delete(slices.Clone(c.pending), i, i+1) // a batch may share its array
	return true
}

// run executes batches until no request is pending.
func (c *batcher[T]) run() {
	stack.Grow()
	for {
		c.mu.Lock()
		n := min(len(c.pending), c.maxBatch)
		if n == 0 {
			c.running = false
			c.mu.Unlock()
			return
		}
		batch := c.pending[:n:n]
		c.pending = c.pending[n:]
		c.mu.Unlock()

		c.execute(c.ctx, batch)
	}
}
