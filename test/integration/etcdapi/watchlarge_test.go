package etcdapi

import (
	"bytes"
	"fmt"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/server/gateway/etcd"
)

// TestWatchFragments: if the events of one revision have many large previous values, clients that accept fragments get
// several messages, and others get one.
func TestWatchFragments(t *testing.T) {
	t.Parallel()
	const keys, size = 6, 1_000_000
	n := Start(t, Options{})
	w := openWatches(t.Context(), t, n.Conn)
	for i := range keys {
		n.put(t, fmt.Sprintf("big/%d", i), string(bytes.Repeat([]byte{'0' + byte(i)}, size)))
	}

	unfragmented := &etcdpb.WatchCreateRequest{Key: []byte("big/"), RangeEnd: []byte("big0"), PrevKv: true}
	fragments := &etcdpb.WatchCreateRequest{Key: unfragmented.Key, RangeEnd: unfragmented.RangeEnd, PrevKv: true, Fragment: true}
	w.create(unfragmented)
	w.create(fragments)
	if _, err := n.KV.DeleteRange(t.Context(), &etcdpb.DeleteRangeRequest{Key: unfragmented.Key, RangeEnd: unfragmented.RangeEnd}); err != nil {
		t.Fatal(err)
	}

	for got := [2]int{}; got != [2]int{keys, keys}; {
		resp := w.next()
		last := got[resp.WatchId]+len(resp.Events) == keys
		if fragment := resp.WatchId == 1; resp.Fragment != (fragment && !last) || (!fragment && !last) || (fragment && proto.Size(resp) > etcd.MaxRequestBytes) {
			t.Fatalf("watch %d returned %d events after %d in %d bytes, fragment: %t",
				resp.WatchId, len(resp.Events), got[resp.WatchId], proto.Size(resp), resp.Fragment)
		}
		for _, e := range resp.Events {
			i := got[resp.WatchId]
			got[resp.WatchId]++
			if string(e.Kv.Key) != fmt.Sprintf("big/%d", i) || e.Type != etcdpb.Event_DELETE || len(e.PrevKv.GetValue()) != size || e.PrevKv.Value[0] != '0'+byte(i) {
				t.Errorf("event %d is a %v of %s, which had %d bytes", i, e.Type, e.Kv.Key, len(e.PrevKv.GetValue()))
			}
		}
	}
}

// TestSlowWatch: a client that reads nothing for a while still gets all events later.
func TestSlowWatch(t *testing.T) {
	t.Parallel()
	const writes, size = 60, 1_000_000 // more than the server buffers for a stream
	n := Start(t, Options{})
	stream, err := n.Watch.Watch(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	err = stream.Send(&etcdpb.WatchRequest{RequestUnion: &etcdpb.WatchRequest_CreateRequest{CreateRequest: &etcdpb.WatchCreateRequest{Key: []byte("k")}}})
	if err != nil {
		t.Fatal(err)
	}
	if resp, err := stream.Recv(); err != nil || !resp.Created {
		t.Fatalf("the watch got the response %v, %v", resp, err)
	}

	value := bytes.Repeat([]byte{'v'}, size)
	for i := range writes {
		value[0] = byte(i)
		n.put(t, "k", string(value))
	}

	for got := 0; got < writes; {
		resp, err := stream.Recv()
		if err != nil || len(resp.Events) == 0 {
			t.Fatalf("after %d events: %v, %v", got, resp, err)
		}
		for _, e := range resp.Events {
			if e.Kv.Value[0] != byte(got) {
				t.Fatalf("event %d is that of write %d", got, e.Kv.Value[0])
			}
			got++
		}
	}
}
