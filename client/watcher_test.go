package client

import (
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/test/harness/badnet"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// newUnconnectedClient returns a client that cannot reach any node.
func newUnconnectedClient(t testing.TB) *Client {
	t.Helper()
	var dials atomic.Int64
	c, err := New(Config{Endpoints: []string{"a:1"}, Dial: badnet.UnreachableDialer(&dials)})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := c.Close(); err != nil {
			t.Error(err)
		}
	})
	return c
}

// newTestWatcher returns a watcher of some shards. All of them have joined, and are complete up to a revision.
func newTestWatcher(t *testing.T, shards, buffer int, complete uint64) *watcher {
	t.Helper()
	c := newUnconnectedClient(t)
	w := &watcher{
		client:          c,
		ctx:             t.Context(),
		opts:            &watchOptions{progressInterval: time.Second, fromRevision: 1},
		maxPendingBytes: buffer,
		wake:            make(chan struct{}, 1),
	}

	for i := range shards {
		p := &watchPart{watcher: w, slotGroup: slotGroup{shard: &cluster.Shard{ID: uint32(i)}}, state: partJoined}
		p.sub = &subscription{
			part:     p,
			stream:   &watchStream{client: c},
			progress: &shardProgress{shard: p.shard.ID, waitingSubs: make(map[*subscription]bool), watchCount: 1},
		}
		w.parts = append(w.parts, p)
	}
	w.setCompleteRevision(complete)
	return w
}

// setCompleteRevision records that all shards are complete up to a revision, which is their present one.
func (w *watcher) setCompleteRevision(complete uint64) {
	for _, p := range w.parts {
		p.sub.progress.completeRevision.Store(complete)
		p.sub.markProgress(complete, time.Now())
	}
}

func newEventSegments(rev uint64, bytes int) []eventSegment {
	return []eventSegment{newSegment([]*Event{{KV: KeyValue{Key: strings.Repeat("k", bytes), ModRevision: rev}}})}
}

// TestSlowWatchFromNowCanContinue: if a watch from now on fails before its first update because its consumer is too
// slow, it can be continued from where it began, and not only from the beginning of history.
func TestSlowWatchFromNowCanContinue(t *testing.T) {
	w := newTestWatcher(t, 1, 1000, 500)
	w.parts[0].sub.push(newEventSegments(600, 800), 600)
	w.parts[0].sub.push(newEventSegments(700, 800), 700)
	_, _, err := w.nextUpdate()
	var slow *SlowWatchError
	if !errors.As(err, &slow) || slow.Revision < 500 || slow.Revision >= 600 {
		t.Errorf("interrupted: %v; want to go on behind 500 and before 600", err)
	}
}

// TestEventBurstIsNotTooSlow: a consumer that has taken all events is not too slow, however many arrive together.
func TestEventBurstIsNotTooSlow(t *testing.T) {
	w := newTestWatcher(t, 1, 1000, 500)
	w.parts[0].sub.push(newEventSegments(600, 5000), 600)
	u, send, err := w.nextUpdate()
	if err != nil || !send || len(u.Events) != 1 || u.Revision != 600 {
		t.Errorf("%+v, %v, %v; want one event, up to 600", u, send, err)
	}
}

// TestProgressWakes: the consumer is woken when all shards have reported their progress, and not only when the next
// request is due.
func TestProgressWakes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newTestWatcher(t, 3, 1000, 500)
		if _, send, err := w.nextUpdate(); send || err != nil {
			t.Fatal(send, err)
		}
		w.progressRequestedAt = time.Now()
		time.Sleep(time.Millisecond)
		w.setCompleteRevision(600)
		select {
		case <-w.wake:
		default:
			t.Fatal("the consumer was not woken")
		}
		if u, send, err := w.nextUpdate(); !send || err != nil || u.Revision != 600 {
			t.Errorf("%+v, %v, %v; want progress up to 600", u, send, err)
		}
	})
}

// TestResponseAfterEvents: the consumer gets the response to a progress request even if events arrive before it.
func TestResponseAfterEvents(t *testing.T) {
	w := newTestWatcher(t, 1, 1000, 500)
	sub := w.parts[0].sub
	s := sub.stream
	s.subs, s.progressByShard = map[uint64]*subscription{0: sub}, map[uint32]*shardProgress{0: sub.progress}

	take := func() Update {
		t.Helper()
		select {
		case <-w.wake:
		default:
			t.Fatal("the consumer was not woken")
		}
		u, send, err := w.nextUpdate()
		if !send || err != nil {
			t.Fatalf("%+v, %v", u, err)
		}
		return u
	}

	if _, send, err := w.nextUpdate(); send || err != nil {
		t.Fatal(send, err)
	}
	w.startTimers()
	requestedAt := time.Now()
	w.queryProgress(requestedAt)

	s.handleResponse(&kvdpb.WatchResponse{
		Header: &kvdpb.ResponseHeader{}, Complete: 600,
		Events: []*kvdpb.WatchEvent{{Watches: []uint64{0}, Kv: &kvdpb.KeyValue{Key: []byte("k"), ModRevision: 600}}},
	})
	if u := take(); len(u.Events) != 1 || !u.AsOf.Before(requestedAt) {
		t.Errorf("%+v, want an event with an old AsOf", u)
	}

	s.handleResponse(&kvdpb.WatchResponse{Header: &kvdpb.ResponseHeader{}, Complete: 600, Advanced: 1})
	if u := take(); u.AsOf.Before(requestedAt) {
		t.Errorf("%+v after the response", u)
	}
	if len(sub.progress.waitingSubs) != 0 {
		t.Error("the watcher still waits for a response")
	}
}

// TestProgressAlreadyReached: a request for progress up to a revision that is already complete returns an update,
// once.
func TestProgressAlreadyReached(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newTestWatcher(t, 3, 1000, 500)
		if _, send, err := w.nextUpdate(); send || err != nil {
			t.Fatal(send, err)
		}
		w.requestProgress(400)
		select {
		case <-w.wake:
		case <-time.After(time.Second):
			t.Fatal("the consumer was not woken")
		}
		if u, send, err := w.nextUpdate(); !send || err != nil || u.Revision != 500 {
			t.Errorf("%+v, %v, %v; want an update at 500", u, send, err)
		}
		if _, send, _ := w.nextUpdate(); send {
			t.Error("there is a second update")
		}
	})
}

// TestSegment: a slice of a segment never splits a revision, and its size is the sum of its events' sizes.
func TestSegment(t *testing.T) {
	var events []*Event
	for i, rev := range []uint64{1, 2, 2, 2, 3, 5} {
		events = append(events, &Event{KV: KeyValue{Key: strings.Repeat("k", i), ModRevision: rev}})
	}
	s := newSegment(events)

	for _, c := range []struct {
		from int
		upTo uint64
		want int
	}{{0, 0, 0}, {0, 1, 1}, {0, 2, 4}, {0, 4, 5}, {0, 9, 6}, {1, 1, 0}, {1, 2, 3}, {5, 9, 1}} {
		rest := s.slice(c.from, len(events))
		n := rest.countUpTo(c.upTo)
		if n != c.want {
			t.Errorf("from %d up to %d: %d, want %d", c.from, c.upTo, n, c.want)
		}

		bytes := 0
		for _, e := range rest.events[:n] {
			bytes += e.size()
		}
		if got := rest.slice(0, n).byteSize(); got != bytes {
			t.Errorf("%d events are %d bytes, want %d", n, got, bytes)
		}
	}
}

// TestWatchesMerge: two watches, one of which sees only some events, return all of theirs in the order of revisions.
// They never divide a revision, in whatever order the events arrive and are taken.
func TestWatchesMerge(t *testing.T) {
	const shards, revisions = 3, 5000
	rng := seeded.Rand(t)
	full, filtered := newTestWatcher(t, shards, 1<<30, 0), newTestWatcher(t, shards, 1<<30, 0)
	filtered.client = full.client
	var want, got [2][]*Event

	take := func(i int, w *watcher) {
		for {
			u, send, err := w.nextUpdate()
			if err != nil {
				t.Fatal(err)
			}
			if !send {
				return
			}
			if n := len(got[i]); n > 0 && len(u.Events) > 0 && got[i][n-1].KV.ModRevision == u.Events[0].KV.ModRevision {
				t.Fatalf("revision %d is divided", u.Events[0].KV.ModRevision)
			}
			got[i] = append(got[i], u.Events...)
		}
	}

	for rev := uint64(1); rev <= revisions; {
		var pushed [shards][2][]*Event // indexed by shard and watch
		for range 1 + rng.IntN(400) {
			for sh := range pushed {
				for range rng.IntN(3) {
					e := &Event{KV: KeyValue{ModRevision: rev}}
					pushed[sh][0], want[0] = append(pushed[sh][0], e), append(want[0], e)
					if rev%100 < 50 {
						pushed[sh][1], want[1] = append(pushed[sh][1], e), append(want[1], e)
					}
				}
			}
			rev++
		}

		for _, sh := range rng.Perm(shards) {
			for i, w := range []*watcher{full, filtered} {
				var segments []eventSegment
				if events := pushed[sh][i]; len(events) > 0 {
					segments = append(segments, newSegment(events))
				}
				w.parts[sh].sub.push(segments, rev-1)
				if rng.IntN(2) == 0 {
					take(i, w)
				}
			}
		}
	}

	for i, w := range []*watcher{full, filtered} {
		take(i, w)
		if !slices.Equal(got[i], want[i]) {
			t.Errorf("watch %d returned %d events, want %d, or in another order", i, len(got[i]), len(want[i]))
		}
	}
}

// TestPartialRevision: if the events of a revision arrive in several messages, none is returned before all have
// arrived. If the watch at the node ends in between, they are dropped, because they come again.
func TestPartialRevision(t *testing.T) {
	w := newTestWatcher(t, 1, 1000, 500)
	sub := w.parts[0].sub
	half := func(key string) []eventSegment {
		return []eventSegment{newSegment([]*Event{{KV: KeyValue{Key: key, ModRevision: 600}}})}
	}

	sub.push(append(newEventSegments(550, 10), half("a")...), 599)
	u, send, err := w.nextUpdate()
	if !send || err != nil || len(u.Events) != 1 || u.Revision != 599 {
		t.Fatalf("%+v, %v, %v; want one event, up to 599", u, send, err)
	}

	sub.push(half("b"), 599)
	sub.markEnded(cluster.LocalOutcome(cluster.ErrConnBroken, nil, false))
	if p := w.parts[0]; len(p.pending) != 0 || w.pendingBytes != 0 || p.receivedUpTo != 599 {
		t.Fatalf("after the end %d segments of %d bytes wait, complete up to %d", len(p.pending), w.pendingBytes, p.receivedUpTo)
	}

	w.mu.Lock() // the client's catchUps may use the watcher
	w.parts[0].sub, w.parts[0].state = sub, partJoined
	w.mu.Unlock()
	sub.push(append(half("a"), half("b")...), 600)
	u, send, err = w.nextUpdate()
	if !send || err != nil || len(u.Events) != 2 || u.Revision != 600 {
		t.Errorf("%+v, %v, %v; want both events of 600", u, send, err)
	}
}

// TestLargeRevision: the events of a revision are returned together, even if they exceed the buffer.
func TestLargeRevision(t *testing.T) {
	w := newTestWatcher(t, 1, 1, 500)
	sub := w.parts[0].sub
	sub.push(newEventSegments(600, 5000), 599)
	if w.parts[0].sub != sub {
		t.Fatal("the watch is paused in the middle of a revision")
	}
	sub.push(newEventSegments(600, 5000), 600)
	if u, send, err := w.nextUpdate(); !send || err != nil || len(u.Events) != 2 {
		t.Errorf("%+v, %v, %v; want both events of 600", u, send, err)
	}
	if p := w.parts[0]; w.pendingBytes != 0 || p.state == partPaused {
		t.Errorf("nothing waits (%d bytes), and the part is paused: %v", w.pendingBytes, p.state == partPaused)
	}
}

// TestBufferQuota: a watch whose backlog exceeds the quota pauses without failing, and frees the quota when it catches up.
func TestBufferQuota(t *testing.T) {
	w := newTestWatcher(t, 1, defaultWatchBuffer, 500)
	charged := 0
	w.opts.resizeQuota = func(bytes int) bool {
		if bytes > 2500 {
			return false
		}
		charged = bytes
		return true
	}

	part := w.parts[0]
	for _, rev := range []uint64{600, 700, 800} {
		part.sub.push(newEventSegments(rev, 800), rev)
	}
	if part.state != partPaused {
		t.Errorf("the part has state %d, want paused", part.state)
	}

	if u, _, err := w.nextUpdate(); len(u.Events) != 2 {
		t.Errorf("got %d events and error %v, want the 2 events within the quota", len(u.Events), err)
	}
	if part.receivedUpTo != 700 {
		t.Errorf("the part resumes after revision %d, want 700", part.receivedUpTo)
	}
	if charged != 0 {
		t.Errorf("%d bytes are charged after the update, want 0", charged)
	}
	if part.state != partUnsubscribed {
		t.Errorf("the part has state %d after the update, want it to subscribe again", part.state)
	}
}
