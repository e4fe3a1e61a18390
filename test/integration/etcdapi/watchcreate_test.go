package etcdapi

import (
	"bytes"
	"context"
	"net"
	"slices"
	"strconv"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/gateway/etcd"
)

// TestWatchRejected: invalid watches are rejected with etcd's errors, and the stream continues.
func TestWatchRejected(t *testing.T) {
	w := openWatches(t.Context(), t, Start(t, Options{}).Conn)
	if resp := w.create(&etcdpb.WatchCreateRequest{Key: []byte("a"), WatchId: 7}); resp.WatchId != 7 || resp.Canceled {
		t.Fatalf("a watch with the chosen id 7 got the response %v", resp)
	}

	for name, c := range map[string]struct {
		req  *etcdpb.WatchCreateRequest
		want string
	}{
		"id twice":          {&etcdpb.WatchCreateRequest{Key: []byte("b"), WatchId: 7}, "mvcc: duplicate watch ID provided on the WatchStream"},
		"empty range":       {&etcdpb.WatchCreateRequest{Key: []byte("b"), RangeEnd: []byte("a")}, "mvcc: watcher range is empty"},
		"negative revision": {&etcdpb.WatchCreateRequest{Key: []byte("b"), StartRevision: -1}, "etcdserver: mvcc: required revision has been compacted"},
		"long key": {&etcdpb.WatchCreateRequest{Key: bytes.Repeat([]byte("k"), server.MaxKeyBytes)},
			"rpc error: code = InvalidArgument desc = etcdserver: request is too large"},
	} {
		if resp := w.create(c.req); !resp.Canceled || resp.WatchId != -1 || resp.CancelReason != c.want {
			t.Errorf("%s: answered with %v, want %q", name, resp, c.want)
		}
	}

	for want := range int64(2) {
		if resp := w.create(&etcdpb.WatchCreateRequest{Key: []byte("a")}); resp.WatchId != want || resp.Canceled {
			t.Errorf("watch %d got the response %v", want, resp)
		}
	}
}

// TestPipelinedWatchRequests: requests that do not wait for their responses take effect in order, whether or not they need a read.
func TestPipelinedWatchRequests(t *testing.T) {
	w := openWatches(t.Context(), t, Start(t, Options{}).Conn)
	const watches = 600
	for id := range int64(watches) {
		for _, create := range []*etcdpb.WatchCreateRequest{{Key: []byte("a"), WatchId: id + 1}, {StartRevision: -1}} {
			w.send(&etcdpb.WatchRequest{RequestUnion: &etcdpb.WatchRequest_CreateRequest{CreateRequest: create}})
		}
	}
	w.send(&etcdpb.WatchRequest{RequestUnion: &etcdpb.WatchRequest_CancelRequest{CancelRequest: &etcdpb.WatchCancelRequest{WatchId: watches}}})

	for id := range int64(watches) {
		for _, want := range []int64{id + 1, -1} {
			if resp := w.next(); !resp.Created || resp.WatchId != want {
				t.Fatalf("got %v out of order, want the response for watch %d", resp, want)
			}
		}
	}
	if resp := w.next(); !resp.Canceled || resp.WatchId != watches {
		t.Errorf("got %v, want the last watch to be canceled", resp)
	}
}

// TestWatchFilters: a watch leaves out the kinds of events that its filters name.
func TestWatchFilters(t *testing.T) {
	n := Start(t, Options{})
	w := openWatches(t.Context(), t, n.Conn)
	const noPut, noDelete = etcdpb.WatchCreateRequest_NOPUT, etcdpb.WatchCreateRequest_NODELETE
	first := n.put(t, "k", "1")
	if _, err := n.KV.DeleteRange(t.Context(), &etcdpb.DeleteRangeRequest{Key: []byte("k")}); err != nil {
		t.Fatal(err)
	}

	for id, c := range []struct {
		filters []etcdpb.WatchCreateRequest_FilterType
		want    []string
	}{
		{[]etcdpb.WatchCreateRequest_FilterType{noPut, noDelete}, nil},
		{[]etcdpb.WatchCreateRequest_FilterType{noPut}, []string{"delete k"}},
		{[]etcdpb.WatchCreateRequest_FilterType{noDelete}, []string{"put k=1"}},
	} {
		w.create(&etcdpb.WatchCreateRequest{Key: []byte("k"), StartRevision: first, Filters: c.filters})
		if got := w.nextEvents(int64(id), len(c.want)); !slices.Equal(got, c.want) {
			t.Errorf("with the filters %v, the watch returned %q, want %q", c.filters, got, c.want)
		}
	}
}

// TestWatchFromFutureRevision: a watch with a future start revision is created immediately, and omits events before that
// revision.
func TestWatchFromFutureRevision(t *testing.T) {
	t.Parallel()
	n := Start(t, Options{})
	n.put(t, "k", "old")

	var w *watchConn
	start, now := int64(0), int64(0)
	for ahead := 300 * time.Millisecond; now >= start; ahead *= 4 { // until the watch is created before its start revision
		w = openWatches(t.Context(), t, n.Conn)
		start = int64(client.RevisionAt(time.Now().Add(ahead)))
		resp := w.create(&etcdpb.WatchCreateRequest{Key: []byte("k"), StartRevision: start})
		now = resp.Header.Revision
		if resp.Canceled || ahead > watchWait {
			t.Fatalf("a watch that starts at %d got the response %v", start, resp)
		}
	}

	var last int64
	for last < start {
		last = n.put(t, "k", "new")
	}
	if resp := w.next(); len(resp.Events) == 0 || resp.Events[0].Kv.ModRevision != last {
		t.Errorf("the watch starts at revision %d, and the first write after that has %d, but it returned %v", start, last, resp)
	}
}

// TestWatchCompacted: a watch from a revision that was compacted, in its keyspace or in its shard, is created and then
// ends with the oldest revision that can be watched.
func TestWatchCompacted(t *testing.T) {
	n := Start(t, Options{})
	w := openWatches(t.Context(), t, n.Conn)
	first := n.put(t, "k", "1")
	second := n.put(t, "k", "2")
	cl := n.Client(t)
	compactedKey := "{etcd/" + etcd.DefaultKeyspace + "/1}afloor"
	if _, err := cl.Put(t.Context(), compactedKey, strconv.AppendInt(nil, second, 10), client.AllowReserved()); err != nil {
		t.Fatal(err)
	}

	const chosen = 100
	check := func(start, want int64) {
		t.Helper()
		id := w.create(&etcdpb.WatchCreateRequest{Key: []byte("k"), StartRevision: start}).WatchId
		end := w.next()
		if end.WatchId != id || !end.Canceled || end.CompactRevision < want {
			t.Errorf("a watch from revision %d ended with %v, want CompactRevision %d", start, end, want)
		}

		w.create(&etcdpb.WatchCreateRequest{Key: []byte("k"), StartRevision: end.CompactRevision, WatchId: chosen})
		last := n.put(t, "k", "3")
		for got := int64(0); got < last; {
			resp := w.next()
			if len(resp.Events) == 0 {
				t.Fatalf("the watch from revision %d returned %v", end.CompactRevision, resp)
			}
			got = resp.Events[len(resp.Events)-1].Kv.ModRevision
		}

		w.send(&etcdpb.WatchRequest{RequestUnion: &etcdpb.WatchRequest_CancelRequest{CancelRequest: &etcdpb.WatchCancelRequest{WatchId: chosen}}})
		if end := w.next(); !end.Canceled {
			t.Fatalf("the cancelled watch ended with %v", end)
		}
	}

	check(first, second)
	third := n.put(t, "k", "4")
	if _, err := cl.Admin().Compact(t.Context(), client.Compaction{Before: uint64(third)}); err != nil {
		t.Fatal(err)
	}
	check(second, third)
}

// connectWithoutLeader returns a connection to a port that has a cluster map, but cannot reach the leader of any shard.
func connectWithoutLeader(t *testing.T) *Conn {
	t.Helper()
	unserved, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = unserved.Close() })
	dial := func(ctx context.Context, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "tcp", unserved.Addr().String())
	}
	return Start(t, Options{ChangeNode: func(cfg *server.Config) { cfg.Dial = dial }}).Conn
}

// TestWatchWithoutLeader: if a client requires a leader, its stream ends when there is none, so that the client tries
// another node. Other streams wait.
func TestWatchWithoutLeader(t *testing.T) {
	t.Parallel()
	c := connectWithoutLeader(t)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	waiting := openWatches(ctx, t, c)
	request := &etcdpb.WatchRequest{RequestUnion: &etcdpb.WatchRequest_CreateRequest{CreateRequest: &etcdpb.WatchCreateRequest{Key: []byte("k")}}}
	waiting.send(request)

	other := openWatches(metadata.AppendToOutgoingContext(ctx, "hasleader", "true"), t, c)
	select {
	case err := <-other.ended:
		if status.Code(err) != codes.Unavailable || status.Convert(err).Message() != "etcdserver: no leader" {
			t.Errorf("the stream ends with %v", err)
		}
	case <-time.After(watchWait):
		t.Error("the stream does not end")
	}

	select {
	case err := <-waiting.ended:
		t.Errorf("the stream of a client that does not require a leader ended with %v", err)
	default:
	}
}
