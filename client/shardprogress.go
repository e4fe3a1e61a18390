package client

import (
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/revision"
)

// shardProgress is how far the watches of one shard on one stream are complete. It begins when the first of them
// joins (see kvdpb.WatchResponse), and ends with the last one.
//
// A node reports the progress of a shard with each event. A watch that waits for an idle shard has to request it. At
// most one request per shard is outstanding, because the node may respond only to the latest.
type shardProgress struct {
	shard            uint32
	completeRevision atomic.Uint64 // the watches that have joined were sent all changes up to this revision

	// The stream's mu guards the fields below.
	watchCount           int                    // number of watches that have joined
	waitingSubs          map[*subscription]bool // woken when completeRevision rises; if true, also by the present revision
	wantedRevision       uint64                 // highest revision for which a watch waits
	wantsPresentRevision bool                   // a watch waits for the present revision, as of a later time than requestedAt
	openRequest          *kvdpb.WatchAdvance    // the open request; nil: none
	requestedAt          time.Time              // when openRequest was sent
}

// join adds a watch to the progress of its shard. The caller holds mu.
func (s *watchStream) join(sub *subscription) {
	id := sub.part.shard.ID
	p := s.progressByShard[id]
	if p == nil {
		p = &shardProgress{shard: id, waitingSubs: make(map[*subscription]bool)}
		s.progressByShard[id] = p
	}
	p.watchCount++
	sub.progress = p
}

// remove removes a watch that has ended. The caller holds mu.
func (s *watchStream) remove(sub *subscription) {
	delete(s.subs, sub.id)
	p := sub.progress
	if p == nil {
		return
	}
	delete(p.waitingSubs, sub)
	p.watchCount--
	if p.watchCount > 0 {
		return
	}
	delete(s.progressByShard, p.shard)
	if p.openRequest.GetAll() { // the node may never respond to it
		s.finishRequest(p)
	}
}

// awaitProgress wakes the watcher of a watch that has joined when its shard is complete up to a revision, or with 0, up
// to the present one. It requests that progress from the node. If the watch has ended, awaitProgress does nothing,
// because the watcher is woken to start another one.
func (s *watchStream) awaitProgress(sub *subscription, rev uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.subs[sub.id] != sub {
		return
	}

	p := sub.progress
	complete := p.completeRevision.Load()
	if rev == 0 && s.combinesProgress && sub.part.watcher.opts.progressInterval == 0 {
		// The node reports the progress of a shard before it drops history, so usually no request is needed. But an
		// idle shard drops none, and its progress must not fall far behind. If slots move, the watch starts again in
		// all shards at the lowest revision.
		rev = s.client.cluster.Revision()
		if rev <= complete+revision.FromDuration(defaultProgressInterval) {
			return
		}
	}

	present := rev == 0
	if !present && rev <= complete {
		return // reached since the watcher has checked
	}

	p.waitingSubs[sub] = p.waitingSubs[sub] || present
	p.wantedRevision, p.wantsPresentRevision = max(p.wantedRevision, rev), p.wantsPresentRevision || present
	s.requestProgress(p, false)
}

// awaitPresent is awaitProgress for the present revision, but requests it even if the shard's progress is recent.
func (s *watchStream) awaitPresent(sub *subscription) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.subs[sub.id] != sub {
		return
	}
	sub.progress.waitingSubs[sub] = true
	sub.progress.wantsPresentRevision = true
	s.requestProgress(sub.progress, false)
}

// requestProgress sends the request for which the watches of a shard wait, unless one is open. Unless alone is true, it
// requests the progress of all shards together, if the node supports that. The caller holds mu.
func (s *watchStream) requestProgress(p *shardProgress, alone bool) {
	rev, allShards := p.wantedRevision, false
	switch {
	case p.openRequest != nil:
		return
	case p.wantsPresentRevision: // before the next case, because watches may wait for some revision all the time
		rev, p.wantsPresentRevision = 0, false
	case rev <= p.completeRevision.Load():
		return
	case s.combinesProgress && !alone:
		if s.combinedRequested {
			return
		}
		s.combinedRequested, allShards = true, true
	}

	s.lastID++
	p.openRequest, p.requestedAt = &kvdpb.WatchAdvance{Id: s.lastID, Revision: rev, All: allShards}, time.Now()
	s.enqueue(s.client.cluster.Header(p.shard), &kvdpb.WatchRequest{Request: &kvdpb.WatchRequest_Advance{Advance: p.openRequest}})
}

// finishRequest closes the open request of a shard, and sends those that had to wait for it. The caller holds mu.
func (s *watchStream) finishRequest(p *shardProgress) {
	request := p.openRequest
	p.openRequest = nil
	if !request.All {
		s.requestProgress(p, false)
		return
	}
	s.combinedRequested = false
	for _, p := range s.progressByShard {
		// A shard that the response should have covered, but has not, is slow. It must not delay the others again.
		s.requestProgress(p, p.completeRevision.Load() < min(request.Revision, p.wantedRevision))
	}
}

// updateProgress records the progress of the response's own shard, and returns the watches to wake. If the response has
// the present revision of the shard, presentRequestedAt is when that was requested; otherwise it is zero. The caller holds
// mu.
func (s *watchStream) updateProgress(resp *kvdpb.WatchResponse) (woken []*subscription, presentRequestedAt time.Time) {
	p := s.progressByShard[resp.Header.GetShard()]
	if p == nil {
		return nil, time.Time{}
	}

	advanced := !resp.CatchingUp && p.raiseCompleteRevision(resp.Complete)
	responded := p.openRequest != nil && resp.Advanced >= p.openRequest.Id
	hasPresent := responded && p.openRequest.Revision == 0
	if hasPresent {
		presentRequestedAt = p.requestedAt
	}
	if advanced || hasPresent {
		woken = p.takeWaiting(nil, hasPresent)
	}
	if responded {
		s.finishRequest(p)
	}
	return woken, presentRequestedAt
}

// updateOtherShards records the progress of other shards than the response's own, and returns the watches to wake. It
// runs before the events are passed on, so that a watch that was only waiting for these shards returns them immediately.
func (s *watchStream) updateOtherShards(resp *kvdpb.WatchResponse) (woken []*subscription) {
	if len(resp.Also) == 0 {
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.combinesProgress = true
	for _, id := range resp.Also {
		p := s.progressByShard[id]
		if p != nil && id != resp.Header.GetShard() && p.raiseCompleteRevision(resp.AlsoComplete) {
			woken = p.takeWaiting(woken, false)
		}
	}
	return woken
}

// raiseCompleteRevision raises completeRevision, and returns false if it is not lower. The stream's mu is held.
func (p *shardProgress) raiseCompleteRevision(to uint64) bool {
	risen := to > p.completeRevision.Load()
	if risen {
		p.completeRevision.Store(to)
	}
	return risen
}

// takeWaiting appends the waiting watches to woken. Those that still wait for the present revision remain in
// waitingSubs. The stream's mu is held.
func (p *shardProgress) takeWaiting(woken []*subscription, hasPresent bool) []*subscription {
	for sub, wantsPresent := range p.waitingSubs {
		woken = append(woken, sub)
		if !wantsPresent || (hasPresent && !p.wantsPresentRevision) {
			delete(p.waitingSubs, sub)
		}
	}
	return woken
}
