package watch

import (
	"context"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
)

// closedRevisionTracker closes a revision on all watched shards of a node after an event for a cross-shard watch. The
// client delivers such an event only once all its shards are complete up to the event's revision, and an idle shard does
// not advance by itself. One tracker serves all streams, so the cost of a write is independent of the number of watchers.
//
// A shard closes a revision by promising that no later write gets that revision or a lower one. For example, shard 1 has
// an event at revision 120, and shard 2 was last written at 100. The client holds the event, because shard 2 might still
// produce one at 110 that must come first. Closing 120 on shard 2 rules that out.
type closedRevisionTracker struct {
	dispatchers *Dispatchers

	mu                sync.Mutex    // guards the fields below
	requestedRevision uint64        // highest revision that was requested; run is active while it is above closedRevision
	closedRevision    uint64        // all shards are closed up to here, except for those that took too long
	stopped           bool          // keeps late probes from peers from starting a goroutine
	advanced          notify.Signal // notified when closedRevision advances
}

// closeTimeout is how long the tracker waits for a shard. A shard without a quorum, or with an unresolved intent, stays
// behind.
const closeTimeout = 200 * time.Millisecond

// requestClose asynchronously closes the shards up to a revision.
func (t *closedRevisionTracker) requestClose(rev uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.stopped || rev <= t.requestedRevision {
		return
	}
	if t.requestedRevision == t.closedRevision {
		t.dispatchers.goroutines.Go(t.run)
	}
	t.requestedRevision = rev
}

// run closes the requested revisions, and returns when there is no further request.
func (t *closedRevisionTracker) run() {
	t.mu.Lock()
	defer t.mu.Unlock()
	for t.closedRevision < t.requestedRevision {
		rev := t.requestedRevision
		t.mu.Unlock()
		t.closeShards(rev)
		t.mu.Lock()

		t.closedRevision = rev
		t.advanced.Notify()
	}
}

// closeShards closes all watched shards up to a revision, for at most closeTimeout.
func (t *closedRevisionTracker) closeShards(rev uint64) {
	ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
	defer cancel()

	var wg sync.WaitGroup
	for _, d := range t.dispatchers.list() {
		wg.Go(func() {
			// Errors are ignored: a shard that fails stays behind.
			if err := d.closeRevisionsUpTo(ctx, rev); err != nil {
				return
			}
			_ = d.waitUntil(ctx, func() bool { return d.intents.maxMultiShardRevision(d.cursor) >= rev })
		})
	}
	wg.Wait()
}

// pendingClose returns a channel that is closed when the tracker has made progress. It returns nil if there is nothing
// to wait for: the revision is closed, or was never requested.
func (t *closedRevisionTracker) pendingClose(rev uint64) <-chan struct{} {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.closedRevision >= rev || t.requestedRevision < rev {
		return nil
	}
	return t.advanced.Wait()
}

// awaitTrackerTimeout is how long a response for all shards waits for the tracker. After that, the client queries the
// missing shards one by one.
const awaitTrackerTimeout = 20 * time.Millisecond

// closeAndWait requests a revision, and waits for at most awaitTrackerTimeout until it is closed.
func (t *closedRevisionTracker) closeAndWait(ctx context.Context, rev uint64) {
	t.requestClose(rev)
	timeout := time.NewTimer(awaitTrackerTimeout)
	defer timeout.Stop()

	for {
		progress := t.pendingClose(rev)
		if progress == nil {
			return
		}
		select {
		case <-progress:
		case <-timeout.C:
			return
		case <-ctx.Done():
			return
		}
	}
}
