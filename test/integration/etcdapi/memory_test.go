package etcdapi

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"runtime"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/test/harness/etcdclient"
	"github.com/kvd-io/kvd/test/harness/pressure"
)

// TestReadsWaitForMemory: without memory, a large read fails as overloaded at its deadline, and a small one succeeds.
func TestReadsWaitForMemory(t *testing.T) {
	t.Parallel()
	n := Start(t, Options{})
	n.put(t, "large", strings.Repeat("v", 100_000))
	pressure.Exhaust(t, n.Kvd.Memory(), memory.GatewayResponses)
	n.put(t, "small", strings.Repeat("v", 10_000))
	n.get(t, &etcdpb.RangeRequest{Key: []byte("small")})

	// With the JSON API only the server has the deadline, so the client cannot time out first on a busy host.
	req, _ := http.NewRequest(http.MethodPost, "http://"+n.EtcdAddr+"/v3/kv/range", strings.NewReader(`{"key":"bGFyZ2U="}`))
	req.Header.Set("Grpc-Timeout", "2S")
	resp, err := n.HTTP.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	if body, _ := io.ReadAll(resp.Body); !strings.Contains(string(body), "etcdserver: too many requests") {
		t.Errorf("got %s: %.100s, want too many requests", resp.Status, body)
	}
}

// TestRangeBeyondBudget: a range that can never fit is rejected with advice, and can be streamed at one revision.
func TestRangeBeyondBudget(t *testing.T) {
	t.Parallel()
	const keys = 18
	// These settings leave a budget of 64 MiB for clients.
	n := Start(t, Options{ChangeNode: func(c *server.Config) {
		c.MaxMemory = 256 << 20
		c.UncheckpointedBytes = (112 << 20) / 3
	}})
	budget := n.Kvd.Memory()
	if got := budget.Limit() >> 20; got != 64 {
		t.Fatalf("got a budget of %d MiB, want 64", got)
	}

	for i := range keys {
		n.put(t, fmt.Sprintf("k%02d", i), strings.Repeat("v", 1<<20))
	}
	req := &etcdpb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l"), Limit: keys - 1}
	_, err := n.KV.Range(t.Context(), req)
	wantError(t, "a range", err, codes.InvalidArgument,
		"kvd: the response exceeds the node's memory budget: read the range in pages (set a limit), or raise --max-memory")

	stream, err := n.KV.RangeStream(t.Context(), req)
	if err != nil {
		t.Fatal(err)
	}

	var last *etcdpb.RangeResponse
	received := 0
	for last.GetHeader() == nil {
		resp, err := stream.Recv()
		if err != nil {
			t.Fatal(err)
		}
		n.put(t, "k15-later", "")
		last = resp.RangeResponse
		for _, kv := range last.Kvs {
			if want := fmt.Sprintf("k%02d", received); string(kv.Key) != want {
				t.Fatalf("got key %s, want %s", kv.Key, want)
			}
			received++
		}
	}

	if got, want := fmt.Sprint(received, last.Count, last.More), fmt.Sprint(keys-1, keys, true); got != want {
		t.Errorf("keys, count and more are %s, want %s", got, want)
	}
	pressure.AwaitReleased(t, budget, "etcd_requests", "etcd_responses")
}

// TestWatchWaitsForMemory: watches that have to wait for memory get each event once, in order, and do not delay others.
func TestWatchWaitsForMemory(t *testing.T) {
	t.Parallel()
	const watches, events = 3, 5
	n := Start(t, Options{})
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	w := openWatches(ctx, t, n.Conn)
	for range watches {
		w.create(&etcdpb.WatchCreateRequest{Key: []byte("k")})
	}

	release := pressure.Exhaust(t, n.Kvd.Memory(), memory.GatewayResponses)
	for range events {
		n.put(t, "k", strings.Repeat("v", 100_000))
	}
	pressure.AwaitWaiter(t, n.Kvd.Memory())

	w.create(&etcdpb.WatchCreateRequest{Key: []byte("small")})
	n.put(t, "small", "v")
	w.nextEvents(watches, 1)

	release()
	var versions [watches]int64
	for slices.Min(versions[:]) < events {
		resp := w.next()
		for _, e := range resp.Events {
			versions[resp.WatchId]++
			if want := versions[resp.WatchId]; e.Kv.Version != want {
				t.Fatalf("watch %d got version %d, want %d", resp.WatchId, e.Kv.Version, want)
			}
		}
	}

	cancel()
	pressure.AwaitReleased(t, n.Kvd.Memory(), "etcd_watches", "etcd_caches", "etcd_responses", "etcd_streams")
}

// TestWatchSize: a watch takes less than 5 KB of heap and stack in the gateway and the node together. The test measures the
// whole process, so it is not parallel.
func TestWatchSize(t *testing.T) {
	const watches, limit = 2000, 5000
	liveBytes := func() int64 {
		var stats runtime.MemStats
		// The second collection empties the pools.
		runtime.GC()
		runtime.GC()
		runtime.ReadMemStats(&stats)
		return int64(stats.HeapAlloc + stats.StackInuse)
	}

	n := Start(t, Options{})
	w := openWatches(t.Context(), t, n.Conn)
	w.create(&etcdpb.WatchCreateRequest{Key: []byte("first")})

	before := liveBytes()
	for i := range watches {
		w.create(&etcdpb.WatchCreateRequest{Key: fmt.Append(nil, "key/", i)})
	}
	n.put(t, fmt.Sprint("key/", watches-1), "")
	w.nextEvents(watches, 1)

	size := (liveBytes() - before) / watches
	t.Logf("a watch takes %d bytes", size)
	if size >= limit {
		t.Errorf("a watch takes %d bytes, want less than %d", size, limit)
	}
}

// TestDroppedResponseReleasesMemory: an unread response is charged until its client disconnects.
func TestDroppedResponseReleasesMemory(t *testing.T) {
	t.Parallel()
	n := Start(t, Options{})
	n.put(t, "k", strings.Repeat("v", 1<<20))
	conn, err := etcdclient.New(n.EtcdAddr, grpc.WithStaticStreamWindowSize(64<<10))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()

	stream, err := conn.KV.RangeStream(t.Context(), &etcdpb.RangeRequest{Key: []byte("k")})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := stream.Header(); err != nil {
		t.Fatal(err)
	}
	if used := n.Kvd.Memory().Consumer("etcd_responses", memory.GatewayResponses).Used(); used < 1<<20 {
		t.Errorf("%d bytes are charged for the unread response, want at least 1 MiB", used)
	}

	conn.Close()
	pressure.AwaitReleased(t, n.Kvd.Memory(), "etcd_responses")
}

// TestReadAheadWaitsForMemory: the values that a transaction fetches are charged, even if it does not use them.
func TestReadAheadWaitsForMemory(t *testing.T) {
	t.Parallel()
	n := Start(t, Options{})
	// The first comparison fails, so the others are not evaluated.
	unused := &etcdpb.TxnRequest{Compare: []*etcdpb.Compare{{Key: []byte("0"), Target: etcdpb.Compare_VALUE}}}
	for _, key := range []string{"a", "b", "c"} {
		n.put(t, key, strings.Repeat("v", 200_000))
		unused.Compare = append(unused.Compare, &etcdpb.Compare{Key: []byte(key), Target: etcdpb.Compare_VALUE})
	}

	release := pressure.Exhaust(t, n.Kvd.Memory(), memory.GatewayResponses)
	done := make(chan error, 1)
	go func() {
		_, err := n.KV.Txn(t.Context(), &etcdpb.TxnRequest{Success: []*etcdpb.RequestOp{opTxn(unused)}})
		done <- err
	}()
	pressure.AwaitWaiter(t, n.Kvd.Memory())
	release()
	if err := <-done; err != nil {
		t.Fatal(err)
	}
	pressure.AwaitReleased(t, n.Kvd.Memory(), "etcd_responses")
}
