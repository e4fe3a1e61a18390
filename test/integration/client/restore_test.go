package client_test

import (
	"context"
	"errors"
	"math"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// leasedNode is a node of an earlier release. Its shard 2 has a lease, and no shard has keys.
type leasedNode struct {
	kvdpb.UnimplementedBackupServer
	kvdpb.UnimplementedLeaseServer
	closed atomic.Int64 // how often shard 1 was closed
}

func (n *leasedNode) CloseShard(_ context.Context, req *kvdpb.CloseShardRequest) (*kvdpb.CloseShardResponse, error) {
	switch {
	case req.Above == math.MaxUint64: // this release checks the revision before it checks for leases
		return nil, rpcError(codes.InvalidArgument, &kvdpb.Error{Reason: kvdpb.Reason_REASON_INVALID, Message: "the revision lies ahead"})
	case req.Header.Shard == 2:
		return nil, rpcError(codes.FailedPrecondition, &kvdpb.Error{Reason: kvdpb.Reason_REASON_REFUSED, Message: "the shard has leases"})
	}
	n.closed.Add(1)
	return new(kvdpb.CloseShardResponse), nil
}

func (n *leasedNode) OpenShard(context.Context, *kvdpb.OpenShardRequest) (*kvdpb.OpenShardResponse, error) {
	return new(kvdpb.OpenShardResponse), nil
}

func (n *leasedNode) List(_ context.Context, req *kvdpb.LeaseListRequest) (*kvdpb.LeaseListResponse, error) {
	resp := new(kvdpb.LeaseListResponse)
	if req.Header.Shard == 2 {
		resp.Leases = []*kvdpb.LeaseInfo{{Lease: 1}}
	}
	return resp, nil
}

// TestRestoreRejectedByEarlierRelease: if a shard has a lease, a restore closes no other shard, because closing drops its
// history.
func TestRestoreRejectedByEarlierRelease(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		n := new(leasedNode)
		defer f.startNode("n1", &fakeNode{clusterMap: newClusterMap("c", 1, 2, "n1"), backup: n, leases: n})()
		cl, done := f.connect(client.Config{}, "n1")
		defer done()
		if err := cl.Admin().BeginRestore(timeoutContext(t, time.Minute), 1); !errors.Is(err, client.ErrRefused) || n.closed.Load() > 0 {
			t.Errorf("%v; closed %d times", err, n.closed.Load())
		}
	})
}
