package client_test

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestTooManyWatches: a node keeps rejecting a watch, as it does if the client has too many. A new watch fails. An
// established one waits, and the client logs that.
func TestTooManyWatches(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		accept := false // the next watch, for a single event
		n := &fakeNode{clusterMap: newClusterMap("c", 1, 1, "n1")}
		n.servePresent(5)
		n.onWatch = func(req *kvdpb.WatchRequest) (responses []*kvdpb.WatchResponse) {
			create := req.GetCreate()
			if create == nil {
				return nil
			}
			ids := []uint64{create.Watch}
			if accept {
				accept = false
				responses = []*kvdpb.WatchResponse{{Joined: ids, Complete: 5}, {Complete: 6, Events: []*kvdpb.WatchEvent{
					{Watches: ids, Kv: &kvdpb.KeyValue{Key: []byte("k"), ModRevision: 6}},
				}}}
			}
			return append(responses, &kvdpb.WatchResponse{Ended: ids, Error: &kvdpb.Error{Reason: kvdpb.Reason_REASON_OVERLOADED, Message: "too many"}})
		}
		defer f.startNode("n1", n)()

		var log strings.Builder
		cl, done := f.connect(client.Config{Unary: true, Logger: slog.New(slog.NewTextHandler(&log, nil))}, "n1")
		watch := func() (events int, err error) {
			for u, err := range cl.Watch(timeoutContext(t, time.Minute)) {
				if err != nil {
					return events, err
				}
				events += len(u.Events)
			}
			return events, nil
		}

		start := time.Now()
		if _, err := watch(); !errors.Is(err, client.ErrOverloaded) || time.Since(start) > client.DefaultTimeout+time.Second {
			t.Errorf("a new watch ended after %v: %v", time.Since(start), err)
		}

		n.withLock(func() { accept = true })
		if events, err := watch(); events != 1 || !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("a watch that had begun returned %d events, and ended: %v", events, err)
		}

		done()
		if warnings := strings.Count(log.String(), "rejected the request to resume"); warnings == 0 || warnings > 6 {
			t.Errorf("%d warnings in a minute:\n%s", warnings, &log)
		}
	})
}
