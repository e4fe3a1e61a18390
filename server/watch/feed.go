package watch

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/shard/latch"
)

// feed sends the changes of one shard to one stream.
//
// A new watch is unsynced: the feed reads the changes that the watch has missed from the store, until the watch has reached
// the feed's cursor. From then on it is synced, which the API calls "joined". All synced watches have been sent all changes
// up to the cursor, so one read of the store serves them all. The shard's dispatcher wakes the feed when there is a change
// for a synced watch.
//
// A feed has two goroutines. The sender sends messages. prepare does the blocking work for new watches and progress
// requests, so that it does not delay synced watches.
type feed struct {
	stream         *Stream
	shard          Shard
	layoutRevision uint64 // the shard's layout when the feed began; the feed ends when it changes
	dispatcher     *dispatcher
	inbox          inbox
	pendingProbe   atomic.Pointer[probe]
	progress       feedProgress  // guarded by the dispatcher's mu
	endSent        chan struct{} // closed once the end of the feed was sent to the client

	unsentReports sync.WaitGroup // messages of other feeds that list this one as complete
}

func newFeed(stream *Stream, shard Shard, layout uint64) *feed {
	f := &feed{
		stream:         stream,
		shard:          shard,
		layoutRevision: layout,
		endSent:        make(chan struct{}),
		inbox:          inbox{wake: make(chan struct{}, 1), watches: make(map[uint64]*watch)},
	}
	f.dispatcher = stream.dispatchers.subscribe(f)
	return f
}

// shardTimeout bounds how long a feed waits until its shard has a leader, or has closed a revision. After that its watches
// end, and the client creates them again.
const shardTimeout = 10 * time.Second

// prepareRetryDelay is the backoff before prepare retries blocked work.
const prepareRetryDelay = 50 * time.Millisecond

// awaitIntentsTimeout is how long a watch from the current revision waits for prepared transactions before it retries.
const awaitIntentsTimeout = 500 * time.Millisecond

// run sends changes until the stream ends or another node leads the shard.
func (f *feed) run(ctx context.Context) {
	feedCtx, cancel := context.WithCancel(ctx)
	var preparing sync.WaitGroup
	s := &sender{feed: f, syncedWatches: newWatchIndex(), unsyncedWatches: newWatchIndex()}
	startPrepare := func() {
		preparing.Go(func() { f.prepare(feedCtx) })
	}
	err := s.runUntilError(feedCtx, startPrepare)

	cancel()
	preparing.Wait()
	s.reportEnd(ctx, err)
}

// prepare closes the shard up to the revisions that new watches and progress requests need: no later write gets such a
// revision or a lower one. It returns when nothing is left to do, or after an error.
func (f *feed) prepare(ctx context.Context) {
	for {
		todo, ok := f.inbox.takeUnprepared()
		if !ok {
			return
		}

		var retry feedWork
		if f.shard.AdvanceClock(todo.request.revision) != nil {
			// The revision is too far ahead of this node's clock. The client got it from another node, from which this
			// one will soon receive it, too. So try again.
			retry.request = todo.request
			todo.request = progressRequest{}
		}

		err := f.prepareBatch(ctx, todo)
		if errors.Is(err, latch.ErrLocked) {
			// A transaction is slow. Only the new watches on its keys have to wait for it.
			retry.watches, todo.watches = f.splitBlocked(todo.watches)
			err = f.prepareBatch(ctx, todo)
		}
		switch {
		case errors.Is(err, latch.ErrLocked): // blocked again: retry everything later
			retry.watches = append(retry.watches, todo.watches...)
			retry.request.merge(todo.request)
		case err != nil:
			f.inbox.setPrepareError(err)
			return
		}

		if retry.isEmpty() {
			continue
		}
		f.inbox.returnUnprepared(retry)
		if notify.Pause(ctx, prepareRetryDelay) != nil {
			return
		}
	}
}

// splitBlocked separates the watches that have to wait for a prepared transaction from the others.
func (f *feed) splitBlocked(watches []*watch) (blocked, others []*watch) {
	for _, w := range watches {
		if w.startsNow() && f.shard.HasConflict(max(w.startBounds[0], w.startBounds[1]), conflict.Range(w.start, w.end, false /* write */)) {
			blocked = append(blocked, w)
		} else {
			others = append(others, w)
		}
	}
	return blocked, others
}

// prepareBatch closes the revisions that new watches and a progress request need, and passes both on to the sender.
//
// For example, a watch starts after revision 120, which the client got from another shard, while this shard's last write
// has revision 100. Unless 120 is closed first, a later write could get revision 110, and the watch would skip it.
func (f *feed) prepareBatch(ctx context.Context, todo feedWork) error {
	ctx, cancel := context.WithTimeout(ctx, shardTimeout)
	defer cancel()
	if err := f.checkSeenChanges(ctx, todo.watches); err != nil {
		return err
	}

	var rev uint64
	var fromNow, spansShards bool
	for _, w := range todo.watches {
		rev = max(rev, w.afterRevision)
		fromNow = fromNow || w.startsNow()
		spansShards = spansShards || w.spansShards
	}

	// The map can list the new owner of slots before it has the old owner's new layout. A deposed leader of the old owner
	// would accept that layout, and send a cross-shard watch the same events as the new owner.
	if spansShards || fromNow || todo.request.upToNow {
		if err := f.shard.Linearize(ctx); err != nil {
			return err
		}
	}

	if todo.request.upToNow {
		if err := f.extendToPresent(ctx, &todo.request); err != nil {
			return err
		}
	}

	if todo.request.allShards {
		// Each shard may need a log entry, so the others start now rather than after this one.
		f.stream.dispatchers.closedRevisions.requestClose(todo.request.revision)
	}
	rev = max(rev, todo.request.revision)
	if err := f.dispatcher.closeRevisionsUpTo(ctx, rev); err != nil {
		return err
	}

	if fromNow {
		if err := f.chooseStarts(ctx, todo.watches); err != nil {
			return err
		}
	}

	if todo.request.allShards {
		f.stream.dispatchers.closedRevisions.closeAndWait(ctx, todo.request.revision)
	}
	f.inbox.passToSender(todo)
	return nil
}

// extendToPresent closes the shard's current revision, and raises a progress request's revision to cover it.
func (f *feed) extendToPresent(ctx context.Context, request *progressRequest) error {
	intents, _ := f.shard.Unresolved()
	present, err := f.shard.CloseRevision(ctx, 0 /* rev */, nil /* accesses */)
	if err != nil {
		return err
	}
	f.dispatcher.setClosedRevision(present)

	// A prepared transaction may already be acknowledged, at a revision above this node's clock. A feed that watches its
	// keys passes the revision of the prepare only once it is resolved.
	if len(intents) > 0 {
		present++
		request.coversIntents = true
	}
	request.revision = max(request.revision, present)
	return nil
}

// chooseStarts sets afterRevision to the current revision for the watches that start now. They receive the changes above it.
//
// It waits for intents twice. A transaction that was acknowledged before the call may still be unresolved in this shard, and a watch
// that began before its writes would report them as new. The second wait is for the transactions that may still write at or below
// the chosen revision. A retry resumes the same wait, because on a busy key there is always a newer intent.
func (f *feed) chooseStarts(ctx context.Context, watches []*watch) error {
	ctx, cancel := context.WithTimeout(ctx, awaitIntentsTimeout)
	defer cancel()

	watches = slices.DeleteFunc(slices.Clone(watches), func(w *watch) bool { return !w.startsNow() })
	for wait := range len(watch{}.startBounds) {
		present := f.shard.Store().Revision()
		for _, w := range watches {
			w.startBounds[wait] = cmp.Or(w.startBounds[wait], present)
		}
		for _, w := range watches {
			keys := []conflict.Access{conflict.Range(w.start, w.end, false /* write */)}
			if err := f.shard.AwaitIntents(ctx, keys, w.startBounds[wait]); err != nil {
				return err
			}
		}
	}

	for _, w := range watches {
		w.afterRevision = w.startBounds[1]
	}
	return nil
}

// requestProgress queues a progress request from the client.
func (f *feed) requestProgress(r progressRequest) {
	// Usually the revision is already closed, and the request can bypass prepare.
	closed := r.revision > 0 && f.dispatcher.isRevisionClosed(r.revision)
	if closed && r.allShards {
		closed = f.stream.dispatchers.closedRevisions.pendingClose(r.revision) == nil
	}
	f.inbox.addRequest(r, closed)
}

// tryBeginReport reports whether the synced watches have been sent all changes up to a revision. If so, the caller may tell
// the client, and must then call unsentReports.Done.
func (f *feed) tryBeginReport(rev uint64) bool {
	d := f.dispatcher
	d.mu.Lock()
	defer d.mu.Unlock()

	hasUnread := f.progress.firstUnreadRevision != 0 && f.progress.firstUnreadRevision <= rev
	if f.progress.hasUnsentChanges || hasUnread {
		return false
	}
	if f.progress.maxCompleteRevision(d.cursor) < rev || d.err != nil {
		return false
	}
	f.unsentReports.Add(1)
	return true
}

// checkLayout returns an error if the shard's slots have changed since the feed began. What was read meanwhile may lack
// changes.
func (f *feed) checkLayout() error {
	if f.shard.Store().LayoutRevision() == f.layoutRevision {
		return nil
	}
	return f.shard.LayoutChangedError(f.layoutRevision)
}
