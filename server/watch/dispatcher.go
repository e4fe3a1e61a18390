package watch

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/internal/invariant"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/store"
)

// dispatcher reads the changes of one shard for the feeds of all streams. It reads each change once, and wakes only the
// feeds with a watch for its key. All other feeds are complete up to the dispatcher's cursor without any work, so an idle
// watch costs a write nothing.
//
// A feed is complete up to a revision if its synced watches (see feed) have been sent every change up to it. For example,
// the cursor is at 10, the store is at 15, and only the change at 12 is watched, by feed A:
//
//  1. dispatchPage sets readUpTo to 15 and reads the changes in (10, 15].
//  2. wakeFeeds sets A's firstUnreadRevision to 12, moves the cursor to 15 and wakes A.
//  3. A reads (11, 15] from the store and sends its events. The dispatcher buffers nothing for it.
//
// The read in step 1 may overlook a watch that becomes synced meanwhile. addSynced therefore returns readUpTo, and the
// watch's feed reads up to there itself. Prepared transactions can hold a feed below the cursor: see unresolvedIntents.
type dispatcher struct {
	dispatchers    *Dispatchers
	shard          Shard
	layoutRevision uint64 // the shard's layout at the start; the dispatcher ends when it changes
	cancel         context.CancelFunc
	wake           chan struct{} // capacity 1; signaled when a revision is closed
	closeSemaphore chan struct{} // capacity 1, full while a goroutine closes a revision
	newestChange   newestChange

	firstProbedRevision atomic.Uint64 // see QuietShards

	mu                   sync.Mutex // guards the fields below, and the progress of the feeds
	feeds                map[*feed]struct{}
	syncedWatches        *watchIndex       // covers all feeds
	unsyncedWatches      *watchIndex       // covers all feeds, once prepare has passed the watch on
	intents              unresolvedIntents // as of the latest page of changes
	readUpTo             uint64            // changes up to this revision have been read, or are being read
	cursor               uint64            // the feeds that want changes up to this revision have been woken
	closedRevision       uint64            // no later write gets this revision or a lower one
	lastMultiShardEvent  time.Time
	noProbeUntil         time.Time
	reportsRequestedUpTo uint64
	pendingReports       int           // feeds that have not reported up to reportsRequestedUpTo yet
	stateChanged         notify.Signal // notified when the fields above change
	err                  error         // why the dispatcher has ended
}

// feedProgress is the state of a feed that its dispatcher needs.
type feedProgress struct {
	firstUnreadRevision  uint64 // revision of the first unread change that the feed wants, or 0
	hasUnsentChanges     bool   // the feed has read changes that it has not sent yet
	reportedUpTo         uint64 // the client was told that its watches are complete up to this revision
	reportDueUpTo        uint64 // the client has to be told once they are complete up to this revision
	blockedAboveRevision uint64 // caches unresolvedIntents.blockedAbove, which is too slow for every event
}

// maxCompleteRevision returns the highest revision at which the feed can be complete while the dispatcher is at rev.
func (p *feedProgress) maxCompleteRevision(rev uint64) uint64 {
	if p.blockedAboveRevision != 0 {
		return min(rev, p.blockedAboveRevision)
	}
	return rev
}

// needsReport reports whether a progress report to the client is due.
func (p *feedProgress) needsReport() bool { return p.reportedUpTo < p.reportDueUpTo }

// addFeed adds a feed, unless the dispatcher has failed.
func (d *dispatcher) addFeed(f *feed) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.err != nil {
		return false
	}
	d.feeds[f] = struct{}{}
	return true
}

// removeFeed removes a feed and its watches. The dispatcher ends with its last feed.
func (d *dispatcher) removeFeed(s *sender) {
	d.dispatchers.mu.Lock()
	defer d.dispatchers.mu.Unlock()
	d.mu.Lock()
	defer d.mu.Unlock()

	for w := range s.syncedWatches.all {
		d.syncedWatches.remove(w)
	}
	for w := range s.unsyncedWatches.all {
		d.unsyncedWatches.remove(w)
	}

	d.intents.removeFeed(s.feed)
	s.progress.hasUnsentChanges = true // no message may report the feed as complete until the client was sent its end
	delete(d.feeds, s.feed)
	if s.progress.needsReport() {
		d.pendingReports--
	}
	d.stateChanged.Notify()

	if len(d.feeds) == 0 {
		d.err = context.Canceled // no feed will see this error
		d.cancel()
		if d.dispatchers.byShard[d.shard.ID()] == d {
			delete(d.dispatchers.byShard, d.shard.ID())
		}
	}
}

// addSynced adds a watch that is synced now. The dispatcher may have read changes up to the returned revision without
// knowing the watch, so the feed has to read those itself.
func (d *dispatcher) addSynced(w *watch) (until uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	invariant.Check(w.feed.progress.hasUnsentChanges, "W6: no other feed reports this one as complete while a watch joins it")
	if invariant.Enabled {
		invariant.Check(d.intents.allBlockFeedOf(w), "W3: the intents on the keys of a watch block its feed before it joins")
	}

	d.unsyncedWatches.remove(w)
	d.syncedWatches.add(w)
	return w.feed.progress.maxCompleteRevision(d.readUpTo)
}

// addUnsynced adds an unsynced watch. From now on, intents that may write into its range block its feed.
func (d *dispatcher) addUnsynced(s *sender, w *watch) {
	d.mu.Lock()
	defer d.mu.Unlock()

	// Catch up the cursor first, because another feed may already have reported this feed's progress to the client.
	if s.cursor >= s.pendingUpTo {
		upTo := s.progress.maxCompleteRevision(d.cursor)
		if s.progress.firstUnreadRevision != 0 {
			upTo = min(upTo, s.progress.firstUnreadRevision-1)
		}
		s.cursor = max(s.cursor, upTo)
		s.pendingUpTo = max(s.pendingUpTo, s.cursor)
	}

	d.unsyncedWatches.add(w)
	d.intents.blockFeedOf(w)
}

// removeWatches removes watches from the indexes, and unblocks the feed if intents blocked it only because of them.
func (d *dispatcher) removeWatches(s *sender, removed []*watch) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, w := range removed {
		d.syncedWatches.remove(w)
		d.unsyncedWatches.remove(w)
	}
	s.progress.hasUnsentChanges = true // as in removeFeed, until findChanges or finishSending

	blockedAbove := s.progress.blockedAboveRevision
	if blockedAbove != 0 && slices.ContainsFunc(removed, d.intents.mayWrite) {
		d.intents.removeFeed(s.feed)
		for _, index := range []*watchIndex{s.syncedWatches, s.unsyncedWatches} {
			for other := range index.all {
				d.intents.blockFeedOf(other)
			}
		}
		// If the dispatcher is reading a page that ends above blockedAbove, the feed has to read that page itself.
		d.unblockFeed(s.feed, min(blockedAbove, d.cursor-1))
	}
}

// run dispatches changes until ctx ends or an error occurs.
func (d *dispatcher) run(ctx context.Context) {
	defer d.cancel()
	for ctx.Err() == nil {
		applied := d.shard.Store().AppliedIndex()
		more, resolved, err := d.dispatchPage(ctx)
		if err == nil && d.shard.Store().LayoutRevision() != d.layoutRevision {
			err = d.shard.LayoutChangedError(d.layoutRevision)
		}
		if err != nil {
			d.endWithError(err)
			return
		}
		if !more {
			d.waitForChanges(ctx, applied, resolved)
		}
	}
}

// waitForChanges waits until the entry after index applied was applied, a revision was closed, or an intent was resolved.
func (d *dispatcher) waitForChanges(ctx context.Context, applied uint64, resolved <-chan struct{}) {
	more, stop := d.shard.Store().NotifyApplied(applied + 1)
	defer stop()
	select {
	case <-more:
	case <-resolved:
	case <-d.wake:
	case <-ctx.Done():
	}
}

// endWithError ends the dispatcher, and wakes all feeds, which then return the error.
func (d *dispatcher) endWithError(err error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.err = err
	d.stateChanged.Notify()
	for f := range d.feeds {
		notify.Wake(f.inbox.wake)
	}
}

// dispatchPage reads a page of changes, and wakes the feeds that want them. resolved is closed when an intent that hides
// further changes is resolved.
func (d *dispatcher) dispatchPage(ctx context.Context) (more bool, resolved <-chan struct{}, err error) {
	d.mu.Lock()
	after := d.cursor
	closed := d.closedRevision
	blocked := len(d.intents) > 0
	d.mu.Unlock()

	// Read the intents after limit is chosen: those that are prepared later write above limit.
	limit := max(d.shard.Store().Revision(), closed)
	// One that was prepared at limit hides nothing yet, but a watch that needs it must hurry its resolve.
	if frontier, _ := d.shard.CompleteRevision(limit + 1); frontier <= limit || blocked {
		var unresolved []fsm.IntentInfo
		unresolved, resolved = d.shard.Unresolved()
		d.updateIntents(unresolved)
	}
	if limit <= after {
		return false, resolved, nil
	}

	d.mu.Lock()
	d.readUpTo = limit // if a watch is synced from now on, its feed reads the changes up to limit
	idle := len(d.syncedWatches.all) == 0
	d.mu.Unlock()

	buf := changeBuffers.Get().(*[]store.Change)
	defer changeBuffers.Put(buf)
	page := store.Changes{UpToRevision: limit, Changes: (*buf)[:0]}
	if !idle {
		page, err = d.shard.Store().Changes(ctx, store.ChangesOptions{
			AfterRevision: after,
			UpToRevision:  limit,
			Select:        d.wants,
			Limit:         maxMessageEvents,
			MaxBytes:      maxMessageEventBytes,
			Buffer:        *buf,
		})
	}
	if errors.Is(err, store.ErrCompacted) { // each feed finds out which of its watches have to end
		d.wakeAllFeeds(after+1, limit)
		return true, nil, nil
	}
	if err != nil {
		return false, nil, err
	}
	if d.shard.Store().LayoutRevision() != d.layoutRevision {
		return false, nil, d.shard.LayoutChangedError(d.layoutRevision) // the page may lack changes
	}

	if !page.More {
		page.UpToRevision = limit
	}
	d.wakeFeeds(page)
	*buf = emptiedBuffer(page.Changes)
	return page.More, resolved, nil
}

// wants reports whether a synced watch wants a change. The dispatcher needs no previous versions.
func (d *dispatcher) wants(key []byte, deleted bool) (want, prev bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	want, _ = d.syncedWatches.wants(key, deleted)
	return want, false
}

// wakeFeeds wakes the feeds that want a change of the page, and moves the cursor to its end.
func (d *dispatcher) wakeFeeds(page store.Changes) {
	d.mu.Lock()
	defer d.mu.Unlock()

	var (
		lists, prevLists [][]*watch
		woken            []*feed
		multiShardRev    uint64 // latest change that a cross-shard watch wants
		multiShardWatch  *watch // one such watch
	)
	for i := range page.Changes {
		change := &page.Changes[i]
		// Swap the buffers, so that prevLists holds the matches of the previous change.
		lists, prevLists = prevLists, lists
		lists = d.syncedWatches.appendMatchingLists(lists[:0], change.Key)
		kind := kindOf(change.Key, change.Deleted)
		sameKind := i > 0 && kind == kindOf(page.Changes[i-1].Key, page.Changes[i-1].Deleted)
		if sameKind && slices.EqualFunc(lists, prevLists, sameList) {
			if multiShardRev > 0 {
				multiShardRev = change.ModRevision
			}
			continue // the same feeds want it, and are in woken already
		}

		for _, list := range lists {
			for _, w := range list {
				if !w.wants(kind) {
					continue
				}
				if w.spansShards {
					multiShardRev = change.ModRevision
					multiShardWatch = w
				}
				if w.feed.progress.firstUnreadRevision == 0 {
					w.feed.progress.firstUnreadRevision = change.ModRevision
					woken = append(woken, w.feed)
				}
			}
		}
	}

	invariant.Ordered(d.cursor, page.UpToRevision, d.readUpTo) // W1
	d.cursor = page.UpToRevision
	if multiShardRev > 0 {
		d.dispatchers.closedRevisions.requestClose(multiShardRev)
		d.probeIfUseful(multiShardWatch, multiShardRev, woken)
	}

	d.reportIfOld()
	d.stateChanged.Notify()
	for _, f := range woken {
		notify.Wake(f.inbox.wake)
	}
}

// wakeAllFeeds makes every feed read the changes starting at from by itself, and moves the cursor to upTo.
func (d *dispatcher) wakeAllFeeds(from, upTo uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for f := range d.feeds {
		if f.progress.firstUnreadRevision == 0 {
			f.progress.firstUnreadRevision = from
		}
		notify.Wake(f.inbox.wake)
	}
	invariant.Ordered(d.cursor, upTo, d.readUpTo) // W1
	d.cursor = upTo
	d.stateChanged.Notify()
}

// reportIfOld requests reports once half of the history is newer than the last ones. A client that has to resume at
// another node then still finds the history since its last report. The caller holds mu.
func (d *dispatcher) reportIfOld() {
	oldest := min(d.shard.Store().State().CompactedRevision, d.cursor)
	midpoint := oldest + (d.cursor-oldest)/2
	if d.reportsRequestedUpTo < midpoint {
		d.requestReports(d.cursor)
	}
}

// requestReports makes the feeds report to their clients that the watches are complete up to a revision. The caller holds
// mu.
func (d *dispatcher) requestReports(rev uint64) {
	d.reportsRequestedUpTo = max(d.reportsRequestedUpTo, rev)
	for f := range d.feeds {
		to := f.progress.maxCompleteRevision(rev)
		if !f.progress.needsReport() && f.progress.reportedUpTo < to {
			d.pendingReports++
		}
		f.progress.reportDueUpTo = max(f.progress.reportDueUpTo, to)
		if f.progress.needsReport() {
			notify.Wake(f.inbox.wake)
		}
	}
}

// recordReport records that a feed has reported its watches as complete up to a revision.
func (d *dispatcher) recordReport(f *feed, complete uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	due := f.progress.needsReport()
	f.progress.reportedUpTo = max(f.progress.reportedUpTo, complete)
	if due && !f.progress.needsReport() {
		d.pendingReports--
		if d.pendingReports == 0 {
			d.stateChanged.Notify()
		}
	}
}

// waitUntil waits until cond returns true. It calls cond with mu held, after each change of the dispatcher.
func (d *dispatcher) waitUntil(ctx context.Context, cond func() bool) error {
	for {
		d.mu.Lock()
		if d.err != nil || cond() {
			defer d.mu.Unlock()
			return d.err
		}
		changed := d.stateChanged.Wait()
		d.mu.Unlock()

		select {
		case <-changed:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// notifyProgressBeyond returns a channel that is closed at the dispatcher's next state change. It is already closed if f
// can advance beyond rev.
func (d *dispatcher) notifyProgressBeyond(f *feed, rev uint64) <-chan struct{} {
	d.mu.Lock()
	defer d.mu.Unlock()
	if f.progress.maxCompleteRevision(d.cursor) > rev || d.err != nil {
		return closedChan
	}
	return d.stateChanged.Wait()
}

// closedChan is a closed channel.
var closedChan = func() chan struct{} {
	c := make(chan struct{})
	close(c)
	return c
}()

// closeRevisionsUpTo closes the shard up to a revision: no later write gets that revision or a lower one. Feeds that
// want the same revision at the same time share one call of CloseRevision.
func (d *dispatcher) closeRevisionsUpTo(ctx context.Context, rev uint64) error {
	if d.isRevisionClosed(rev) {
		return nil
	}

	select {
	case d.closeSemaphore <- struct{}{}:
		defer func() { <-d.closeSemaphore }()
	case <-ctx.Done():
		return context.Cause(ctx)
	}

	if d.isRevisionClosed(rev) {
		return nil
	}
	if _, err := d.shard.CloseRevision(ctx, rev, nil /* accesses */); err != nil {
		return err
	}
	d.setClosedRevision(rev)
	return nil
}

// isRevisionClosed reports whether the shard is known to be closed up to a revision.
func (d *dispatcher) isRevisionClosed(rev uint64) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.closedRevision >= rev || d.cursor >= rev
}

// setClosedRevision records that the shard is closed up to a revision.
func (d *dispatcher) setClosedRevision(rev uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.closedRevision < rev {
		d.closedRevision = rev
		notify.Wake(d.wake)
	}
}
