package etcdapi

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/etcdpb"
)

// watchWait is how long a test waits for a message of a watch.
const watchWait = time.Minute

// watchConn is a stream with watches.
type watchConn struct {
	t         *testing.T
	stream    etcdpb.Watch_WatchClient
	responses chan *etcdpb.WatchResponse
	ended     chan error
}

// openWatches opens a stream for watches, which ends with ctx.
func openWatches(ctx context.Context, t *testing.T, c *Conn) *watchConn {
	t.Helper()
	stream, err := c.Watch.Watch(ctx)
	if err != nil {
		t.Fatal(err)
	}

	w := &watchConn{t: t, stream: stream, responses: make(chan *etcdpb.WatchResponse), ended: make(chan error, 1)}
	go func() {
		for {
			resp, err := stream.Recv()
			if err != nil {
				w.ended <- err
				return
			}
			select {
			case w.responses <- resp:
			case <-ctx.Done():
				return
			}
		}
	}()
	return w
}

// next returns the next message.
func (w *watchConn) next() *etcdpb.WatchResponse {
	w.t.Helper()
	select {
	case resp := <-w.responses:
		return resp
	case err := <-w.ended:
		w.t.Fatalf("the stream has ended: %v", err)
	case <-time.After(watchWait):
		w.t.Fatal("no message")
	}
	return nil
}

// send sends a request.
func (w *watchConn) send(req *etcdpb.WatchRequest) {
	w.t.Helper()
	if err := w.stream.Send(req); err != nil {
		w.t.Fatal(err)
	}
}

// create creates a watch, and returns the response.
func (w *watchConn) create(req *etcdpb.WatchCreateRequest) *etcdpb.WatchResponse {
	w.t.Helper()
	w.send(&etcdpb.WatchRequest{RequestUnion: &etcdpb.WatchRequest_CreateRequest{CreateRequest: req}})
	resp := w.next()
	if !resp.Created {
		w.t.Fatalf("want the response to a request for a watch, got %v", resp)
	}
	return resp
}

// nextEvents returns the next n events of a watch, as "put KEY=VALUE was PREVIOUS" or "delete KEY was PREVIOUS".
func (w *watchConn) nextEvents(id int64, n int) (events []string) {
	w.t.Helper()
	for len(events) < n {
		resp := w.next()
		if resp.WatchId != id || len(resp.Events) == 0 || resp.Canceled {
			w.t.Fatalf("want events of watch %d, got %v", id, resp)
		}

		for _, e := range resp.Events {
			text := fmt.Sprintf("put %s=%s", e.Kv.Key, e.Kv.Value)
			if e.Type == etcdpb.Event_DELETE {
				text = fmt.Sprintf("delete %s", e.Kv.Key)
			}
			if e.PrevKv != nil {
				text += " was " + string(e.PrevKv.Value)
			}
			if e.Kv.ModRevision > resp.Header.Revision {
				w.t.Errorf("%s at revision %d came with the header revision %d", text, e.Kv.ModRevision, resp.Header.Revision)
			}
			events = append(events, text)
		}
	}
	return events
}

// TestWatch: several watches share a stream. Each returns the changes of its own keys from its start revision on, until
// it is cancelled.
func TestWatch(t *testing.T) {
	n := Start(t, Options{})
	first := n.put(t, "a/1", "old")
	w := openWatches(t.Context(), t, n.Conn)
	created := w.create(&etcdpb.WatchCreateRequest{Key: []byte("a/"), RangeEnd: []byte("a0"), PrevKv: true})
	if created.WatchId != 0 || created.Canceled || created.Header.Revision < first {
		t.Errorf("the first watch got the response %v; the latest write was at %d", created, first)
	}

	n.put(t, "a/1", "new")
	n.put(t, "b", "unwatched")
	n.put(t, "a/2", "two")
	if got, want := w.nextEvents(0, 2), []string{"put a/1=new was old", "put a/2=two"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}

	if past := w.create(&etcdpb.WatchCreateRequest{Key: []byte("a/1"), StartRevision: first}); past.WatchId != 1 {
		t.Errorf("the second watch got the response %v", past)
	}
	if got, want := w.nextEvents(1, 2), []string{"put a/1=old", "put a/1=new"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}

	w.send(&etcdpb.WatchRequest{RequestUnion: &etcdpb.WatchRequest_CancelRequest{CancelRequest: &etcdpb.WatchCancelRequest{WatchId: 0}}})
	if end := w.next(); end.WatchId != 0 || !end.Canceled || end.CompactRevision != 0 || end.CancelReason != "" {
		t.Errorf("the first watch ended with %v", end)
	}
	n.put(t, "a/1", "newer")
	if got, want := w.nextEvents(1, 1), []string{"put a/1=newer"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
