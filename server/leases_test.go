package server_test

import (
	"fmt"
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestRetryAfterLeaseEnds: a put with a lease is retried after the lease is revoked. The response does not claim that the
// put was rejected, because it was already executed.
func TestRetryAfterLeaseEnds(t *testing.T) {
	c := startCluster(t, 1)
	kv, leases := c.kvClient("n1"), kvdpb.NewLeaseClient(dial(t, c.nodes["n1"].ClientAddr()))
	ctx := testContext(t)
	granted, err := leases.Grant(ctx, &kvdpb.LeaseGrantRequest{TtlMs: 600_000})
	if err != nil {
		t.Fatal(err)
	}

	known := granted.Header.GetRevision()
	first := make(map[int]uint64)
	request := func(i int) *kvdpb.PutRequest { // some keys are on the lease's shard, others are not
		put := putReq(fmt.Sprint("k", i), "v")
		put.Op.Lease = granted.Lease
		put.Attempt = &kvdpb.Attempt{ClientId: 77, Seq: uint64(i + 1), FirstRev: known}
		return put
	}

	for i := range 8 {
		put, err := kv.Put(ctx, request(i))
		if err != nil {
			t.Fatal(err)
		}
		first[i] = put.Revision
	}

	if _, err := leases.Revoke(ctx, &kvdpb.LeaseRevokeRequest{Lease: granted.Lease}); err != nil {
		t.Fatal(err)
	}
	for i, revision := range first {
		if retried, err := kv.Put(ctx, request(i)); err != nil || retried.Revision != revision {
			t.Errorf("%d: the second attempt returned %v, %v; the first had revision %d", i, retried, err, revision)
		}
		if got, err := kv.Get(ctx, getReq(fmt.Sprint("k", i))); err != nil || got.Kv != nil {
			t.Errorf("%d: after the end of the lease there is %v, %v", i, got, err)
		}
	}

	_, err = kv.Put(ctx, request(len(first)))
	wantReason(t, err, kvdpb.Reason_REASON_LEASE_NOT_FOUND)
}
