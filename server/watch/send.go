package watch

import (
	"context"
	"errors"
	"slices"

	"github.com/kvd-io/kvd/internal/invariant"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/keys"
	"github.com/kvd-io/kvd/store"
)

// Each call of sendChanges is one pass of a feed's sender. See feed for synced and unsynced watches.
//
//  1. findChanges uses the dispatcher's progress to choose the revisions to read, (cursor, pendingUpTo].
//  2. sendToSynced sends one page of them and advances the cursor.
//  3. sendToUnsynced sends one page of older changes to the watches that are catching up. Once nothing is pending, those
//     that have reached the cursor become synced.
//
// For example, the cursor is at 20 and a new watch starts after 5. It receives (5, 20] in messages marked CatchingUp, and
// is then listed in Joined. From then on, step 2 serves it. Each step reads at most one page per pass, so a long catch-up
// does not starve the synced watches.

const (
	// A message is limited to maxMessageEvents and maxMessageEventBytes, but these limits never split a revision.
	maxMessageEvents     = 1000
	maxMessageEventBytes = 256 << 10

	// maxMessageBytes bounds messages that exceed these limits, because of the ids of very many watches (at most
	// maxWatchIDBytes each), or because of many events of one revision.
	maxMessageBytes = 4 << 20
	maxWatchIDBytes = 10
)

// sendChanges sends a page of changes to the synced watches, and one to the unsynced ones. busy reports whether there are
// more changes.
func (s *sender) sendChanges(ctx context.Context) (busy bool, err error) {
	cursorBefore := s.cursor
	quiet := s.awaitProbe()
	reportDue, err := s.findChanges()
	if err != nil {
		return false, err
	}

	// Check the permissions after findChanges: what is sent now is older than the check, so no change is sent that was made
	// after read access was revoked.
	if err := s.endDenied(ctx); err != nil {
		return false, err
	}

	if err := s.sendToSynced(ctx, reportDue, quiet); err != nil {
		return false, err
	}
	more, err := s.sendToUnsynced(ctx)
	s.finishSending()
	invariant.Ordered(cursorBefore, s.cursor, s.pendingUpTo) // W4
	return s.cursor < s.pendingUpTo || more, err
}

// findChanges sets pendingUpTo to the revision up to which synced watches may have changes, and advances the cursor past
// revisions without any. reportDue is true if a progress report to the client is due.
func (s *sender) findChanges() (reportDue bool, err error) {
	d := s.dispatcher
	d.mu.Lock()
	defer d.mu.Unlock()
	invariant.Check(s.cursor >= s.pendingUpTo || s.progress.hasUnsentChanges, "W6: no other feed reports this one as complete between its pages")
	if invariant.Enabled {
		invariant.Check(s.progress.blockedAboveRevision == d.intents.blockedAbove(s.feed), "W3: a feed stops at the oldest intent that blocks it")
	}

	if s.cursor >= s.pendingUpTo {
		upTo := s.progress.maxCompleteRevision(d.cursor)
		// Unread changes above upTo have to wait for an unresolved intent.
		if s.progress.firstUnreadRevision == 0 || s.progress.firstUnreadRevision > upTo {
			s.cursor = max(s.cursor, upTo)
		} else {
			s.cursor = max(s.cursor, s.progress.firstUnreadRevision-1)
			s.progress.firstUnreadRevision = 0
			// The dispatcher may not have looked for changes that a new watch wants.
			upTo = s.progress.maxCompleteRevision(d.readUpTo)
		}
		s.pendingUpTo = max(s.cursor, upTo)
	}

	s.progress.hasUnsentChanges = s.cursor < s.pendingUpTo || len(s.unsyncedWatches.all) > 0
	return s.progress.needsReport(), d.err
}

// finishSending records that the feed has sent all that findChanges found.
func (s *sender) finishSending() {
	d := s.dispatcher
	d.mu.Lock()
	defer d.mu.Unlock()
	s.progress.hasUnsentChanges = s.cursor < s.pendingUpTo
}

// sendToSynced sends the synced watches a page of the changes above the cursor. Without changes, it reports how far they are
// complete, if the client waits for that.
func (s *sender) sendToSynced(ctx context.Context, reportDue bool, quiet *kvdpb.QuietRange) error {
	defer s.pageMemory.Release()
	defer s.finishReports()

	resp := &kvdpb.WatchResponse{}
	more := false
	if s.cursor < s.pendingUpTo && len(s.syncedWatches.all) > 0 {
		upTo, further, err := s.readSynced(ctx, resp)
		if errors.Is(err, store.ErrCompacted) {
			s.cursor = s.pendingUpTo
			return s.endWatches(ctx, s.syncedWatches, func(*watch) bool { return true }, err)
		}
		if err != nil {
			return err
		}
		s.cursor = upTo
		more = further
	}
	if !more {
		s.cursor = max(s.cursor, s.pendingUpTo)
		if s.advanceRequest() {
			resp.Advanced = s.pendingRequest.id
		}
	}

	servesRequest := resp.Advanced > s.servedRequestID
	tracker := &s.stream.dispatchers.closedRevisions
	if n := len(resp.Events); n > 0 {
		s.addOtherShards(resp, resp.Events[n-1].Kv.ModRevision)
		if quiet != nil && s.wantsProbe(quiet) { // its watch may have been denied meanwhile
			resp.Quiet = quiet
		}
	} else if servesRequest && s.pendingRequest.allShards {
		s.addOtherShards(resp, s.pendingRequest.revision)
	} else if s.otherShardsReportRevision > 0 && tracker.pendingClose(s.otherShardsReportRevision) == nil {
		s.addOtherShards(resp, s.otherShardsReportRevision)
	}

	isEmpty := len(resp.Events) == 0 && len(resp.Also) == 0
	mustReport := servesRequest || reportDue
	if isEmpty && !mustReport {
		return nil
	}

	if servesRequest {
		s.pendingRequest = progressRequest{id: s.pendingRequest.id}
	}
	s.servedRequestID = max(s.servedRequestID, resp.Advanced)
	resp.Complete = s.cursor
	return s.send(ctx, resp)
}

// advanceRequest reports whether the cursor has reached the pending progress request. Once the transactions that the request
// covers are resolved, it raises the request's revision to include their writes.
func (s *sender) advanceRequest() bool {
	r := &s.pendingRequest
	if r.coversIntents && s.cursor >= r.revision {
		r.revision = max(r.revision, s.shard.Store().Revision())
		r.coversIntents = false
	}
	return s.cursor >= r.revision
}

// addOtherShards lists in resp the stream's shards that are complete up to rev. The remaining shards are reported later,
// once the tracker has closed rev on them.
func (s *sender) addOtherShards(resp *kvdpb.WatchResponse, rev uint64) {
	// Check this first, because the tracker may reach the revision meanwhile.
	pending := s.stream.dispatchers.closedRevisions.pendingClose(rev) != nil
	shards, allComplete := s.stream.completeShards(s, rev)
	resp.Also = shards
	resp.AlsoComplete = rev
	s.otherShardsReportRevision = 0
	if !allComplete && pending {
		s.otherShardsReportRevision = rev
	}
}

// finishReports releases the feeds that addOtherShards has listed, once the message is sent or dropped.
func (s *sender) finishReports() {
	for _, f := range s.reportedFeeds {
		f.unsentReports.Done()
	}
	clear(s.reportedFeeds)
	s.reportedFeeds = s.reportedFeeds[:0]
}

// readSynced reads a page of changes above the cursor, and adds the events for the synced watches to a message. It returns
// the revision at which the page ends, and whether there are more changes.
func (s *sender) readSynced(ctx context.Context, resp *kvdpb.WatchResponse) (upTo uint64, more bool, err error) {
	buf := changeBuffers.Get().(*[]store.Change)
	defer changeBuffers.Put(buf)
	page, err := s.readChanges(ctx, store.ChangesOptions{
		AfterRevision: s.cursor,
		UpToRevision:  s.pendingUpTo,
		Select:        s.syncedWatches.wants,
		Limit:         maxMessageEvents,
		MaxBytes:      maxMessageEventBytes,
		Buffer:        *buf,
	})
	if err != nil {
		return 0, false, err
	}

	err = s.appendEvents(ctx, s.syncedWatches, page.Changes, resp)
	*buf = emptiedBuffer(page.Changes)
	return page.UpToRevision, page.More, err
}

// sendToUnsynced sends a page of missed changes to the unsynced watches. Those that have reached the cursor are synced from
// then on.
func (s *sender) sendToUnsynced(ctx context.Context) (more bool, err error) {
	if len(s.unsyncedWatches.all) == 0 {
		return false, nil
	}

	low := s.cursor
	upTo := s.catchUpLimit()
	for w := range s.unsyncedWatches.all {
		low = min(low, w.afterRevision)
	}
	if low < upTo {
		more, err = s.sendMissed(ctx, low, upTo)
		if err != nil {
			return false, err
		}
	}
	if s.cursor < s.pendingUpTo {
		// Another feed may have reported this shard as complete up to pendingUpTo. The client would apply that to a watch
		// that joined now, although the watch still lacks changes.
		return true, nil
	}

	resp := &kvdpb.WatchResponse{Complete: s.cursor}
	for w := range s.unsyncedWatches.all {
		if w.afterRevision == s.cursor {
			s.unsyncedWatches.remove(w)
			s.syncedWatches.add(w)
			resp.Joined = append(resp.Joined, w.id)
			readUpTo := s.dispatcher.addSynced(w)
			s.pendingUpTo = max(s.pendingUpTo, readUpTo)
		}
	}
	if len(resp.Joined) == 0 {
		return more, nil
	}

	slices.Sort(resp.Joined)
	resp.NewestChange, err = s.dispatcher.newestChange.find(ctx, s.shard.Store())
	if err != nil {
		return false, err
	}
	return more, s.send(ctx, resp)
}

// catchUpLimit returns up to which revision unsynced watches can be sent changes. Below the cursor, an unresolved intent may
// still write into the range of a new watch.
func (s *sender) catchUpLimit() uint64 {
	d := s.dispatcher
	d.mu.Lock()
	defer d.mu.Unlock()
	return s.progress.maxCompleteRevision(s.cursor)
}

// sendMissed sends the unsynced watches a page of the changes above low, up to end.
func (s *sender) sendMissed(ctx context.Context, low, end uint64) (more bool, err error) {
	defer s.pageMemory.Release()
	page, err := s.readChanges(ctx, store.ChangesOptions{
		AfterRevision: low,
		UpToRevision:  end,
		Select:        s.unsyncedWatches.wants,
		Limit:         maxMessageEvents,
		MaxBytes:      maxMessageEventBytes,
	})
	var compacted *store.CompactedError
	if errors.As(err, &compacted) {
		needsCompacted := func(w *watch) bool { return w.afterRevision+1 < compacted.OldestRevision }
		return true, s.endWatches(ctx, s.unsyncedWatches, needsCompacted, err)
	}
	if err != nil {
		return false, err
	}

	resp := &kvdpb.WatchResponse{CatchingUp: true}
	if err := s.appendEvents(ctx, s.unsyncedWatches, page.Changes, resp); err != nil {
		return false, err
	}

	upTo := page.UpToRevision
	if !page.More {
		upTo = end // there are no changes in between, and no write gets such a revision any more
	}
	for w := range s.unsyncedWatches.all {
		if w.afterRevision < upTo {
			w.afterRevision = upTo
		}
	}

	if len(resp.Events) == 0 {
		return page.More, nil
	}
	resp.Complete = upTo
	return page.More, s.send(ctx, resp)
}

// appendEvents appends the events of changes for the watches of an index to resp, which the caller sends. If resp gets too
// long, appendEvents sends a part of it first. That part may end within a revision, so it reports the watches as complete
// only below that revision.
func (s *sender) appendEvents(ctx context.Context, index *watchIndex, changes []store.Change, resp *kvdpb.WatchResponse) error {
	var (
		slab    []kvdpb.WatchEvent
		kvs     []kvdpb.KeyValue
		prevIDs []uint64
		size    int
		group   = &s.group
	)
	group.reset()
	defer func() { s.stream.dispatchers.metrics.events.Add(float64(len(resp.Events))) }()

	for i := range changes {
		change := &changes[i]
		group.setForChange(index, change)
		if len(group.watchIDs) == 0 {
			continue
		}

		if size > maxMessageBytes {
			part := &kvdpb.WatchResponse{Events: resp.Events, Complete: change.ModRevision - 1, CatchingUp: resp.CatchingUp}
			s.stream.dispatchers.metrics.events.Add(float64(len(part.Events)))
			if err := s.send(ctx, part); err != nil {
				return err
			}
			resp.Events = nil
			prevIDs = nil
			size = 0
		}

		// Allocate in slabs, so that the parts that were sent can be freed.
		if len(slab) == 0 {
			slab = make([]kvdpb.WatchEvent, min(len(changes)-i, maxMessageEvents))
			kvs = make([]kvdpb.KeyValue, len(slab))
		}
		event := &slab[0]
		event.Kv = &kvs[0]
		slab, kvs = slab[1:], kvs[1:]

		// An event omits its watch IDs if they equal those of the previous event.
		if !slices.Equal(group.watchIDs, prevIDs) {
			event.Watches = slices.Clone(group.watchIDs)
			prevIDs = event.Watches
			size += len(prevIDs) * maxWatchIDBytes
		}

		event.Deleted = change.Deleted
		event.Expired = change.Expired
		keys.FillKeyValue(ctx, s.shard, event.Kv, &change.Version)
		if group.withPrev && change.PrevVersion.ModRevision != 0 {
			event.Prev = keys.ToKeyValue(ctx, s.shard, change.PrevVersion)
		}
		size += eventOverheadBytes + len(change.Key) + len(change.Value) + len(change.PrevVersion.Value)
		resp.Events = append(resp.Events, event)
	}
	return nil
}
