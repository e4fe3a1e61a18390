package watch

import (
	"context"

	"github.com/kvd-io/kvd/internal/invariant"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// sender sends the messages of a feed. Only its goroutine uses the fields.
type sender struct {
	*feed
	cursor                    uint64          // synced watches have been sent all changes up to this revision
	pendingUpTo               uint64          // synced watches may want changes above cursor, up to this revision
	syncedWatches             *watchIndex     // watches that were sent all changes up to cursor
	unsyncedWatches           *watchIndex     // watches that have missed changes
	pendingRequest            progressRequest // the client waits until this is reached
	servedRequestID           uint64          // ID of the latest progress request that was served
	otherShardsReportRevision uint64          // if nonzero, report this revision once the other shards have closed it
	reportedFeeds             []*feed         // other feeds that the message being sent lists as complete
	group                     watcherGroup
	pageMemory                memory.Reservation // covers the page of changes being sent
}

// runUntilError sends changes until ctx is done or an error occurs.
func (s *sender) runUntilError(ctx context.Context, startPrepare func()) error {
	for ctx.Err() == nil {
		leadershipLost, err := s.requireLeader(ctx)
		if err != nil {
			return err
		}
		if err := s.checkLayout(); err != nil {
			return err
		}

		if err := s.takeInputs(startPrepare); err != nil {
			return err
		}

		busy, err := s.sendChanges(ctx)
		if err != nil {
			return err
		}
		if !busy {
			s.waitForWork(ctx, leadershipLost)
		}
	}
	return ctx.Err()
}

// requireLeader returns an error unless this node leads the shard. The channel is closed when the leadership may have ended.
func (s *sender) requireLeader(ctx context.Context) (<-chan struct{}, error) {
	ctx, cancel := context.WithTimeout(ctx, shardTimeout)
	defer cancel()
	return s.shard.AwaitLeadership(ctx)
}

// takeInputs drains the inbox, and starts prepare if there is unprepared work.
func (s *sender) takeInputs(startPrepare func()) error {
	if s.inbox.beginPreparing() {
		startPrepare()
	}

	ready, cancelled, err := s.inbox.takePrepared()
	for _, w := range ready.watches {
		s.unsyncedWatches.add(w)
		s.dispatcher.addUnsynced(s, w)
	}
	s.removeWatches(cancelled)
	s.pendingRequest.merge(ready.request)
	return err
}

func (s *sender) removeWatches(removed []*watch) {
	if len(removed) == 0 {
		return
	}
	for _, w := range removed {
		s.unsyncedWatches.remove(w)
		s.syncedWatches.remove(w)
	}
	s.dispatcher.removeWatches(s, removed)
}

// waitForWork waits until there is something to do, or until another node may lead the shard.
func (s *sender) waitForWork(ctx context.Context, leadershipLost <-chan struct{}) {
	var progressed, othersClosed <-chan struct{} // left nil unless needed
	if len(s.unsyncedWatches.all) > 0 || s.pendingRequest.id > s.servedRequestID {
		progressed = s.dispatcher.notifyProgressBeyond(s.feed, s.cursor)
	}
	if s.otherShardsReportRevision > 0 {
		othersClosed = s.stream.dispatchers.closedRevisions.pendingClose(s.otherShardsReportRevision)
		if othersClosed == nil {
			return // the revision was closed since the last check
		}
	}

	select {
	case <-s.inbox.wake:
	case <-progressed:
	case <-othersClosed:
	case <-leadershipLost:
	case <-ctx.Done():
	}
}

// endDenied ends the watches that are no longer authorized. Those that are still being prepared are ended later, before
// they receive any change.
func (s *sender) endDenied(ctx context.Context) error {
	deniedErr := s.inbox.takeDeniedErr()
	if deniedErr == nil {
		return nil
	}
	for _, index := range []*watchIndex{s.syncedWatches, s.unsyncedWatches} {
		if err := s.endWatches(ctx, index, func(w *watch) bool { return w.deniedErr != nil }, deniedErr); err != nil {
			return err
		}
	}
	return nil
}

// endWatches ends the watches of an index for which match returns true.
func (s *sender) endWatches(ctx context.Context, index *watchIndex, match func(*watch) bool, cause error) error {
	ended, ids := s.inbox.endMatching(index.all, match)
	s.removeWatches(ended)
	if len(ids) == 0 {
		return nil
	}
	s.stream.countEnded(len(ids))
	return s.send(ctx, &kvdpb.WatchResponse{Ended: ids, Error: s.shard.APIError(cause)})
}

// reportEnd reports to the client that all its watches of the shard have ended. The shard gets another feed only after that,
// because the client applies the field "complete" of a message to all its watches of the shard.
func (s *sender) reportEnd(ctx context.Context, cause error) {
	if s.checkLayout() != nil {
		s.reportFinalProgress(ctx)
	}

	s.dispatcher.removeFeed(s)
	ids := s.inbox.endAllWatches()
	s.stream.countEnded(len(ids))
	_ = s.send(ctx, &kvdpb.WatchResponse{Ended: ids, Error: s.shard.APIError(cause)})

	// The client would apply a late report about this feed to the next one, which may start at a lower revision.
	s.unsentReports.Wait()
	s.stream.removeFeed(s.shard.ID())
	close(s.endSent)
}

// reportFinalProgress reports how far the watches were complete before the shard's slots changed. They resume there, because
// the history of the slots' owner may not reach back to the previous report.
func (s *sender) reportFinalProgress(ctx context.Context) {
	d := s.dispatcher
	d.mu.Lock()
	complete := s.progress.maxCompleteRevision(d.cursor)
	caughtUp := !s.progress.hasUnsentChanges && s.progress.firstUnreadRevision == 0
	d.mu.Unlock()

	if caughtUp {
		// This fails only if the stream has ended.
		_ = s.stream.send(ctx, &kvdpb.WatchResponse{Header: s.shard.Header(), Complete: complete})
	}
}

// send sends a message, and records up to which revision it reports the watches as complete.
func (s *sender) send(ctx context.Context, resp *kvdpb.WatchResponse) error {
	if invariant.Enabled {
		invariant.Check(s.stream.feedOf(s.shard.ID()) == s.feed, "W8: a feed has no successor until it has sent its last message")
	}
	if resp.Error == nil {
		if err := s.checkLayout(); err != nil {
			return err
		}
	}

	resp.Header = s.shard.Header()
	transfer := s.stream.account.Conn.BeginSend(&s.pageMemory)
	defer transfer.End()
	if err := s.stream.send(ctx, resp); err != nil {
		return err
	}
	if !resp.CatchingUp && resp.Complete > 0 {
		s.dispatcher.recordReport(s.feed, resp.Complete)
	}
	return nil
}
