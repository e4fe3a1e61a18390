package sim

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/harness/history"
)

const (
	queueWorkers = "queue-workers"

	pathVanishedConsumers = "delivery behind vanished consumers"
	pathDelayedBacklog    = "backlog of delayed messages"

	// maxDeliveryDelay is how long the manual allows an available message to wait for a live consumer.
	maxDeliveryDelay = 2 * time.Second
)

var _ = registerFeatures(
	feature{
		name:    queueWorkers,
		percent: 40,
		paths:   []string{pathVanishedConsumers, pathDelayedBacklog},
		start:   startQueueWorkers,
	},
)

// workerPool checks that available messages reach blocked consumers. In each round, consumers that will vanish line up ahead of live
// ones. Their visibility timeout is the shortest, however slow the cluster is. With faults, it only checks that no message is lost.
type workerPool struct {
	swarm    *swarm
	rng      *rand.Rand
	pushed   int
	backlogs uint64

	mu      sync.Mutex        // guards the fields below
	pending map[string]string // by value: the push IDs of the messages that were pushed and not delivered
	seen    map[string]bool   // the values that were delivered
}

func startQueueWorkers(s *swarm) {
	p := &workerPool{swarm: s, rng: s.random(queueWorkers), pending: make(map[string]string), seen: make(map[string]bool)}
	cl := s.connect(queueWorkers)
	s.clients.run(func(ctx context.Context) {
		session := openSession(s.t, cl)
		defer session.Close(ctx)
		for sleepFor(ctx, durationBelow(p.rng, time.Second)) {
			p.playBlockedConsumers(ctx, session)
			p.playDelayedBacklog(ctx, session)
		}
	})
	s.atEnd(cleanupPhase, p.drain)
	s.slowWork = append(s.slowWork, queueWorkers)
}

func workerQueue(s *concurrency.Session) *concurrency.Queue {
	return s.Queue(queueWorkers, concurrency.Visibility(concurrency.MinVisibility))
}

// push returns the value of the message, and whether it was certainly pushed.
func (p *workerPool) push(ctx context.Context, q *concurrency.Queue, delay time.Duration) (value string, ok bool) {
	p.pushed++
	value = fmt.Sprint(p.pushed)
	ctx, cancel := context.WithTimeout(ctx, p.swarm.callTimeout())
	defer cancel()
	id, err := q.Enqueue(ctx, []byte(value), concurrency.PushDelay(delay))
	p.swarm.recorder.RecordCall(queueWorkers, 0, history.CallPush, err)

	p.mu.Lock()
	defer p.mu.Unlock()
	if err == nil && !p.seen[value] {
		p.pending[value] = id
	}
	return value, err == nil
}

// complete acknowledges a message, and reports whether this was its first delivery.
func (p *workerPool) complete(q *concurrency.Queue, m concurrency.Message) (first bool) {
	value := string(m.Value)
	p.mu.Lock()
	if id, ok := p.pending[value]; ok && id != m.PushID() {
		p.swarm.report(fmt.Errorf("message %s has the push ID %s, want %s", value, m.PushID(), id))
	}
	delete(p.pending, value)
	first = !p.seen[value]
	p.seen[value] = true
	p.mu.Unlock()

	_ = q.Ack(p.swarm.deadline(3*time.Second), m.ID) // after a failure, it is delivered again
	return first
}

// deliveryBound allows for the commits of a slow pop, and for a slot move.
func (p *workerPool) deliveryBound() time.Duration {
	if p.swarm.movesSlots() {
		return p.swarm.scaled(maxDeliveryDelay + maxHandoverPause)
	}
	return p.swarm.scaled(maxDeliveryDelay)
}

func (p *workerPool) reportLate(ctx context.Context, value string) {
	if p.swarm.has(noFaults) && ctx.Err() == nil {
		p.swarm.reportMiss(fmt.Errorf("message %s has not reached a live consumer within %v without any fault", value, p.deliveryBound()))
	}
}

func (p *workerPool) playBlockedConsumers(runCtx context.Context, session *concurrency.Session) {
	var consumers sync.WaitGroup
	defer consumers.Wait()
	ctx, stop := context.WithCancel(runCtx)
	defer stop()

	// The leader cannot tell a consumer that ignores its wakeup from one whose host is gone.
	for range oneOf(p.rng, 1, 8, 32) {
		consumers.Go(func() { _ = workerQueue(session).Wait(ctx) })
	}
	sleepFor(ctx, p.swarm.scaled(100*time.Millisecond))
	for range oneOf(p.rng, 1, 8) {
		consumers.Go(func() {
			q := workerQueue(session)
			for released := false; sleepFor(ctx, 50*time.Millisecond); {
				switch m, err := q.Pop(ctx); {
				case err != nil:
				case !released && !p.swarm.has(noFaults):
					released = true
					_ = q.Release(ctx, m.ID) // after a failure, its timeout expires
				default:
					p.complete(q, m)
				}
			}
		})
	}
	sleepFor(ctx, p.swarm.scaled(200*time.Millisecond))

	value, _ := p.push(ctx, workerQueue(session), 0 /* delay */)
	sleepFor(ctx, p.deliveryBound())
	p.mu.Lock()
	defer p.mu.Unlock()
	if _, late := p.pending[value]; late {
		p.reportLate(runCtx, value)
	} else if p.seen[value] {
		p.swarm.reached(pathVanishedConsumers)
	}
}

// playDelayedBacklog lets messages become due while no consumer runs. With shrunk limits, they exceed what the leader tracks. While the
// backlog drains, further ones become due, and must not pass it.
func (p *workerPool) playDelayedBacklog(ctx context.Context, session *concurrency.Session) {
	q := workerQueue(session)
	var values []string
	// The sizes alternate, because awaitRates would take a series of small ones for a slow cluster.
	p.backlogs++
	for range []int{4, 16}[(p.swarm.seed+p.backlogs)%2] {
		value, ok := p.push(ctx, q, time.Second)
		if !ok || !sleepFor(ctx, 2*time.Millisecond) {
			return
		}
		values = append(values, value)
	}
	sleepFor(ctx, time.Second+p.swarm.maxLateness())

	isExact := p.swarm.has(noFaults)
	for latecomers := 2; len(values) > 0; latecomers-- {
		if latecomers > 0 {
			value, ok := p.push(ctx, q, time.Second)
			if !ok || !sleepFor(ctx, 1200*time.Millisecond) {
				return
			}
			values = append(values, value)
		}

		popCtx, cancel := context.WithTimeout(ctx, p.deliveryBound())
		m, err := q.Pop(popCtx)
		cancel()
		if err != nil {
			if isExact {
				p.reportLate(ctx, values[0])
			}
			return
		}
		if !p.complete(q, m) {
			continue
		}
		if isExact && string(m.Value) != values[0] {
			p.swarm.reportMiss(fmt.Errorf("message %s has overtaken message %s, which was due earlier", m.Value, values[0]))
		}
		values = values[1:]
	}
	p.swarm.reached(pathDelayedBacklog)
}

// drain consumes the remaining messages.
func (p *workerPool) drain(ctx context.Context, cl *client.Client) error {
	session := openSession(p.swarm.t, cl)
	defer session.Close(ctx)
	for q := workerQueue(session); ; {
		depth, err := q.Depth(ctx)
		switch {
		case err != nil:
			return fmt.Errorf("drain the messages %v: %w", p.pending, err)
		case depth != concurrency.Depth{}:
		case len(p.pending) > 0:
			return fmt.Errorf("the messages %v were lost", p.pending)
		default:
			return nil
		}

		m, err := q.TryPop(ctx)
		switch {
		case errors.Is(err, concurrency.ErrQueueEmpty):
			sleepFor(ctx, time.Second)
		case err != nil:
			return err
		default:
			p.complete(q, m)
		}
	}
}
