package client_test

import (
	"errors"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestFutureWatchFailsAfterMove: a watch from a future revision fails, even if it first has to restart with a newer map.
func TestFutureWatchFailsAfterMove(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		moved := newClusterMap("c", 2, 1, "n1")
		moved.Map.Shards[0].Layout = 25
		n := &fakeNode{clusterMap: newClusterMap("c", 1, 1, "n1")}
		n.onWatch = func(req *kvdpb.WatchRequest) []*kvdpb.WatchResponse {
			reason := kvdpb.Reason_REASON_REVISION_AHEAD
			if req.Header.Layout == 0 {
				n.clusterMap = moved
				reason = kvdpb.Reason_REASON_WRONG_SHARD
			}
			return []*kvdpb.WatchResponse{{Ended: []uint64{req.GetCreate().GetWatch()}, Error: &kvdpb.Error{Reason: reason}}}
		}
		defer f.startNode("n1", n)()
		cl, done := f.connect(client.Config{}, "n1")
		defer done()

		for _, err := range cl.Watch(timeoutContext(t, time.Minute), client.FromRevision(1<<52)) {
			if !errors.Is(err, client.ErrRevisionAhead) {
				t.Errorf("got %v, want ErrRevisionAhead", err)
			}
		}
	})
}
