package client

import (
	"cmp"
	"context"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/internal/invariant"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// watcher merges the events of all shards that a Watch covers. It keeps one watchPart per slotGroup (initially one per
// shard), each with a subscription at the shard's leader. All subscriptions at a node share a watchStream, which appends
// incoming events to the parts. Subscribing and merging happen in poll, on the goroutine that consumes the Watch (the
// consumer).
//
// Shards send their events independently, but the consumer must get them in revision order. A part is complete up to a
// revision once all its events up to there have arrived. An event stays pending until all parts are complete up to it:
//
//	part     pending events  complete up to
//	shard 1  101, 107        107
//	shard 2  103             104
//
// Here completeRevision is 104, so the next update has 101 and 103, and returnedUpTo becomes 104. Event 107 has to wait,
// because shard 2 may still send 105. If shard 2 stays idle, the watcher requests its progress (see catchup.go).
//
// Update.AsOf relates revisions to local time, in three steps:
//
//  1. queryProgress records the time in progressRequestedAt, and queries each shard for its present revision, which covers
//     all writes that the shard has acknowledged.
//  2. The highest response becomes presentRevision.
//  3. Once all shards have responded and returnedUpTo has reached presentRevision, the recorded time becomes asOfTime.
type watcher struct {
	client           *Client
	ctx              context.Context //nolint:containedctx // bounds the lifetime of the watch
	cancel           context.CancelFunc
	detachFromClient func() bool // stops the cancellation by the client's context
	opts             *watchOptions
	maxPendingBytes  int
	wake             chan struct{}  // wakes the consumer; capacity 1; nil for a PolledWatch
	progressTimer    *time.Timer    // makes progressDue true
	progressDue      atomic.Bool    // progressTimer has fired, so the consumer has to call queryProgress
	retryTimer       *time.Timer    // fires when a part's next attempt is due; created lazily
	retry            *cluster.Retry // paces restarts of all parts after slots have moved
	needsSubscribe   atomic.Bool    // some part may lack a subscription
	consumerWaits    bool           // the consumer waits for wake; used only by the consumer
	began            time.Time
	firstSplitAt     time.Time // when followSlots first split a part, or zero; consumer only

	// mu guards the fields below. In the lock order, it precedes watchStream.mu, watchStreams.mu and catchUpBatch.mu.
	mu               sync.Mutex
	parts            []*watchPart
	pendingBytes     int    // size of all pending events
	consumerTooSlow  bool   // the consumer has fallen too far behind
	returnedUpTo     uint64 // all events up to this revision have been returned
	reportedRevision uint64 // returnedUpTo at the latest update
	wantedRevision   uint64 // return an update at this revision, even without events
	pollsPresent     bool   // pollPresent has run within the last presentPollInterval
	usesQuota        bool   // the last size that was reported to the BufferQuota is not 0
	inCatchUps       bool   // the watcher is in Client.catchUps

	asOfTime            time.Time // all writes that were acknowledged before this time are at or below returnedUpTo
	progressRequestedAt time.Time // time of the outstanding progress query (the next asOfTime), or zero
	presentRevision     uint64    // highest of the present revisions that the shards have reported since progressRequestedAt
	progressOverdue     bool      // asOfTime had not reached progressRequestedAt when the next request was due
}

func (c *Client) newWatcher(ctx context.Context, o *watchOptions, after uint64) (*watcher, error) {
	retry := c.cluster.NewRetryUntil(ctx, time.Now().Add(endlessTimeout))
	groups, err := c.groupsFor(ctx, retry, o.span())
	if err != nil {
		return nil, err
	}

	w := &watcher{
		client:           c,
		opts:             o,
		maxPendingBytes:  cmp.Or(o.bufferBytes, defaultWatchBuffer),
		returnedUpTo:     after,
		reportedRevision: after,
		began:            time.Now(),
		retry:            retry,
	}
	if o.startsAtCall {
		w.reportedRevision = 0 // the consumer does not know where the watch starts, and may request an update to learn it
	}
	if o.onReady == nil {
		w.wake = make(chan struct{}, 1)
	}

	w.ctx, w.cancel = context.WithCancel(ctx)
	retry.Ctx = w.ctx
	retry.NoConnectTimeout = true
	w.startTimers()
	w.detachFromClient = context.AfterFunc(c.cluster.Context(), func() {
		w.cancel()
		w.wakeConsumer()
	})

	for _, g := range groups {
		w.parts = append(w.parts, &watchPart{watcher: w, slotGroup: g, receivedUpTo: after})
	}
	w.needsSubscribe.Store(true)
	return w, nil
}

// startTimers arranges for the progress timer and for context cancellation to wake the consumer. Selecting on several
// channels instead would cost more than handling the events.
func (w *watcher) startTimers() {
	w.progressTimer = time.AfterFunc(cmp.Or(w.opts.progressInterval, defaultProgressInterval), func() {
		w.progressDue.Store(true)
		w.wakeConsumer()
	})
	if w.wake != nil {
		context.AfterFunc(w.ctx, w.wakeConsumer)
	}
}

// wakeConsumer makes the consumer call poll.
func (w *watcher) wakeConsumer() {
	if w.wake == nil {
		w.opts.onReady()
		return
	}
	notify.Wake(w.wake)
}

// close cancels the subscriptions and releases the watcher's timers and buffers.
func (w *watcher) close() {
	w.detachFromClient()
	w.cancel()
	w.progressTimer.Stop()
	if w.retryTimer != nil {
		w.retryTimer.Stop()
	}
	w.unsubscribe()

	w.mu.Lock()
	defer w.mu.Unlock()
	// A ProgressRequester may still refer to the watcher.
	for _, p := range w.parts {
		p.pending = nil
		p.pendingStorage = [1]eventSegment{}
	}
	w.resizeQuota(0)
}

// unsubscribe cancels the subscriptions of all parts.
func (w *watcher) unsubscribe() {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, p := range w.parts {
		p.unsubscribe(partUnsubscribed)
	}
}

// next returns the next update.
func (w *watcher) next() (Update, error) {
	for {
		if w.consumerWaits {
			<-w.wake
		}
		u, send, err := w.poll()
		if err != nil || send {
			return u, err
		}
	}
}

// poll does the consumer's pending work. send is false if there is no update yet.
func (w *watcher) poll() (u Update, send bool, err error) {
	if err := w.ctx.Err(); err != nil {
		return Update{}, false, w.endError(err)
	}
	if w.needsSubscribe.Swap(false) {
		if err := w.subscribe(); err != nil {
			return Update{}, false, err
		}
	}
	if w.progressDue.Load() {
		w.progressDue.Store(false)
		if err := w.regroup(); err != nil {
			return Update{}, false, err
		}
		w.queryProgress(time.Now())
	}
	return w.nextUpdate()
}

// resubscribe wakes the consumer to subscribe the parts that have no subscription.
func (w *watcher) resubscribe() {
	w.needsSubscribe.Store(true)
	w.wakeConsumer()
}

// queryProgress queries the shards for their current revisions. Every write acknowledged before the query is at or below
// the highest of them.
func (w *watcher) queryProgress(now time.Time) {
	w.progressTimer.Reset(cmp.Or(w.opts.progressInterval, defaultProgressInterval))

	w.mu.Lock()
	defer w.mu.Unlock()
	w.progressOverdue = !w.progressRequestedAt.IsZero()
	if !w.progressOverdue {
		w.progressRequestedAt = now
		w.presentRevision = 0
		for _, p := range w.parts {
			p.reportedPresent = false
		}
	}
	w.queryShardsBehind(0)
}

// presentRevisionKnown reports whether all shards have reported their present revisions since progressRequestedAt. The
// caller holds mu.
func (w *watcher) presentRevisionKnown() bool {
	awaitsReport := func(p *watchPart) bool { return !p.reportedPresent }
	return !w.progressRequestedAt.IsZero() && !slices.ContainsFunc(w.parts, awaitsReport)
}

// maxUpdateEvents is a soft limit on the events per update. The events of one revision are never split.
const maxUpdateEvents = 1000

// nextUpdate returns an update with the pending events that are complete. send is false if there is nothing to return
// to the user yet.
func (w *watcher) nextUpdate() (u Update, send bool, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.consumerTooSlow {
		if first := w.oldestPendingRevision(); first != noRevision {
			w.returnedUpTo = max(w.returnedUpTo, first-1) // all events below it were returned
		}
		return u, false, &SlowWatchError{Revision: w.returnedUpTo}
	}

	u, send = w.takeUpdate(w.completeRevision())
	if w.usesQuota {
		w.resizeQuota(w.pendingBytes)
	}
	w.resumeParts()
	w.consumerWaits = !w.readyOrCatchUp()
	return u, send, nil
}

// takeUpdate removes and returns pending events up to revision complete, subject to maxUpdateEvents. The caller holds mu.
func (w *watcher) takeUpdate(complete uint64) (u Update, send bool) {
	upTo := w.updateEndRevision(complete)
	var buf [8]eventSegment
	taken := buf[:0]
	for _, p := range w.parts {
		taken = p.takeUpTo(taken, upTo)
	}
	w.returnedUpTo = max(w.returnedUpTo, upTo)
	invariant.Ordered(w.reportedRevision, w.returnedUpTo, complete) // W10

	progressDue := w.progressOverdue
	w.progressOverdue = false
	if w.presentRevisionKnown() && w.returnedUpTo >= w.presentRevision {
		w.asOfTime = w.progressRequestedAt
		w.progressRequestedAt = time.Time{}
		progressDue = true
	}

	u = Update{Events: mergeSegments(taken), Revision: w.returnedUpTo, AsOf: w.asOfTime}
	reachedWanted := upTo >= w.nextWantedRevision()
	reportsProgress := progressDue && w.opts.progressInterval > 0
	send = len(u.Events) > 0 || reachedWanted || reportsProgress
	if send {
		w.reportedRevision = u.Revision
	}
	return u, send
}

// completeRevision returns the revision up to which all shards have sent their events, or the end of the watch if that
// is lower. The caller holds mu.
func (w *watcher) completeRevision() uint64 {
	upTo := w.opts.endRevision()
	for _, p := range w.parts {
		upTo = min(upTo, p.completeUpTo())
	}
	return upTo
}

// nextWantedRevision returns the next revision at which an update is due even without events, or noRevision. The caller holds mu.
func (w *watcher) nextWantedRevision() uint64 {
	if w.wantedRevision > w.reportedRevision {
		return min(w.wantedRevision, w.opts.endRevision())
	}
	return w.opts.endRevision()
}

// noRevision is above all revisions. For example, it means that no event is pending.
const noRevision = math.MaxUint64

// oldestPendingRevision returns the revision of the oldest pending event, or noRevision. The caller holds mu.
func (w *watcher) oldestPendingRevision() uint64 {
	rev := uint64(noRevision)
	for _, p := range w.parts {
		if len(p.pending) > 0 {
			rev = min(rev, p.oldestPendingRevision())
		}
	}
	return rev
}

// updateEndRevision returns the revision at which to end the next update, so that it is not too large. It is at most
// upTo. The caller holds mu.
func (w *watcher) updateEndRevision(upTo uint64) uint64 {
	capacity := maxUpdateEvents
	nonEmptyParts := 0
	for _, p := range w.parts {
		if len(p.pending) > 0 {
			nonEmptyParts++
		}
		for _, seg := range p.pending {
			capacity -= len(seg.events)
			if capacity < 0 {
				break
			}
		}
	}
	if capacity >= 0 {
		return upTo
	}

	// Give each part an equal share, and stop at the first revision where one has used it up.
	share := max(maxUpdateEvents/nonEmptyParts, 1)
	for _, p := range w.parts {
		left := share
		for _, seg := range p.pending {
			if left <= len(seg.events) {
				upTo = min(upTo, seg.events[left-1].KV.ModRevision)
				break
			}
			left -= len(seg.events)
		}
	}
	return upTo
}

// newestPendingRevision returns the revision of the newest pending event, or 0. The caller holds mu.
func (w *watcher) newestPendingRevision() uint64 {
	rev := uint64(0)
	for _, p := range w.parts {
		if n := len(p.pending); n > 0 {
			last := p.pending[n-1].events
			rev = max(rev, last[len(last)-1].KV.ModRevision)
		}
	}
	return rev
}

// resumeParts resumes paused parts if the buffer has space again. Parts for which others wait are always resumed. The
// caller holds mu.
func (w *watcher) resumeParts() {
	first := w.oldestPendingRevision()
	hasSpace := w.pendingBytes <= w.maxPendingBytes/2
	for _, p := range w.parts {
		shouldResume := hasSpace || p.receivedUpTo < first
		if p.state == partPaused && shouldResume {
			p.state = partUnsubscribed
			w.resubscribe()
		}
	}
}

// queryShardsBehind tells the shards that are not complete up to revision to report when they are. If revision is 0, it
// queries all shards for their current revisions. The caller holds mu.
func (w *watcher) queryShardsBehind(revision uint64) {
	for _, p := range w.parts {
		if p.state != partJoined {
			continue
		}
		if revision == 0 || p.completeUpTo() < revision {
			p.sub.stream.awaitProgress(p.sub, revision)
		}
	}
}

// subscribe starts the watches of all parts that have none. If an attempt has to wait, it only sets retryTimer, so no
// part delays another.
func (w *watcher) subscribe() error {
	var next time.Time
	for _, p := range w.parts {
		err := p.subscribe()
		if cluster.IsErrSlotsMoved(err) {
			return w.restart(err)
		}
		if err != nil {
			return err
		}
		isEarliest := next.IsZero() || p.retryAt.Before(next)
		if !p.retryAt.IsZero() && isEarliest {
			next = p.retryAt
		}
	}

	if !next.IsZero() {
		w.resubscribeAt(next)
	}
	return nil
}

// resubscribeAt schedules a call of resubscribe, in place of any that is already scheduled.
func (w *watcher) resubscribeAt(due time.Time) {
	if w.retryTimer == nil {
		w.retryTimer = time.AfterFunc(time.Until(due), w.resubscribe)
		return
	}
	w.retryTimer.Reset(time.Until(due))
}

// followSlots replaces a part that its shard has rejected by parts for the present owners of its slots, which continue at its
// position. It returns false if the watch has to restart instead.
func (w *watcher) followSlots(p *watchPart, rejection *kvdpb.Error) bool {
	groups := w.client.splitGroup(p.slotGroup, rejection)
	if len(groups) == 0 {
		return false
	}
	if w.firstSplitAt.IsZero() {
		w.firstSplitAt = time.Now()
	}

	w.mu.Lock()
	defer w.mu.Unlock()
	next := make([]*watchPart, len(groups))
	for i, g := range groups {
		next[i] = &watchPart{
			watcher:      w,
			slotGroup:    g,
			receivedUpTo: p.receivedUpTo,
			begun:        p.begun,
			retryAt:      time.Now().Add(g.backoff()),
		}
	}
	if invariant.Enabled {
		invariant.Check(p.hasWholeRevisions(), "W11: the new owners do not send the pending events again")
	}
	next[0].pending = p.pending

	i := slices.Index(w.parts, p)
	w.parts = slices.Concat(w.parts[:i], next, w.parts[i+1:]) // a copy, because subscribe iterates over the parts
	if invariant.Enabled {
		invariant.Check(w.partsAreDisjoint(), "M10: no two parts of a watch receive the events of the same slot")
	}
	w.resubscribe()
	return true
}

// partsAreDisjoint reports whether each slot is in at most one part of a cross-shard watch. The caller holds mu.
func (w *watcher) partsAreDisjoint() bool {
	var seen slot.Set
	for _, p := range w.parts {
		if seen.Intersects(p.allSlots()) {
			return false
		}
		seen.Union(p.allSlots())
	}
	return true
}

// regroupDelay is the minimum lifetime of split parts, so that one regroup covers many moves.
const regroupDelay = 30 * time.Second

// regroup goes back to one part per shard once a newer map is available. Otherwise parts would accumulate with every move.
func (w *watcher) regroup() error {
	isDue := !w.firstSplitAt.IsZero() && time.Since(w.firstSplitAt) >= regroupDelay
	if !isDue || w.parts[0].table == w.client.cluster.RoutingTable() {
		return nil
	}
	w.unsubscribe()
	return w.resetParts()
}

// restart starts all parts again with a newer map.
func (w *watcher) restart(moved error) error {
	w.unsubscribe()
	if err := w.retry.Restart(moved); err != nil {
		return w.endError(err)
	}
	return w.resetParts()
}

// resetParts replaces the unsubscribed parts with one per shard in the map, at the current position. It drops the pending
// events to avoid duplicates: a slot's new owner sends all changes since that position, including those that the old owner
// has already sent.
func (w *watcher) resetParts() error {
	groups, err := w.client.groupsFor(w.ctx, w.retry, w.opts.span())
	if err != nil {
		return w.endError(err)
	}
	w.firstSplitAt = time.Time{}

	w.mu.Lock()
	defer w.mu.Unlock()
	if !w.progressRequestedAt.IsZero() {
		w.progressRequestedAt = time.Now() // earlier reports may lack writes to slots that have moved since
	}

	begun := slices.ContainsFunc(w.parts, func(p *watchPart) bool { return p.begun })
	w.parts = nil
	w.pendingBytes = 0
	for _, g := range groups {
		w.parts = append(w.parts, &watchPart{
			watcher:      w,
			slotGroup:    g,
			receivedUpTo: w.returnedUpTo,
			begun:        begun,
		})
	}
	w.resubscribe()
	return nil
}

// endError returns the terminal error of a watch. A closed client or a done context takes precedence over err.
func (w *watcher) endError(err error) error {
	if w.client.cluster.Context().Err() != nil {
		return ErrClosed
	}
	return cmp.Or(w.ctx.Err(), err)
}

// unlockAndWake unlocks mu, and wakes the consumer if it has something to do.
func (w *watcher) unlockAndWake() {
	ready := w.readyOrCatchUp()
	w.mu.Unlock()
	if ready {
		w.wakeConsumer()
	}
}

// readyOrCatchUp reports whether the consumer has something to do. If not, it advances returnedUpTo over the revisions
// without events and, if the watch is waiting for some shards, adds it to the client's catchUps. The caller holds mu.
func (w *watcher) readyOrCatchUp() (ready bool) {
	complete := w.completeRevision()
	awaited := w.awaitedRevision()
	if w.consumerTooSlow || complete >= awaited {
		return true
	}
	w.returnedUpTo = max(w.returnedUpTo, complete) // there are no events up to there
	if awaited != noRevision && !w.inCatchUps {
		w.inCatchUps = true
		w.client.catchUps.add(w)
	}
	return false
}

// awaitedRevision returns the revision that all shards must have reached before there is something to return, or
// noRevision if there will be nothing. The caller holds mu.
func (w *watcher) awaitedRevision() uint64 {
	rev := min(w.oldestPendingRevision(), w.nextWantedRevision())
	if w.presentRevisionKnown() {
		rev = min(rev, w.presentRevision)
	}
	return rev
}

// consumerIsLate reports whether there are pending events that the consumer could have taken. While the watch still
// catches up with the past, it returns false. The caller holds mu.
func (w *watcher) consumerIsLate() bool {
	for _, p := range w.parts {
		if p.state != partJoined {
			return false
		}
	}
	first := w.oldestPendingRevision()
	return first != noRevision && first <= w.completeRevision()
}
