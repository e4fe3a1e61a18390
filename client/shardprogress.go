package client

import (
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/revision"
)

// shardProgress tracks the revision up to which one shard's watches on a stream are complete, that is, have received all
// events. A watch joins it when it has caught up with the shard. It is created for the first watch and removed with the last.
//
// A node reports the progress of a shard with each event. A watch that waits for an idle shard has to request it, with one of
// three kinds of WatchAdvance:
//
//   - For a revision: the node responds once the shard is complete up to it.
//   - For the present (revision 0): the node picks a revision that covers all writes acknowledged so far.
//   - Combined (All): as for a revision, but the response also covers the stream's other shards. A stream has at most one
//     such request outstanding.
//
// At most one request per shard is outstanding, because the node may respond only to the latest. Meanwhile, demand
// accumulates in wantedRevision and wantsPresentRevision. If watches request 105 and 110 while a request for 100 is open,
// finishRequest sends a single one for 110, unless the response has reached that already.
type shardProgress struct {
	shard            uint32
	completeRevision atomic.Uint64 // the watches that have joined were sent all changes up to this revision

	// The stream's mu guards the fields below.
	watchCount           int                    // number of watches that have joined
	waitingSubs          map[*subscription]bool // woken when completeRevision advances; true if waiting for the present revision
	wantedRevision       uint64                 // highest revision for which a watch waits
	wantsPresentRevision bool                   // a watch needs a present revision newer than requestedAt
	openRequest          *kvdpb.WatchAdvance    // the outstanding request, or nil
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

// awaitProgress requests progress for a joined watch and arranges for its watcher to be woken once the shard is complete
// up to rev, or up to the present revision if rev is 0. It is a no-op for a terminated watch, whose watcher is woken
// anyway to restart it.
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
		return // reached after the watcher last checked
	}

	p.waitingSubs[sub] = p.waitingSubs[sub] || present
	p.wantedRevision = max(p.wantedRevision, rev)
	p.wantsPresentRevision = p.wantsPresentRevision || present
	s.requestProgress(p, false /* alone */)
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
	s.requestProgress(sub.progress, false /* alone */)
}

// requestProgress sends the progress request that a shard's watches need, unless one is outstanding. If alone is false and
// the node supports it, the request covers all shards. The caller holds mu.
func (s *watchStream) requestProgress(p *shardProgress, alone bool) {
	rev := p.wantedRevision
	allShards := false
	switch {
	case p.openRequest != nil:
		return
	case p.wantsPresentRevision: // takes priority, or constant waits for specific revisions could starve it
		rev = 0
		p.wantsPresentRevision = false
	case rev <= p.completeRevision.Load():
		return
	case s.combinesProgress && !alone:
		if s.combinedRequested {
			return
		}
		s.combinedRequested = true
		allShards = true
	}

	s.lastID++
	p.openRequest = &kvdpb.WatchAdvance{Id: s.lastID, Revision: rev, All: allShards}
	p.requestedAt = time.Now()
	req := &kvdpb.WatchRequest{Request: &kvdpb.WatchRequest_Advance{Advance: p.openRequest}}
	s.enqueue(s.client.cluster.Header(p.shard), req)
}

// finishRequest clears a shard's outstanding request and sends the requests queued behind it. The caller holds mu.
func (s *watchStream) finishRequest(p *shardProgress) {
	request := p.openRequest
	p.openRequest = nil
	if !request.All {
		s.requestProgress(p, false /* alone */)
		return
	}

	s.combinedRequested = false
	for _, p := range s.progressByShard {
		// A shard that the response failed to cover is slow. Query it separately so that it does not delay the others again.
		isSlow := p.completeRevision.Load() < min(request.Revision, p.wantedRevision)
		s.requestProgress(p, isSlow)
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
		if p == nil || id == resp.Header.GetShard() {
			continue
		}
		if p.raiseCompleteRevision(resp.AlsoComplete) {
			woken = p.takeWaiting(woken, false /* hasPresent */)
		}
	}
	return woken
}

// raiseCompleteRevision ratchets completeRevision forward and reports whether it changed. The caller holds the stream's
// mu.
func (p *shardProgress) raiseCompleteRevision(to uint64) bool {
	advanced := to > p.completeRevision.Load()
	if advanced {
		p.completeRevision.Store(to)
	}
	return advanced
}

// takeWaiting appends the waiting watches to woken. Those that still wait for the present revision remain in
// waitingSubs. The stream's mu is held.
func (p *shardProgress) takeWaiting(woken []*subscription, hasPresent bool) []*subscription {
	presentSatisfied := hasPresent && !p.wantsPresentRevision
	for sub, wantsPresent := range p.waitingSubs {
		woken = append(woken, sub)
		if !wantsPresent || presentSatisfied {
			delete(p.waitingSubs, sub)
		}
	}
	return woken
}
