package client_test

import (
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestCountAfterBrokenStream: the connection breaks after a shard has sent its count, but before the end of the stream.
// The client retries, and counts each key once.
func TestCountAfterBrokenStream(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		const keysPerShard, shards = 100, 2
		n, calls := &fakeNode{clusterMap: newClusterMap("c", 1, shards, "n1")}, make(map[uint32]int)
		n.onRange = func(req *kvdpb.RangeRequest, stream kvdpb.KV_RangeServer) error {
			if err := stream.Send(&kvdpb.RangeResponse{Revision: 7, Count: keysPerShard}); err != nil {
				return err
			}
			first := false
			n.withLock(func() {
				calls[req.Header.Shard]++
				first = calls[req.Header.Shard] == 1
			})
			if first {
				return rpcError(codes.Unavailable, &kvdpb.Error{Reason: kvdpb.Reason_REASON_STOPPING})
			}
			return nil
		}
		defer f.startNode("n1", n)()
		cl, done := f.connect(client.Config{}, "n1")
		defer done()

		res, err := cl.Count(timeoutContext(t, time.Minute), client.AtRevision(7))
		if err != nil || res.Count != shards*keysPerShard {
			t.Errorf("counted %d keys of %d: %v", res.Count, shards*keysPerShard, err)
		}
		n.withLock(func() {
			if calls[1] < 2 || calls[2] < 2 {
				t.Errorf("the shards were queried %v times, want a second time after the first stream broke", calls)
			}
		})
	})
}

// TestCountAfterCompaction: a count that a compaction overtakes starts again, unless the caller has chosen its revision.
func TestCountAfterCompaction(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		const keys = 100
		var requests atomic.Int32
		n := &fakeNode{clusterMap: newClusterMap("c", 1, 1, "n1")}
		n.onRange = func(_ *kvdpb.RangeRequest, stream kvdpb.KV_RangeServer) error {
			if requests.Add(1)%2 == 1 {
				return rpcError(codes.OutOfRange, &kvdpb.Error{Reason: kvdpb.Reason_REASON_COMPACTED})
			}
			return stream.Send(&kvdpb.RangeResponse{Revision: 7, Count: keys})
		}
		defer f.startNode("n1", n)()
		cl, done := f.connect(client.Config{}, "n1")
		defer done()

		if res, err := cl.Count(t.Context()); err != nil || res.Count != keys {
			t.Errorf("got %d keys and %v, want %d keys", res.Count, err, keys)
		}
		if _, err := cl.Count(t.Context(), client.AtRevision(7)); !errors.Is(err, client.ErrCompacted) {
			t.Errorf("at a revision: got %v, want ErrCompacted", err)
		}
	})
}
