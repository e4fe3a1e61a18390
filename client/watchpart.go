package client

import (
	"time"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/internal/invariant"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// watchPart receives and buffers a watcher's events from one slot group, which is usually a whole shard. It outlives its
// subscriptions at the shard's leaders:
//
//	partUnsubscribed --subscribe--> partCatchingUp --markJoined--> partJoined
//	  ^    ^                              |                            |
//	  |    +------------ fail ------------+-------------+--------------+
//	  |                                                 | push: the buffer is full
//	  +--------------- resumeParts --------------- partPaused
//
// Each event is delivered exactly once across subscriptions. unsubscribe keeps the events up to receivedUpTo and drops any
// later ones, and the next subscription starts after that revision. Late responses for an earlier subscription are ignored,
// because it is no longer the part's sub.
//
// The stream's goroutines call the methods of subscription. The consumer, which is the goroutine that iterates over the Watch,
// subscribes and takes events. The watcher's mu guards the fields, except those that only the consumer uses.
type watchPart struct {
	watcher *watcher
	slotGroup
	state           partState
	sub             *subscription   // set in states partCatchingUp and partJoined
	pending         []eventSegment  // events that the consumer has not taken yet
	pendingStorage  [1]eventSegment // storage for pending while it has a single segment, to save an allocation
	receivedUpTo    uint64          // all events up to this revision have arrived; see also completeUpTo
	begun           bool            // the part has received events or has joined at least once
	reportedPresent bool            // the shard has reported its present revision since the watcher's progressRequestedAt

	awaitsTurn  bool             // the part waits in the queue for its unavailable shard
	lastFailure *cluster.Outcome // why the last sub ended; nil once the consumer has handled it
	retry       *cluster.Retry   // tracks the attempts since the part last joined; nil before the first
	replica     *cluster.Replica // target of the last attempt; consumer only
	retryAt     time.Time        // when the next attempt is due, or zero for immediately; consumer only

	overloadedSince time.Time // time of the first overload rejection, or zero; consumer only
}

// partState is the state of a watchPart.
type partState uint8

const (
	// partUnsubscribed means that the consumer must subscribe at the shard's leader. It is the initial state, and the state
	// after a subscription terminates.
	partUnsubscribed partState = iota
	// partCatchingUp means that the node is sending the events that the part has missed.
	partCatchingUp
	// partJoined means that the part is caught up with its shard and receives new events as they occur.
	partJoined
	// partPaused means that the part stays unsubscribed until the buffer has space for more events.
	partPaused
)

// subscription is the watch of a part at a node.
type subscription struct {
	part     *watchPart
	stream   *watchStream
	id       uint64
	progress *shardProgress // set before the part is joined
}

// completeUpTo returns the revision up to which all events have arrived. The caller holds the watcher's mu.
func (p *watchPart) completeUpTo() uint64 {
	if p.state == partJoined {
		return max(p.receivedUpTo, p.sub.progress.completeRevision.Load())
	}
	return p.receivedUpTo
}

// oldestPendingRevision returns the revision of the oldest pending event. The caller holds the watcher's mu.
func (p *watchPart) oldestPendingRevision() uint64 { return p.pending[0].events[0].KV.ModRevision }

// takeUpTo moves the pending events up to a revision to taken. The caller holds the watcher's mu.
func (p *watchPart) takeUpTo(taken []eventSegment, upTo uint64) []eventSegment {
	for len(p.pending) > 0 && p.oldestPendingRevision() <= upTo {
		first := p.pending[0]
		n := first.countUpTo(upTo)
		if n < len(first.events) {
			p.pending[0] = first.slice(n, len(first.events))
			first = first.slice(0, n)
		} else {
			p.pending[0] = eventSegment{}
			if len(p.pending) > 1 {
				p.pending = p.pending[1:]
			} else {
				p.pending = nil
			}
		}
		p.watcher.pendingBytes -= first.byteSize()
		taken = append(taken, first)
	}
	return taken
}

// maxAheadTime is how long nodes may reject a revision because they have not reached it yet. After that, the revision is
// considered to be in the future, and the watch fails.
const maxAheadTime = 3 * time.Second

// endlessTimeout is an effectively infinite retry timeout.
const endlessTimeout = 100 * 365 * 24 * time.Hour

// subscribe starts the watch of an unsubscribed part at the leader of its shard, unless the next attempt is not due
// yet.
func (p *watchPart) subscribe() error {
	w := p.watcher
	w.mu.Lock()
	needsAttempt := p.state == partUnsubscribed && !p.awaitsTurn
	if !needsAttempt || time.Now().Before(p.retryAt) {
		w.mu.Unlock()
		return nil
	}

	if p.retry == nil {
		p.retry = w.client.cluster.NewRetryUntil(w.ctx, time.Now().Add(endlessTimeout))
		p.overloadedSince = time.Time{}
	}
	retry := p.retry
	failed := p.lastFailure
	p.lastFailure = nil
	p.retryAt = time.Time{}
	startRejected := failed != nil && !p.begun && w.opts.fromRevision != 0
	if startRejected && time.Since(w.began) > maxAheadTime {
		failed.FailIfRevisionAhead()
	}
	begun := p.begun
	w.mu.Unlock()

	if failed != nil {
		p.escalateOverload(failed, begun)
		wait, err := retry.PlanRetry(p.shard, p.replica, *failed)
		if cluster.IsErrSlotsMoved(err) && w.followSlots(p, failed.NodeErr) {
			return nil
		}
		if err != nil {
			return w.endError(err)
		}
		if wait > 0 {
			p.scheduleRetry(retry, *failed, wait)
			return nil
		}
	}

	return p.subscribeAtLeader(retry)
}

// subscribeAtLeader makes one attempt to subscribe. It does not wait for the node's response.
func (p *watchPart) subscribeAtLeader(retry *cluster.Retry) error {
	w := p.watcher
	_, rep, err := retry.Route(0 /* slotID */, p.shard)
	if err != nil {
		return w.endError(err)
	}
	p.replica = rep

	sp := w.opts.span()
	w.mu.Lock()
	defer w.mu.Unlock()
	if invariant.Enabled {
		invariant.Check(p.hasWholeRevisions(), "W11: a new subscription starts after all pending events")
	}
	p.sub = w.client.watchAt(rep.Node, p, &kvdpb.WatchCreate{
		Start:      sp.start,
		End:        sp.end,
		Scope:      sp.scope,
		After:      p.receivedUpTo,
		SeenChange: p.shard.SeenChange(),
		Slots:      p.encodedSlots(),
		NoPuts:     !w.opts.includePuts,
		NoDeletes:  !w.opts.includeDeletes,
		Prev:       w.opts.includePrev,
	})
	if p.sub == nil {
		p.fail(cluster.LocalOutcome(cluster.ErrNotSent, nil /* cause */, false /* sent */))
		return nil
	}
	p.state = partCatchingUp
	return nil
}

// scheduleRetry delays the next attempt: by wait, or during an outage of the shard until it is the part's turn.
func (p *watchPart) scheduleRetry(retry *cluster.Retry, failed cluster.Outcome, wait time.Duration) {
	w := p.watcher
	w.mu.Lock()
	defer w.mu.Unlock()
	p.awaitsTurn = retry.QueueForOutage(p.shard, failed, func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		p.awaitsTurn = false
		w.resubscribe()
	})
	if !p.awaitsTurn {
		p.retryAt = time.Now().Add(wait)
	}
}

// escalateOverload handles an overloaded node that keeps rejecting the part for Config.Timeout. The client may have too many
// watches there, in which case waiting does not help. So a new watch fails, and an established one logs a warning.
func (p *watchPart) escalateOverload(failed *cluster.Outcome, begun bool) {
	cfg := &p.watcher.client.cfg
	now := time.Now()
	if failed.NodeErr.GetReason() != kvdpb.Reason_REASON_OVERLOADED {
		p.overloadedSince = time.Time{}
		return
	}
	if p.overloadedSince.IsZero() {
		p.overloadedSince = now
		return
	}
	if now.Sub(p.overloadedSince) < cfg.Timeout {
		return
	}

	if !begun {
		failed.Decision = cluster.Final
		return
	}
	if _, ok := p.watcher.client.streams.warnings.Allow(now, cfg.Timeout); ok {
		cfg.Logger.Warn("watches are stalled because a node rejected the request to resume them",
			"shard", p.shard.ID, "error", failed.Err)
	}
}

// unsubscribe ends the part's watch at its node, if there is one. The part keeps the events that have arrived, and its
// next watch continues after them. The caller holds the watcher's mu.
func (p *watchPart) unsubscribe(next partState) {
	sub := p.sub
	p.receivedUpTo = p.completeUpTo()
	p.state = next
	p.sub = nil
	p.dropPartialRevision()
	if sub != nil {
		sub.stream.cancel(sub)
	}
}

// fail records why the subscription terminated and makes the consumer resubscribe. The caller holds the watcher's mu.
func (p *watchPart) fail(outcome cluster.Outcome) {
	p.unsubscribe(partUnsubscribed)
	p.lastFailure = &outcome
	p.watcher.resubscribe()
}

// hasWholeRevisions reports whether all events of the newest pending revision have arrived. The caller holds the
// watcher's mu.
func (p *watchPart) hasWholeRevisions() bool {
	n := len(p.pending)
	if n == 0 {
		return true
	}
	last := p.pending[n-1].events
	return last[len(last)-1].KV.ModRevision <= p.receivedUpTo
}

// dropPartialRevision drops the events of a partially received revision, because the next subscription resends all of
// them. The caller holds the watcher's mu.
func (p *watchPart) dropPartialRevision() {
	for !p.hasWholeRevisions() {
		n := len(p.pending)
		last := p.pending[n-1]
		keep := last.countUpTo(p.receivedUpTo)
		p.watcher.pendingBytes -= last.slice(keep, len(last.events)).byteSize()
		if keep > 0 {
			p.pending[n-1] = last.slice(0, keep)
			continue
		}
		p.pending[n-1] = eventSegment{}
		p.pending = p.pending[:n-1]
	}
}

// push appends events and marks the part as complete up to the given revision. It wakes the consumer if there is work for
// it.
func (sub *subscription) push(events []eventSegment, complete uint64) {
	p, w := sub.part, sub.part.watcher
	w.mu.Lock()
	if p.sub != sub {
		w.mu.Unlock()
		return
	}

	late := w.consumerIsLate()
	receivedBefore := p.completeUpTo()
	if len(p.pending) == 0 && len(events) == 1 {
		p.pending = p.pendingStorage[:0]
	}
	for _, seg := range events {
		if p.isSplit() { // the node sends the events of all slots of its shard
			seg = seg.inSlots(p.slots)
		}
		if len(seg.events) == 0 {
			continue
		}
		if !w.opts.includePrev {
			seg = seg.withoutPrev()
		}
		w.pendingBytes += seg.byteSize()
		p.pending = append(p.pending, seg)
	}
	p.receivedUpTo = max(p.receivedUpTo, complete)
	p.begun = true

	p.applyBackpressure(late, receivedBefore)
	w.unlockAndWake()
}

// applyBackpressure pauses the part if the watcher has exceeded its buffer or its quota, but only at a revision boundary.
// late and receivedBefore are the results of consumerIsLate and completeUpTo before the latest events arrived. A full buffer
// fails the watch only if the consumer is to blame, not if the events wait for another shard. The caller holds the watcher's mu.
func (p *watchPart) applyBackpressure(late bool, receivedBefore uint64) {
	w := p.watcher
	full := w.pendingBytes > w.maxPendingBytes
	overQuota := false
	if w.opts.resizeQuota != nil && p.hasWholeRevisions() {
		overQuota = !w.resizeQuota(w.pendingBytes)
	}

	// With several parts, the events are kept: the consumer may need them before it can take events from other parts.
	if overQuota && len(w.parts) == 1 && receivedBefore > 0 {
		// unsubscribe drops the events above this revision.
		p.receivedUpTo = receivedBefore
	}
	overBuffer := full && p.hasWholeRevisions()
	if overQuota || overBuffer {
		if full && late {
			w.consumerTooSlow = true
		}
		p.unsubscribe(partPaused)
		w.resubscribe() // if other parts are waiting for this one, it resumes immediately
	}
}

// markJoined records that the part has caught up. From now on, sub.progress tracks its position.
func (sub *subscription) markJoined() {
	p, w := sub.part, sub.part.watcher
	w.mu.Lock()
	defer w.unlockAndWake()
	if p.sub == sub {
		p.state = partJoined
		p.retry = nil
		p.unownedSince = time.Time{}
		p.begun = true
		if !w.progressRequestedAt.IsZero() && !p.reportedPresent { // the part has missed the request
			sub.stream.awaitProgress(sub, 0)
		}
	}
}

// markEnded records that the watch at the node has ended.
func (sub *subscription) markEnded(outcome cluster.Outcome) {
	p, w := sub.part, sub.part.watcher
	w.mu.Lock()
	defer w.mu.Unlock()
	if p.sub == sub {
		p.fail(outcome)
	}
}

// markProgress wakes the consumer if the shard's progress gives it work to do. If queriedAt is not zero, present is the
// current revision that the shard reported in response to a query sent at that time.
func (sub *subscription) markProgress(present uint64, queriedAt time.Time) {
	p, w := sub.part, sub.part.watcher
	w.mu.Lock()
	defer w.unlockAndWake()
	respondsToQuery := !w.progressRequestedAt.IsZero() && !queriedAt.Before(w.progressRequestedAt)
	if p.sub == sub && !p.reportedPresent && respondsToQuery {
		p.reportedPresent = true
		w.presentRevision = max(w.presentRevision, present)
	}
}
