package server_test

import (
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestRequestsForOtherClusterAreRejected: a node rejects requests for another cluster, and does not advance its clock to
// their revisions.
func TestRequestsForOtherClusterAreRejected(t *testing.T) {
	c := startCluster(t, 1)
	kv, ctx := c.kvClient("n1"), testContext(t)
	m, err := c.clusterClient("n1").GetMap(ctx, &kvdpb.GetMapRequest{})
	if err != nil {
		t.Fatal(err)
	}

	ahead := m.Header.Revision + 60_000<<12 // a minute
	foreign := &kvdpb.Header{Shard: 1, Revision: ahead, Cluster: kvdpb.ClusterHash("another")}
	put := putReq("k", "v")
	put.Header = foreign
	for name, call := range map[string]func() *kvdpb.Error{
		"put": func() *kvdpb.Error { _, err := kv.Put(ctx, put); return errorDetail(err) },
		"batch": func() *kvdpb.Error {
			return openBatch(t, kv).call(&kvdpb.BatchRequest{Header: foreign, Writes: []*kvdpb.WriteOp{putOp("k", "v")}}).Error
		},
		"delete": func() *kvdpb.Error {
			_, err := kv.DeleteRange(ctx, &kvdpb.DeleteRangeRequest{Header: foreign})
			return errorDetail(err)
		},
		"range": func() *kvdpb.Error {
			stream, err := kv.Range(ctx, &kvdpb.RangeRequest{Header: foreign})
			if err == nil {
				_, err = stream.Recv()
			}
			return errorDetail(err)
		},
		"watch": func() *kvdpb.Error {
			w := openWatchClient(t, kv, 1)
			w.send(&kvdpb.WatchRequest{Header: foreign, Request: &kvdpb.WatchRequest_Create{Create: &kvdpb.WatchCreate{Watch: 1, After: ahead}}})
			return w.receiveUntil("the end of the watch", func(r *kvdpb.WatchResponse) bool { return len(r.Ended) > 0 }).Error
		},
		"lease without a shard": func() *kvdpb.Error {
			leases := kvdpb.NewLeaseClient(dial(t, c.nodes["n1"].ClientAddr()))
			header := &kvdpb.Header{Revision: ahead, Cluster: foreign.Cluster}
			_, err := leases.Grant(ctx, &kvdpb.LeaseGrantRequest{Header: header, TtlMs: 60_000})
			return errorDetail(err)
		},
		"status": func() *kvdpb.Error {
			_, err := c.clusterClient("n1").NodeStatus(ctx, &kvdpb.NodeStatusRequest{Header: foreign})
			return errorDetail(err)
		},
	} {
		if e := call(); e.GetReason() != kvdpb.Reason_REASON_OTHER_CLUSTER {
			t.Errorf("%s: %v", name, e)
		}
	}

	if got, err := kv.Get(ctx, getReq("k")); err != nil || got.Kv != nil || got.Header.Revision >= ahead {
		t.Errorf("the node has %v, %v, and knows revision %d; the other cluster's was %d", got.GetKv(), err, got.GetHeader().GetRevision(), ahead)
	}
	put.Header = &kvdpb.Header{Cluster: kvdpb.ClusterHash(m.Map.ClusterId)}
	if _, err := kv.Put(ctx, put); err != nil {
		t.Errorf("for its own cluster: %v", err)
	}
}
