package etcdapi

import (
	"bufio"
	"context"
	"fmt"
	"iter"
	"math/rand/v2"
	"net/http"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/test/harness/seeded"
	"github.com/kvd-io/kvd/test/integration/sim"
)

var progressRequest = &etcdpb.WatchRequest{RequestUnion: &etcdpb.WatchRequest_ProgressRequest{ProgressRequest: &etcdpb.WatchProgressRequest{}}}

// TestWatchProgress: a client can request a progress notification, which covers all watches of the stream.
func TestWatchProgress(t *testing.T) {
	n := Start(t, Options{})
	w := openWatches(t.Context(), t, n.Conn)
	w.create(&etcdpb.WatchCreateRequest{Key: []byte("a")})
	w.create(&etcdpb.WatchCreateRequest{Key: []byte("b")})
	for range 3 {
		last := n.put(t, "c", "unwatched")
		w.send(progressRequest)
		if resp := w.next(); len(resp.Events) > 0 || resp.Created || resp.Canceled || resp.WatchId != -1 || resp.Header.Revision < last {
			t.Errorf("after a write at revision %d, the progress is %v", last, resp)
		}
	}
}

// TestWatchProgressNotify: an idle watch with ProgressNotify sends progress by itself.
func TestWatchProgressNotify(t *testing.T) {
	runInVirtualTime(t, func(t *testing.T, n *Node) {
		w := openWatches(t.Context(), t, n.Conn)
		w.create(&etcdpb.WatchCreateRequest{Key: []byte("a")})
		id := w.create(&etcdpb.WatchCreateRequest{Key: []byte("b"), ProgressNotify: true}).WatchId
		last := n.put(t, "c", "unwatched")
		for progress := int64(0); progress < last; { // progress from before the write may come first
			resp := w.next()
			progress = resp.Header.Revision
			if len(resp.Events) > 0 || resp.WatchId != id {
				t.Fatalf("after a write at revision %d, the progress is %v", last, resp)
			}
		}
	})
}

// TestNoProgressBeforeStart: a watch with a future start revision sends no progress, because its client would then
// continue from a lower revision.
func TestNoProgressBeforeStart(t *testing.T) {
	n := Start(t, Options{})
	w := openWatches(t.Context(), t, n.Conn)
	start := int64(client.RevisionAt(time.Now().Add(time.Hour)))
	later := w.create(&etcdpb.WatchCreateRequest{Key: []byte("a"), StartRevision: start}).WatchId
	now := w.create(&etcdpb.WatchCreateRequest{Key: []byte("b")}).WatchId
	for range 3 {
		n.put(t, "c", "unwatched")
		w.send(progressRequest)
		if resp := w.next(); resp.WatchId != now {
			t.Errorf("watch %d starts at revision %d, but the progress is %v", later, start, resp)
		}
	}
}

// TestReadAfterProgress: a read after a progress message does not have a lower revision, even while other shards have
// many writes.
func TestReadAfterProgress(t *testing.T) {
	n := Start(t, Options{})
	w := openWatches(t.Context(), t, n.Conn)
	w.create(&etcdpb.WatchCreateRequest{Key: []byte("a")})

	cl := n.Client(t)
	from, err := cl.Put(t.Context(), "elsewhere", nil)
	if err != nil {
		t.Fatal(err)
	}
	next, stop := iter.Pull2(cl.Watch(t.Context(), client.Prefix("elsewhere"), client.FromRevision(from.Revision)))
	defer stop()

	for i := range 20 {
		if _, err, _ := next(); err != nil { // an update of all shards, which now have the same closed revision
			t.Fatal(err)
		}
		w.send(progressRequest)
		progress := w.next().Header.Revision
		read, err := n.KV.Range(t.Context(), &etcdpb.RangeRequest{Key: []byte("a")})
		if err != nil {
			t.Fatal(err)
		}
		if read.Header.Revision < progress {
			t.Errorf("a read has revision %d after progress at %d", read.Header.Revision, progress)
		}

		if _, err := cl.Put(t.Context(), fmt.Sprintf("elsewhere/%d", i), nil); err != nil {
			t.Fatal(err)
		}
	}
}

// TestResumeIdleWatch: a watch without events can be resumed after a failure, even if the history since its start was
// compacted. Clients such as clientv3 resume after the last revision that they have received, which may come from a
// progress notification.
func TestResumeIdleWatch(t *testing.T) { synctest.Test(t, testResumeIdleWatch) }

func testResumeIdleWatch(t *testing.T) {
	retention := shard.DefaultRetention
	retention.History = time.Second
	c := sim.Start(t, sim.Config{Nodes: 1, Shards: 4, Etcd: true, Retention: retention})
	defer c.Close()
	c.WaitReady(readyWait, c.Names()...)
	n := &Node{Conn: &Conn{c.ConnectEtcd("app")[0]}}

	ctx, fail := context.WithCancel(t.Context())
	defer fail()
	w := openWatches(ctx, t, n.Conn)
	next := w.create(&etcdpb.WatchCreateRequest{Key: []byte("k")}).Header.Revision
	last := n.put(t, "other", "")
	for next <= last {
		resp := w.next()
		if resp.WatchId != 0 || len(resp.Events) > 0 || resp.Canceled {
			t.Fatalf("an idle watch returned %v", resp)
		}
		next = resp.Header.Revision + 1
	}

	if _, err := n.KV.Compact(t.Context(), &etcdpb.CompactionRequest{Revision: last}); err != nil {
		t.Fatal(err)
	}
	if _, err := c.Connect("admin", client.Config{}).Admin().Compact(t.Context(), client.Compaction{Before: uint64(last)}); err != nil {
		t.Fatal(err)
	}

	fail()
	n.put(t, "k", "v")
	w = openWatches(t.Context(), t, n.Conn)
	w.create(&etcdpb.WatchCreateRequest{Key: []byte("k"), StartRevision: next})
	if got := w.nextEvents(0, 1); got[0] != "put k=v" {
		t.Errorf("the resumed watch returned %q", got)
	}
}

// TestProgressSkipsNothing: a client can resume a watch after any message, from the last event or progress, as clientv3
// does. It then misses no event, and gets none twice.
func TestProgressSkipsNothing(t *testing.T) {
	t.Parallel()
	const watches, writes = 4, 400
	n := Start(t, Options{})
	rng := rand.New(rand.NewPCG(seeded.Seed(t), 1))
	first := n.put(t, "begin", "")
	w := openWatches(t.Context(), t, n.Conn)
	next := make([]int64, watches) // revision from which the client would resume each watch
	for i := range next {
		w.create(&etcdpb.WatchCreateRequest{Key: fmt.Appendf(nil, "%d/", i), RangeEnd: fmt.Appendf(nil, "%d0", i), StartRevision: first})
	}

	keys := make([]string, writes)
	for i := range keys {
		keys[i] = fmt.Sprintf("%d/%d", rng.IntN(watches), i)
	}
	var writing sync.WaitGroup
	defer writing.Wait()
	writing.Go(func() {
		for i, key := range keys {
			if _, err := n.KV.Put(t.Context(), &etcdpb.PutRequest{Key: []byte(key)}); err != nil {
				t.Error(err)
				return
			}
			if i%7 == 0 {
				if err := w.stream.Send(progressRequest); err != nil {
					t.Error(err)
					return
				}
			}
		}
	})

	got := make(map[string]bool)
	for len(got) < writes {
		resp := w.next()
		for _, e := range resp.Events {
			key := string(e.Kv.Key)
			if got[key] || e.Kv.ModRevision < next[resp.WatchId] || !strings.HasPrefix(key, fmt.Sprintf("%d/", resp.WatchId)) {
				t.Fatalf("watch %d returned %s at revision %d, but the client would resume at %d", resp.WatchId, key, e.Kv.ModRevision, next[resp.WatchId])
			}
			got[key], next[resp.WatchId] = true, e.Kv.ModRevision+1
		}
		if len(resp.Events) > 0 {
			continue
		}

		for i := range next {
			if resp.WatchId != -1 && resp.WatchId != int64(i) {
				continue
			}
			if resp.Header.Revision+1 < next[i] {
				t.Fatalf("progress %v would resume watch %d before revision %d", resp, i, next[i])
			}
			next[i] = resp.Header.Revision + 1
		}
	}
}

// TestIdleJSONWatch: a watch over JSON is never silent for a minute, after which proxies would cut it, even if nothing is written.
func TestIdleJSONWatch(t *testing.T) {
	runInVirtualTime(t, func(t *testing.T, n *Node) {
		req, err := http.NewRequestWithContext(t.Context(), http.MethodPost, "http://"+n.EtcdAddr+"/v3/watch",
			strings.NewReader(`{"create_request":{"key":"aw=="}}`))
		if err != nil {
			t.Fatal(err)
		}
		resp, err := n.HTTP.Do(req)
		if err != nil {
			t.Fatal(err)
		}
		defer resp.Body.Close()

		cut := time.AfterFunc(time.Minute, func() { resp.Body.Close() })
		defer cut.Stop()
		lines := bufio.NewScanner(resp.Body)
		for i := range 10 {
			if !lines.Scan() {
				t.Fatalf("the watch was silent for a minute after %d messages: %v", i, lines.Err())
			}
			cut.Reset(time.Minute)
		}
	})
}
