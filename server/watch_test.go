package server_test

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/shard/hlc"
	"github.com/kvd-io/kvd/test/harness/poll"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// watchClient is a stream of watches, as a client has it.
type watchClient struct {
	t      *testing.T
	stream grpc.BidiStreamingClient[kvdpb.WatchRequest, kvdpb.WatchResponse]
	shard  uint32
}

func openWatchClient(t *testing.T, kv kvdpb.KVClient, shard uint32) *watchClient {
	t.Helper()
	stream, err := kv.Watch(testContext(t), grpc.MaxCallRecvMsgSize(server.MaxMessageBytes))
	if err != nil {
		t.Fatal(err)
	}
	return &watchClient{t, stream, shard}
}

func (w *watchClient) send(req *kvdpb.WatchRequest) {
	w.t.Helper()
	if req.Header == nil {
		req.Header = &kvdpb.Header{Shard: w.shard}
	}
	if err := w.stream.Send(req); err != nil {
		w.t.Fatal(err)
	}
}

func (w *watchClient) createWatch(c *kvdpb.WatchCreate) {
	w.t.Helper()
	w.send(&kvdpb.WatchRequest{Request: &kvdpb.WatchRequest_Create{Create: c}})
}

// receiveUntil returns the first message that satisfies match. description names that message in errors.
func (w *watchClient) receiveUntil(description string, match func(*kvdpb.WatchResponse) bool) *kvdpb.WatchResponse {
	w.t.Helper()
	for {
		resp, err := w.stream.Recv()
		if err != nil {
			w.t.Fatalf("waiting for %s: %v", description, err)
		}
		if match(resp) {
			return resp
		}
		if len(resp.Ended) > 0 || len(resp.Events) > 0 {
			w.t.Fatalf("waiting for %s: %v", description, resp)
		}
	}
}

func (w *watchClient) awaitJoined(id uint64) {
	w.t.Helper()
	w.receiveUntil("the watch to join", func(r *kvdpb.WatchResponse) bool { return slices.Contains(r.Joined, id) })
}

func (w *watchClient) receiveEvents() []*kvdpb.WatchEvent {
	w.t.Helper()
	return w.receiveUntil("events", func(r *kvdpb.WatchResponse) bool { return len(r.Events) > 0 }).Events
}

func (w *watchClient) awaitEnded(id uint64, reason kvdpb.Reason) {
	w.t.Helper()
	r := w.receiveUntil("the end", func(r *kvdpb.WatchResponse) bool { return len(r.Ended) > 0 })
	if !slices.Equal(r.Ended, []uint64{id}) || r.Error.GetReason() != reason {
		w.t.Fatalf("ended: %v, %v; want %d, %v", r.Ended, r.Error, id, reason)
	}
}

// startClusterWithWatch starts a node, and a watch of a shard.
func startClusterWithWatch(t *testing.T) (*cluster, *watchClient) {
	t.Helper()
	c := startCluster(t, 1)
	resp, err := c.kvClient("n1").Put(testContext(t), putReq("k", "v"))
	if err != nil {
		t.Fatal(err)
	}
	w := openWatchClient(t, c.kvClient("n1"), resp.Header.Shard)
	w.createWatch(&kvdpb.WatchCreate{Watch: 1})
	w.awaitJoined(1)
	return c, w
}

// TestWatch goes through a stream's requests.
func TestWatch(t *testing.T) {
	c := startCluster(t, 1)
	kv := c.kvClient("n1")
	put := func(key, value string) *kvdpb.PutResponse {
		t.Helper()
		resp, err := kv.Put(testContext(t), putReq(key, value))
		if err != nil {
			t.Fatal(err)
		}
		return resp
	}
	first := put("{w}a", "1")
	w := openWatchClient(t, kv, first.Header.Shard)
	span := func(id uint64, start, end string) *kvdpb.WatchCreate {
		return &kvdpb.WatchCreate{Watch: id, Start: []byte(start), End: []byte(end)}
	}

	// Two watches have one key, and the third has a range. An event comes once, for all watches that want it.
	w.createWatch(span(1, "{w}a", "{w}a\x00"))
	w.awaitJoined(1)
	two := span(2, "{w}a", "{w}a\x00")
	two.NoDeletes = true
	w.createWatch(two)
	w.awaitJoined(2)
	three := span(3, "{w}", "{w~")
	three.Prev, three.After = true, first.Revision-1
	w.createWatch(three)
	caught := w.receiveEvents()
	if len(caught) != 1 || !slices.Equal(caught[0].Watches, []uint64{3}) || caught[0].Kv.ModRevision != first.Revision || caught[0].Prev != nil {
		t.Fatalf("caught up with %v", caught)
	}
	w.awaitJoined(3)

	second := put("{w}a", "2")
	e := w.receiveEvents()
	slices.Sort(e[0].Watches)
	if len(e) != 1 || !slices.Equal(e[0].Watches, []uint64{1, 2, 3}) || e[0].Kv.ModRevision != second.Revision || string(e[0].Prev.GetValue()) != "1" {
		t.Fatalf("a put: %v", e)
	}

	if _, err := kv.Delete(testContext(t), &kvdpb.DeleteRequest{Op: &kvdpb.DeleteOp{Key: []byte("{w}a")}}); err != nil {
		t.Fatal(err)
	}
	e = w.receiveEvents()
	if len(e) != 1 || len(e[0].Watches) != 2 || !e[0].Deleted || string(e[0].Prev.GetValue()) != "2" {
		t.Fatalf("a deletion: %v", e)
	}

	// A cancelled watch gets no more events, but the others do.
	w.send(&kvdpb.WatchRequest{Request: &kvdpb.WatchRequest_Cancel{Cancel: &kvdpb.WatchCancel{Watch: 1}}})
	w.send(&kvdpb.WatchRequest{Request: &kvdpb.WatchRequest_Advance{Advance: &kvdpb.WatchAdvance{Id: 1}}})
	advanced := w.receiveUntil("the present", func(r *kvdpb.WatchResponse) bool { return r.Advanced == 1 })
	if advanced.Complete <= second.Revision {
		t.Errorf("complete up to %d, after %d", advanced.Complete, second.Revision)
	}
	third := put("{w}a", "3")
	if third.Revision <= advanced.Complete {
		t.Errorf("a write at %d, though all was said to be complete up to %d", third.Revision, advanced.Complete)
	}
	e = w.receiveEvents()
	if len(e) != 1 || slices.Contains(e[0].Watches, 1) {
		t.Errorf("after cancelling 1: %v", e)
	}

	// A mistake in one watch ends only that watch.
	for id, invalid := range map[uint64]*kvdpb.WatchCreate{
		10: {NoPuts: true, NoDeletes: true},
		11: {After: 1 << 52},
		12: {Start: make([]byte, 5000)},
		2:  {},
	} {
		invalid.Watch = id
		w.createWatch(invalid)
		want := map[uint64]kvdpb.Reason{11: kvdpb.Reason_REASON_REVISION_AHEAD, 12: kvdpb.Reason_REASON_KEY_TOO_LARGE}[id]
		if want == 0 {
			want = kvdpb.Reason_REASON_INVALID
		}
		w.awaitEnded(id, want)
	}

	w.send(&kvdpb.WatchRequest{Header: &kvdpb.Header{Shard: 99}, Request: &kvdpb.WatchRequest_Create{Create: span(20, "a", "")}})
	w.awaitEnded(20, kvdpb.Reason_REASON_UNKNOWN_SHARD)
	put("{w}b", "4")
	e = w.receiveEvents()
	if len(e) != 1 || !slices.Equal(e[0].Watches, []uint64{3}) {
		t.Errorf("in the end: %v", e)
	}

	if err := w.stream.CloseSend(); err != nil {
		t.Fatal(err)
	}
	if _, err := w.stream.Recv(); err == nil {
		t.Error("the stream goes on after its end")
	}
}

// TestWatchProgressAheadOfClock: a client may request progress up to a revision that the node has not seen yet. The
// response comes once the node has seen that revision. If the request were dropped, the watch would stall.
func TestWatchProgressAheadOfClock(t *testing.T) {
	_, w := startClusterWithWatch(t)
	ahead := revision.FromTime(time.Now().Add(hlc.MaxAhead + 300*time.Millisecond))
	w.send(&kvdpb.WatchRequest{Request: &kvdpb.WatchRequest_Advance{Advance: &kvdpb.WatchAdvance{Id: 1, Revision: ahead}}})
	r := w.receiveUntil("what is ahead", func(r *kvdpb.WatchResponse) bool { return r.Advanced == 1 })
	if r.Complete < ahead {
		t.Errorf("complete up to %d, want %d", r.Complete, ahead)
	}
}

// TestWatchEventsAreSplitIntoMessages: events for very many watches are split into several messages, also within a revision.
func TestWatchEventsAreSplitIntoMessages(t *testing.T) {
	const all, keys = 6000, 1000 // there are `all` watches of all keys, and one more for every other key
	c := startCluster(t, 1)
	kv := c.kvClient("n1")
	var last *kvdpb.PutResponse
	for i := range keys {
		var err error
		last, err = kv.Put(testContext(t), putReq(fmt.Sprintf("{w}%04d", i), ""))
		if err != nil {
			t.Fatal(err)
		}
	}

	w := openWatchClient(t, kv, last.Header.Shard)
	for i := range uint64(all) {
		w.createWatch(&kvdpb.WatchCreate{Watch: 1 + i, Start: []byte("{w}"), End: []byte("{w~"), After: last.Revision})
	}
	for i := range uint64(keys / 2) {
		key := fmt.Sprintf("{w}%04d", 2*i)
		w.createWatch(&kvdpb.WatchCreate{Watch: 1 + all + i, Start: []byte(key), End: []byte(key + "\x00"), After: last.Revision})
	}
	for joined := 0; joined < all+keys/2; {
		joined += len(w.receiveUntil("the watches to join", func(r *kvdpb.WatchResponse) bool { return len(r.Joined) > 0 }).Joined)
	}

	resp, err := kv.DeleteRange(testContext(t), &kvdpb.DeleteRangeRequest{Header: &kvdpb.Header{Shard: w.shard}, Start: []byte("{w}"), End: []byte("{w~")})
	if err != nil {
		t.Fatal(err)
	}

	messages, delivered := 0, 0
	for delivered < all*keys+keys/2 {
		r := w.receiveUntil("events", func(r *kvdpb.WatchResponse) bool { return len(r.Events) > 0 })
		messages++
		ids := 0
		for _, e := range r.Events {
			if len(e.Watches) > 0 {
				ids = len(e.Watches)
			}
			delivered += ids
			if ids == 0 {
				t.Fatal("an event has no watch")
			}
		}
		if rest := delivered < all*keys+keys/2; rest != (r.Complete < resp.Revision) {
			t.Fatalf("after %d events complete up to %d, the deletion is at %d", delivered, r.Complete, resp.Revision)
		}
	}

	if messages < 2 {
		t.Errorf("all in %d message", messages)
	}
}

// TestWatchesOfOtherKeysGoOn: a prepared transaction whose other shard has no majority delays only watches of keys that it
// may write. Once it is executed, its write is sent before later ones.
func TestWatchesOfOtherKeysGoOn(t *testing.T) {
	c := startCluster(t, 1)
	kv := c.kvClient("n1")
	put := func(key, value string) *kvdpb.ResponseHeader {
		t.Helper()
		resp, err := kv.Put(testContext(t), putReq(key, value))
		if err != nil {
			t.Fatal(err)
		}
		return resp.Header
	}

	shard := put("{w}far/1", "0").Shard
	begin := func(start, end string) *watchClient {
		w := openWatchClient(t, kv, shard)
		w.createWatch(&kvdpb.WatchCreate{Watch: 1, Start: []byte(start), End: []byte(end)})
		return w
	}
	near, far := begin("{w}near/", "{w}near0"), begin("{w}far/", "{w}far0")
	near.awaitJoined(1)
	far.awaitJoined(1)

	resolve, err := server.PrepareStuck(testContext(t), c.nodes["n1"], shard, "{w}near/1")
	if err != nil {
		t.Fatal(err)
	}
	time.Sleep(2 * time.Millisecond) // revisions are times, and the transaction needs one of its own before the next put
	put("{w}near/2", "")

	check := func(w *watchClient, value string) {
		t.Helper()
		if got := w.receiveEvents(); len(got) != 1 || string(got[0].Kv.Value) != value {
			t.Errorf("want the put of %s, got %v", value, got)
		}
	}
	put("{w}far/1", "1")
	check(far, "1")
	later := begin("{w}far/", "{w}far0")
	later.awaitJoined(1)
	put("{w}far/1", "2")
	check(far, "2")
	check(later, "2")

	late := begin("{w}near/", "{w}near0") // has to wait, but another new watch of the same client does not
	late.createWatch(&kvdpb.WatchCreate{Watch: 2, Start: []byte("{w}far/"), End: []byte("{w}far0")})
	late.awaitJoined(2)
	for _, w := range []*watchClient{far, near} { // near comes last, because its response has to wait
		w.send(&kvdpb.WatchRequest{Request: &kvdpb.WatchRequest_Advance{Advance: &kvdpb.WatchAdvance{Id: 1}}})
	}
	far.receiveUntil("the present", func(r *kvdpb.WatchResponse) bool { return r.Advanced == 1 })

	if err := resolve(); err != nil {
		t.Fatal(err)
	}
	var keys []string
	for len(keys) < 2 {
		for _, e := range near.receiveEvents() {
			keys = append(keys, string(e.Kv.Key))
		}
	}
	if want := []string{"{w}near/1", "{w}near/2"}; !slices.Equal(keys, want) {
		t.Errorf("the watch tells %q, want %q", keys, want)
	}
	late.awaitJoined(1)
}

// TestOneWriteReportsAllShards: after a write to one shard, a client that watches all shards is told that the others are
// complete up to that revision. It need not query each of them after each write.
func TestOneWriteReportsAllShards(t *testing.T) {
	// Use virtual time, which stands still while a disk syncs. In real time, a slow sync could take longer than the node
	// waits for a shard to close the revision.
	synctest.Test(t, func(t *testing.T) {
		c := sim.Start(t, sim.Config{Nodes: 1})
		defer c.Close()
		c.WaitReady(poll.Timeout(), "n1")
		kv := c.KV("n1")

		w := openWatchClient(t, kv, 0)
		shards := []uint32{1, 2}
		for _, id := range shards {
			w.shard = id
			w.createWatch(&kvdpb.WatchCreate{Watch: uint64(id)})
			w.awaitJoined(uint64(id))
		}
		synctest.Wait() // a feed that is still sending Joined does not count as complete

		for range 3 {
			put, err := kv.Put(testContext(t), putReq("k", "v"))
			if err != nil {
				t.Fatal(err)
			}
			if e := w.receiveUntil("the event", func(r *kvdpb.WatchResponse) bool {
				return len(r.Events) > 0
			}); e.Events[0].Kv.ModRevision != put.Revision {
				t.Fatalf("%v, want what was put at %d", e, put.Revision)
			} else if e.AlsoComplete == put.Revision && len(e.Also) == len(shards) {
				continue
			}
			w.receiveUntil("the other shards", func(r *kvdpb.WatchResponse) bool {
				slices.Sort(r.Also)
				return r.AlsoComplete >= put.Revision && slices.Equal(r.Also, shards)
			})
		}
	})
}

// TestOnlyLeaderServesWatches: a node that does not lead the shard, or no longer does, ends its watches and names the
// leader.
func TestOnlyLeaderServesWatches(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startCluster(t, 3)
		c.putAnywhere("k", "v")
		m, err := c.clusterClient("n1").GetMap(testContext(t), &kvdpb.GetMapRequest{})
		if err != nil {
			t.Fatal(err)
		}

		shard, kvs := m.SlotOwners[slot.Of([]byte("k"))], c.kvClients()
		var w *watchClient // a watch on the leader
		var leader string
		eventually(t, func() error {
			leaders := 0
			for name, kv := range kvs {
				candidate := openWatchClient(t, kv, shard)
				if candidate.isServed(&kvdpb.WatchCreate{Watch: 1}) {
					leaders++
					leader = name
					w = candidate
				} else if candidate.isServed(&kvdpb.WatchCreate{Watch: 7, After: 1}) {
					return fmt.Errorf("%s leads by now: %w", name, errNotYet)
				}
			}
			if leaders != 1 {
				return fmt.Errorf("%d nodes lead: %w", leaders, errNotYet)
			}
			return nil
		})

		served := true
		for id := uint64(1); served; id++ { // again, if the preferred leader has taken the shard back meanwhile
			// On a busy host the transfer may time out, which is not what this tests.
			eventually(t, func() error { return c.nodes[leader].HandOver(testContext(t)) })
			w.awaitEnded(id, kvdpb.Reason_REASON_NOT_LEADER)
			served = w.isServed(&kvdpb.WatchCreate{Watch: id + 1})
		}
	})
}

// isServed reports whether the node serves a watch, which it does if it leads the shard. A node that has just lost
// leadership may not know the new leader yet, in which case isServed retries.
func (w *watchClient) isServed(c *kvdpb.WatchCreate) bool {
	w.t.Helper()
	for {
		w.createWatch(c)
		r := w.receiveUntil("an answer", func(r *kvdpb.WatchResponse) bool { return len(r.Joined)+len(r.Events)+len(r.Ended) > 0 })
		if len(r.Ended) == 0 {
			return true
		}
		if !slices.Equal(r.Ended, []uint64{c.Watch}) {
			w.t.Fatalf("ended: %v, want %d", r.Ended, c.Watch)
		}
		switch r.Error.GetReason() {
		case kvdpb.Reason_REASON_NOT_LEADER:
			return false
		case kvdpb.Reason_REASON_UNAVAILABLE:
		default:
			w.t.Fatalf("the watch ends with %v", r.Error)
		}
	}
}

// TestCloseEndsWatches: a node that closes ends the watches, and says that it is stopping.
func TestCloseEndsWatches(t *testing.T) {
	c, w := startClusterWithWatch(t)
	ended := make(chan error, 1)
	go func() {
		_, err := w.stream.Recv()
		ended <- err
	}()
	c.stop("n1")
	wantReason(t, <-ended, kvdpb.Reason_REASON_STOPPING)
}
