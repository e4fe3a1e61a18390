package client

import (
	"sync"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/revision"
)

// A watch returns events in revision order, so an event has to wait until all other shards are complete up to its revision,
// that is, have sent all their events up to there. Busy shards report that along with their events. This file handles idle ones.
//
// Suppose that shard 1 sends an event at revision 107, while idle shard 2 is known to be complete only up to 104:
//
//  1. If the response also states that shard 2 has no changes for the watch up to 107, skipQuietShards advances it, and the
//     event is returned immediately.
//  2. Otherwise the watcher enters the client's catchUpBatch. During a short pause, shard 2 may advance by itself.
//  3. If it is still behind, catchUp requests its progress up to 107 (see shardProgress). The response wakes the consumer,
//     which is the goroutine that iterates over the watch.
//
// Step 3 costs a round trip, and a log entry unless shard 2 has closed 107 already. The order needs both: without the entry, the
// shard's next leader could still write at 105.

// Idle shards are queried after catchUpPause. Each response wakes all waiting watches, so the delay grows with their
// number, up to maxCatchUpPause.
const (
	catchUpPause    = 2 * time.Millisecond
	maxCatchUpPause = 4 * catchUpPause
)

// catchUpBatch holds the watches whose pending events are waiting for other shards to catch up. It queries the shards for
// all of them together.
type catchUpBatch struct {
	mu         sync.Mutex // guards the fields below
	watchers   []*watcher
	firstAdded time.Time // when the first watcher was added
}

// add adds a watcher, which must not be in the batch yet.
func (l *catchUpBatch) add(w *watcher) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.watchers = append(l.watchers, w)
	if len(l.watchers) == 1 {
		l.firstAdded = time.Now()
		time.AfterFunc(catchUpPause, l.flush)
	}
}

// flush queries the shards that the watchers are waiting for, and empties the batch.
func (l *catchUpBatch) flush() {
	l.mu.Lock()
	watchers := l.watchers
	// Every 32 watchers extend the delay by another catchUpPause.
	pause := min(catchUpPause+time.Duration(len(watchers))*catchUpPause/32, maxCatchUpPause)
	if remaining := pause - time.Since(l.firstAdded); remaining > catchUpPause/2 {
		l.mu.Unlock()
		time.AfterFunc(remaining, l.flush)
		return
	}
	l.watchers = nil
	l.mu.Unlock()

	for _, w := range watchers {
		w.catchUp()
	}
}

// catchUp queries the shards that the watcher is still waiting for.
func (w *watcher) catchUp() {
	w.mu.Lock()
	defer w.mu.Unlock()

	w.inCatchUps = false
	if w.completeRevision() < w.awaitedRevision() {
		rev := max(w.newestPendingRevision(), w.presentRevision)
		switch wanted := w.nextWantedRevision(); {
		case wanted == noRevision:
		case w.isFutureRevision(wanted):
			w.pollPresent()
		default:
			rev = max(rev, wanted)
		}
		if rev != 0 {
			w.queryShardsBehind(rev)
		}
	}

	if w.completeRevision() >= w.awaitedRevision() { // may have become true while querying the shards
		w.wakeConsumer()
	}
}

// skipQuietShards advances the other parts of a watch over revisions in which their shards have no changes for it. q
// states that each listed shard has no changes in a key range between its Since and q.Revision. That helps only a part
// that is already complete up to Since, and whose shard has the same slots (layout) as in the report.
func (sub *subscription) skipQuietShards(q *kvdpb.QuietRange) {
	w := sub.part.watcher
	probed := span{start: q.Start, end: q.End}
	w.mu.Lock()
	defer w.unlockAndWake()
	if sub.part.sub != sub || !probed.covers(w.opts.span()) {
		return
	}

	for _, quiet := range q.Shards {
		for _, p := range w.parts {
			sameSlots := p.shard.ID == quiet.Shard && p.shard.LayoutRevision == quiet.Layout
			if sameSlots && p.state == partJoined && p.completeUpTo() >= quiet.Since {
				p.receivedUpTo = max(p.receivedUpTo, q.Revision)
			}
		}
	}
}

// requestProgress requests an update when the watch is complete up to a revision, even without events.
func (w *watcher) requestProgress(rev uint64) {
	w.mu.Lock()
	defer w.unlockAndWake()
	w.wantedRevision = max(w.wantedRevision, rev)
	if !w.isFutureRevision(w.wantedRevision) {
		w.queryShardsBehind(rev)
	}
}

// A node blocks a progress request until it reaches the revision, and all watches on a shard share one outstanding
// request. A watch therefore polls for any revision that is more than maxProgressLead ahead of what the client has seen.
const (
	maxProgressLead     = time.Second
	presentPollInterval = 100 * time.Millisecond
)

// isFutureRevision reports whether the cluster may be far from reaching a revision. The caller holds mu.
func (w *watcher) isFutureRevision(rev uint64) bool {
	newestSeen := max(w.client.cluster.Revision(), w.returnedUpTo)
	return rev > newestSeen+revision.FromDuration(maxProgressLead)
}

// pollPresent requests progress up to the present, at most once per presentPollInterval. The caller holds mu.
func (w *watcher) pollPresent() {
	if w.pollsPresent || w.ctx.Err() != nil {
		return
	}
	for _, p := range w.parts {
		if p.state == partJoined {
			p.sub.stream.awaitPresent(p.sub)
		}
	}

	w.pollsPresent = true
	time.AfterFunc(presentPollInterval, func() {
		w.mu.Lock()
		defer w.unlockAndWake()
		w.pollsPresent = false
	})
}
