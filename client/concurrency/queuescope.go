package concurrency

import (
	"context"
	"fmt"
	"sync"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/queue"
)

// pushBatchers batches the pushes to a queue by lock scope. A batch is one transaction, so its pushes have the same fences. A lock that
// is lost, or whose shard is unavailable, thus affects no other push.
type pushBatchers struct {
	mu      sync.Mutex // guards byScope, and the counts of its values
	byScope map[*client.LockScope]*scopeBatcher
}

type scopeBatcher struct {
	batcher[*pushRequest]
	callers int
}

// checkScope is the first step of a call that writes in the caller's scope, but not with its first request.
func (q *Queue) checkScope(ctx context.Context) error {
	if err := q.client.Internal().CheckScope(ctx); err != nil {
		return fmt.Errorf("queue %q: %w", q.name, err)
	}
	return nil
}

// pushBatched pushes a message that has no delay.
func (q *Queue) pushBatched(ctx context.Context, req *pushRequest) error {
	scope := client.LockScopeOf(ctx)
	b := q.joinPushes(scope)
	defer q.leavePushes(scope)
	return b.submit(ctx, req)
}

func (q *Queue) joinPushes(scope *client.LockScope) *scopeBatcher {
	q.pushes.mu.Lock()
	defer q.pushes.mu.Unlock()

	b := q.pushes.byScope[scope]
	if b == nil {
		b = &scopeBatcher{batcher: batcher[*pushRequest]{
			owner:    untilClientCloses,
			ctx:      scope.Enter(context.Background()),
			isOff:    q.isUnbatched,
			maxBatch: queue.MaxBatch,
			execute:  q.pushAll,
		}}
		q.pushes.byScope[scope] = b
	}
	b.callers++
	return b
}

// leavePushes drops the batcher of a lock's scope along with its last caller.
func (q *Queue) leavePushes(scope *client.LockScope) {
	q.pushes.mu.Lock()
	defer q.pushes.mu.Unlock()

	b := q.pushes.byScope[scope]
	b.callers--
	if b.callers == 0 && scope != nil {
		delete(q.pushes.byScope, scope)
	}
}
