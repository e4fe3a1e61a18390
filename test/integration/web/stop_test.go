package web

import (
	"context"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/test/harness/poll"
	"github.com/kvd-io/kvd/test/harness/testnode"
)

// TestStopEndsWaits: when a node stops, a call that waits for a lock ends, and its ticket is removed from the queue.
// Otherwise the lock would be granted to a ticket whose token no client has.
func TestStopEndsWaits(t *testing.T) {
	node := testnode.Open(t, testnode.Config(t))
	addr := node.HTTPAddr()
	call(t, http.MethodPost, addr, "/v1/locks/nightly?ttl=1m", "").wantStatus(t, http.StatusOK)
	c, err := client.New(client.Config{Endpoints: node.ClientAddrs()})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	inQueue := func() int {
		t.Helper()
		l, err := c.LockState(t.Context(), "nightly")
		if err != nil {
			t.Fatal(err)
		}
		return len(l.Queue)
	}

	pending := make(chan response, 1)
	go func() { pending <- call(t, http.MethodPost, addr, "/v1/locks/nightly?ttl=1m&wait=1m", "") }()
	poll.Eventually(t, time.Minute, time.Millisecond, poll.True("a second ticket", func() bool { return inQueue() >= 2 }))

	node.CloseGateways()
	(<-pending).wantStatus(t, http.StatusServiceUnavailable)
	if late := call(t, http.MethodGet, addr, "/v1/keys/a", "").wantStatus(t, http.StatusServiceUnavailable); !strings.Contains(late.body, `"stopping"`) {
		t.Errorf("a call to a stopped node returned %s", late.body)
	}

	// Browsers only reconnect after a stream that has begun with status 200.
	if later := call(t, http.MethodGet, addr, "/v1/watch", "", "Accept", "text/event-stream").wantStatus(t, http.StatusOK); later.body != "retry: 1000\n\n" {
		t.Errorf("the watch of a browser returned %q", later.body)
	}
	call(t, http.MethodGet, addr, "/v1/watch", "").wantStatus(t, http.StatusServiceUnavailable)
	if n := inQueue(); n != 1 {
		t.Errorf("%d tickets are in the queue, want only that of the holder", n)
	}
}

// TestDisconnectEndsWait: a caller that waits for a lock disconnects, and its ticket is removed from the queue, even if the call
// had a body.
func TestDisconnectEndsWait(t *testing.T) {
	addr := startNode(t, nil)
	call(t, http.MethodPost, addr, "/v1/locks/nightly?ttl=1m", "").wantStatus(t, http.StatusOK)
	awaitQueue := func(want int) {
		t.Helper()
		for deadline := time.Now().Add(10 * time.Second); ; time.Sleep(time.Millisecond) {
			var lock jsonapi.Lock
			call(t, http.MethodGet, addr, "/v1/locks/nightly", "").wantStatus(t, http.StatusOK).decodeInto(t, &lock)
			if len(lock.Queue) == want {
				return
			}
			if time.Now().After(deadline) {
				t.Fatalf("%d tickets are in the queue, want %d", len(lock.Queue), want)
			}
		}
	}

	ctx, disconnect := context.WithCancel(t.Context())
	defer disconnect()
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+addr+"/v1/locks/nightly?ttl=1m&wait=1m", strings.NewReader("{}"))
	if err != nil {
		t.Fatal(err)
	}
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		if resp, err := http.DefaultTransport.RoundTrip(req); err == nil {
			resp.Body.Close()
		}
	}()

	awaitQueue(2)
	disconnect()
	<-ended
	awaitQueue(1)
}
