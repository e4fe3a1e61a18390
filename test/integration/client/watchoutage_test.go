package client_test

import (
	"context"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestWatchesTakeTurnsInOutage: while a shard is unavailable, the retries of a client do not grow with the number of its
// watches. All watches resume promptly when the shard is back.
func TestWatchesTakeTurnsInOutage(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		const watches = 200
		var available bool
		var rejected, joined int
		n := &fakeNode{clusterMap: newClusterMap("c", 1, 1, "n1")}
		n.servePresent(5)
		n.onConfirm = func(*kvdpb.ConfirmRequest) (resp *kvdpb.ConfirmResponse, err error) {
			n.withLock(func() {
				resp = &kvdpb.ConfirmResponse{Present: 5}
				if !available {
					rejected++
					err = rpcError(codes.Unavailable, &kvdpb.Error{Reason: kvdpb.Reason_REASON_NOT_LEADER})
				}
			})
			return resp, err
		}
		n.onWatch = func(req *kvdpb.WatchRequest) []*kvdpb.WatchResponse {
			ids := []uint64{req.GetCreate().GetWatch()}
			switch {
			case req.GetCreate() == nil:
				return nil
			case available:
				joined++
				return []*kvdpb.WatchResponse{{Joined: ids, Complete: 5}}
			}
			rejected++
			return []*kvdpb.WatchResponse{{Ended: ids, Error: &kvdpb.Error{Reason: kvdpb.Reason_REASON_NOT_LEADER}}}
		}

		defer f.startNode("n1", n)()
		cl, done := f.connect(client.Config{Unary: true}, "n1")
		defer done()

		ctx, cancel := context.WithCancel(t.Context())
		var wg sync.WaitGroup
		defer wg.Wait()
		defer cancel()
		for i := range uint64(watches) {
			// Half of them start at their call.
			wg.Go(func() { _ = firstError(cl.Watch(ctx, client.FromRevision(i%2*6))) })
		}

		time.Sleep(2 * time.Second)
		n.withLock(func() { rejected = 0 })
		time.Sleep(10 * time.Second)
		n.withLock(func() {
			if rejected > 80 {
				t.Errorf("%d attempts in 10 s, want at most 80", rejected)
			}
			available = true
		})

		time.Sleep(760 * time.Millisecond)
		n.withLock(func() {
			if joined != watches {
				t.Errorf("%d watches have resumed after three turns, want %d", joined, watches)
			}
		})
	})
}
