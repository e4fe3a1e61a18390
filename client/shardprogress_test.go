package client

import (
	"testing"
	"time"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// newTestStream returns a stream that is not connected, and a watch of its only shard.
func newTestStream(t *testing.T) (*watchStream, *watcher) {
	s := &watchStream{client: newUnconnectedClient(t), subs: make(map[uint64]*subscription), progressByShard: make(map[uint32]*shardProgress)}
	return s, s.newWatch(t, 500)
}

// newWatch returns a watch that has joined at a revision.
func (s *watchStream) newWatch(t *testing.T, revision uint64) *watcher {
	w := newTestWatcher(t, 1, 1000, 0)
	w.startTimers()
	s.subscribe(w.parts[0], revision)
	return w
}

// subscribe starts a watch of a part, which joins at a revision.
func (s *watchStream) subscribe(p *watchPart, revision uint64) {
	p.watcher.mu.Lock()
	p.sub, p.state = s.add(p, &kvdpb.WatchCreate{}), partCatchingUp
	p.watcher.mu.Unlock()
	s.handleResponse(&kvdpb.WatchResponse{Header: &kvdpb.ResponseHeader{}, Complete: revision, Joined: []uint64{p.sub.id}})
}

// endWatch ends the watches of a part, because its node no longer leads the shard.
func (s *watchStream) endWatch(p *watchPart) {
	s.handleResponse(&kvdpb.WatchResponse{Header: &kvdpb.ResponseHeader{}, Ended: []uint64{p.sub.id}, Error: &kvdpb.Error{Reason: kvdpb.Reason_REASON_NOT_LEADER}})
}

// respondWithProgress responds to the shard's open request. The watch must then return an update with that progress.
func (s *watchStream) respondWithProgress(t *testing.T, w *watcher, requestedAt time.Time) {
	t.Helper()
	s.handleResponse(&kvdpb.WatchResponse{Header: &kvdpb.ResponseHeader{}, Complete: 600, Advanced: s.progressByShard[0].openRequest.GetId()})
	if u, send, err := w.nextUpdate(); !send || err != nil || u.Revision != 600 || u.AsOf.Before(requestedAt) {
		t.Errorf("%+v, %v, %v; want progress up to 600", u, send, err)
	}
}

// TestResponseAfterNewWatch: a watch gets the response to its progress request even if another watch of the shard starts
// before it.
func TestResponseAfterNewWatch(t *testing.T) {
	s, w := newTestStream(t)
	asked := time.Now()
	w.queryProgress(asked)
	s.newWatch(t, 500)
	s.respondWithProgress(t, w, asked)
}

// TestRequestAfterFailover: if the watch at the node ends while a progress request is outstanding, the next one retries
// the request as soon as it has joined.
func TestRequestAfterFailover(t *testing.T) {
	s, w := newTestStream(t)
	asked := time.Now()
	w.queryProgress(asked)
	s.endWatch(w.parts[0])
	s.subscribe(w.parts[0], 500)
	s.respondWithProgress(t, w, asked)
}

// TestProgressResets: after the node has ended all watches of a shard, its progress does not apply to the next
// watch. The node may have reported it although an unresolved transaction can still write to the keys of that one.
func TestProgressResets(t *testing.T) {
	s, w := newTestStream(t)
	s.endWatch(w.parts[0])
	if got := w.completeRevision(); got != 500 {
		t.Errorf("the watch that has ended is complete up to %d, want 500", got)
	}
	if got := s.newWatch(t, 400).completeRevision(); got != 400 {
		t.Errorf("the next watch is complete up to %d, want 400", got)
	}
}

// TestCombinedRequestIsRepeated: if the last watch of the shard to which a request for all shards was sent ends, the
// other shards are queried again.
func TestCombinedRequestIsRepeated(t *testing.T) {
	s, w := newTestStream(t)
	s.combinesProgress = true
	first := w.parts[0].sub
	other := &subscription{part: &watchPart{watcher: w, slotGroup: slotGroup{shard: &cluster.Shard{ID: 1}}}, stream: s, id: 9}
	s.subs[other.id] = other
	s.join(other)
	s.awaitProgress(first, 600)
	s.awaitProgress(other, 600)
	if !first.progress.openRequest.GetAll() || other.progress.openRequest != nil {
		t.Fatalf("requests %v and %v, want one for all shards", first.progress.openRequest, other.progress.openRequest)
	}
	s.cancel(first)
	if other.progress.openRequest.GetRevision() != 600 {
		t.Errorf("request %v, want one up to 600", other.progress.openRequest)
	}
}
