package concurrency

import (
	"context"
	"math/rand/v2"
	"sync"
	"sync/atomic"

	"github.com/kvd-io/kvd/client"
)

// queueState is what all queues of a client share.
type queueState struct {
	hostClock
	sequence     atomic.Uint64                // see pushRequest.sequence
	clockReading atomic.Pointer[clockReading] // see Queue.clusterTime
	revoked      sync.Map                     // has the IDs of the deliveries whose handlers Work has aborted, until they return
}

func queueStateOf(c *client.Client) *queueState {
	return c.Internal().QueueState(func() any {
		s := new(queueState)
		s.sequence.Store(rand.Uint64N(1 << 47)) // half the range of its 12 hex digits
		s.pollClock()
		return s
	}).(*queueState)
}

// lifetime says until when a Queue can consume. Its pushes depend only on its client.
type lifetime struct {
	pops    context.Context //nolint:containedctx // it outlives the calls, which share their requests
	settles context.Context //nolint:containedctx // likewise; it ends no earlier than pops
	session *Session        // nil unless the queue comes from one
}

// untilClientCloses is the lifetime of a queue without a session.
var untilClientCloses = lifetime{pops: context.Background(), settles: context.Background()}

// err returns why the lifetime has ended, or nil.
func (l lifetime) err() error { return context.Cause(l.pops) }

// spawn runs an operation in a new goroutine, for which Session.Close waits. It returns false if that has already finished.
func (l lifetime) spawn(operation func()) bool {
	if l.session != nil {
		return l.session.releases.spawn(operation)
	}
	go operation()
	return true
}

// beginFunction is Session.beginFunction for a queue that may have no session.
func (l lifetime) beginFunction(ctx context.Context) (_ context.Context, end func(), _ error) {
	if l.session != nil {
		return l.session.beginFunction(ctx)
	}
	return ctx, func() {}, nil
}

// Unbatched makes each call send its own requests, which end with its context. It is for a Queue that has one caller at a time.
//
// Experimental: intended for the gateways. It may change in any release.
func Unbatched() QueueOption { return func(q *Queue) { q.isUnbatched = true } }
