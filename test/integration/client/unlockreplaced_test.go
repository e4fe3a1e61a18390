package client_test

import (
	"context"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// foreignLeases is a lease service that fails the test if a lease is revoked.
type foreignLeases struct {
	kvdpb.UnimplementedLeaseServer
	t *testing.T
}

func (l foreignLeases) Revoke(_ context.Context, req *kvdpb.LeaseRevokeRequest) (*kvdpb.LeaseRevokeResponse, error) {
	l.t.Errorf("got a revocation of lease %d, want none", req.Lease)
	return &kvdpb.LeaseRevokeResponse{}, nil
}

// TestUnlockInReplacedCluster: Unlock does not revoke its lease in a new cluster, where the ID may be another client's.
func TestUnlockInReplacedCluster(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		start := func(cluster string, result *kvdpb.WriteResult) (end func()) {
			n := &fakeNode{clusterMap: newClusterMap(cluster, 1, 2, "n1", "n2"), leases: foreignLeases{t: t}}
			n.onBatch = func(*kvdpb.BatchRequest) *kvdpb.BatchResponse {
				return &kvdpb.BatchResponse{Header: &kvdpb.ResponseHeader{Revision: 1 << 40}, Writes: []*kvdpb.WriteResult{result}}
			}
			return f.startAt(n, "n1", "n2")
		}

		end := start("old", &kvdpb.WriteResult{Lock: &kvdpb.LockResult{Token: 5, Lease: 1, Granted: true}})
		cl, done := f.connect(client.Config{}, "n1", "n2")
		defer done()
		s, err := concurrency.NewSession(cl, concurrency.TTL(time.Minute))
		if err != nil {
			t.Fatal(err)
		}
		defer s.Close(t.Context())
		h, err := s.Mutex("m").Lock(t.Context())
		if err != nil {
			t.Fatal(err)
		}

		end()
		defer start("new", &kvdpb.WriteResult{Error: &kvdpb.Error{Reason: kvdpb.Reason_REASON_NOT_HELD}})()
		<-h.Lost()
		requireErrorIs(t, s.Err(), client.ErrClusterReplaced)
		time.Sleep(time.Second) // the client finishes switching
		requireErrorIs(t, h.Unlock(t.Context()), concurrency.ErrLockLost)
	})
}
