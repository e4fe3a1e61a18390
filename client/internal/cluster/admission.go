package cluster

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
)

// admission bounds the number and the total size of operations in progress.
//
// The fast path takes no lock: tryEnter adds to the counters, and subtracts again if that exceeds a bound. The operation
// then joins waiters and tries once more before it sleeps, so that it cannot miss a leave in between. Each leave wakes the
// oldest waiter. Nothing is reserved for that waiter: if a new operation takes the capacity first, it queues again.
type admission struct {
	maxOps, maxBytes int64
	// parent, if set, is charged one operation for as long as this admission is busy.
	parent *admission

	ops, bytes  atomic.Int64
	waiterCount atomic.Int64 // len(waiters), so that leave needs no lock when there are none

	mu         sync.Mutex      // guards waiters
	waiters    []chan struct{} // FIFO; a channel is closed when its operation may retry
	becameBusy chan struct{}   // signaled on the transition from idle to busy; capacity 1
}

func newAdmission(maxOps, maxBytes int) *admission {
	return &admission{maxOps: int64(maxOps), maxBytes: int64(maxBytes), becameBusy: make(chan struct{}, 1)}
}

// idle reports whether no operation is in progress.
func (p *admission) idle() bool { return p.ops.Load() == 0 }

// enter admits an operation of size bytes. If that would exceed the limits, it waits for other operations to leave, until
// ctx is done or the deadline passes.
func (p *admission) enter(ctx context.Context, size int, deadline time.Time) error {
	if p.tryEnter(int64(size)) {
		return nil
	}

	timer := time.NewTimer(time.Until(deadline))
	defer timer.Stop()
	for {
		turn := p.enqueue()
		if p.tryEnter(int64(size)) { // another operation may have left since the last try
			p.dequeue(turn)
			return nil
		}

		var err error
		select {
		case <-turn:
			continue
		case <-ctx.Done():
			err = ctx.Err()
		case <-timer.C:
			err = context.DeadlineExceeded
		}

		p.dequeue(turn)
		return &DeadlineError{
			CtxErr: err,
			LastErr: &ExplainedError{
				Kind:    ErrOverloaded,
				Message: "too many pending operations in this client (Config.MaxPending, MaxPendingBytes)",
			},
		}
	}
}

// addOp counts a lease renewal, or a call that belongs to an operation which was already admitted. It never waits.
func (p *admission) addOp() (ops int64) {
	ops = p.ops.Add(1)
	if ops != 1 {
		return ops // already busy
	}

	if p.parent != nil {
		p.parent.addOp()
	} else {
		notify.Wake(p.becameBusy)
	}
	return ops
}

func (p *admission) removeOp() {
	remaining := p.ops.Add(-1)
	if remaining == 0 && p.parent != nil {
		p.parent.removeOp()
	}
}

// tryEnter admits an operation if it fits within the limits.
func (p *admission) tryEnter(size int64) bool {
	ops := p.addOp()
	bytes := p.bytes.Add(size)
	// A lone operation is admitted regardless of its size. Otherwise it could wait forever.
	sizeOK := bytes <= p.maxBytes || ops == 1
	if ops <= p.maxOps && sizeOK {
		return true
	}

	p.removeOp()
	p.bytes.Add(-size)
	return false
}

// leave releases an operation's capacity and wakes the oldest waiter.
func (p *admission) leave(size int) {
	p.bytes.Add(-int64(size))
	p.removeOp()
	if p.waiterCount.Load() > 0 {
		p.wakeNext()
	}
}

// enqueue returns a channel that is closed when the caller may try again.
func (p *admission) enqueue() chan struct{} {
	turn := make(chan struct{})
	p.mu.Lock()
	p.waiters = append(p.waiters, turn)
	p.mu.Unlock()
	p.waiterCount.Add(1)
	return turn
}

// dequeue gives up waiting. If the caller was already woken, the next waiting operation is woken instead.
func (p *admission) dequeue(turn chan struct{}) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for i, t := range p.waiters {
		if t == turn {
			p.waiters = append(p.waiters[:i], p.waiters[i+1:]...)
			p.waiterCount.Add(-1)
			return
		}
	}
	p.wakeNextLocked()
}

// wakeNext wakes the operation that has waited longest.
func (p *admission) wakeNext() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.wakeNextLocked()
}

// wakeNextLocked is wakeNext for callers that hold mu.
func (p *admission) wakeNextLocked() {
	if len(p.waiters) == 0 {
		return
	}
	close(p.waiters[0])
	p.waiters = p.waiters[1:]
	p.waiterCount.Add(-1)
}
