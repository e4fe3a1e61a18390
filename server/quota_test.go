package server_test

import (
	"fmt"
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

func setQuotaRequest(prefix string, keys uint64) *kvdpb.ChangeAccessRequest {
	return &kvdpb.ChangeAccessRequest{Change: &kvdpb.AccessChange{What: &kvdpb.AccessChange_Quota{
		Quota: &kvdpb.QuotaChange{Prefix: []byte(prefix), Keys: &keys},
	}}}
}

// TestFullQuota: a full prefix rejects puts, but accepts everything that frees space. Other prefixes are not affected.
func TestFullQuota(t *testing.T) {
	t.Parallel()
	n := openNode(t, singleNodeConfig(t.TempDir()))
	eventually(t, n.Ready)
	conn := dial(t, n.ClientAddr())
	kv, cluster := kvdpb.NewKVClient(conn), kvdpb.NewAccessClient(conn)

	for i := range 3 {
		if _, err := kv.Put(testContext(t), putReq(fmt.Sprintf("shop/%d", i), "1")); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := cluster.ChangeAccess(testContext(t), setQuotaRequest("shop/", 3)); err != nil {
		t.Fatal(err)
	}

	becomes := func(full bool) {
		t.Helper()
		eventually(t, func() error {
			resp, err := cluster.GetQuotas(testContext(t), new(kvdpb.GetQuotasRequest))
			if err == nil && (len(resp.Quotas) != 1 || resp.Quotas[0].Counting || resp.Quotas[0].Full != full) {
				err = fmt.Errorf("quotas %v", resp.Quotas)
			}
			return err
		})
	}

	becomes(true)
	_, err := kv.Put(testContext(t), putReq("shop/new", "1"))
	e := wantReason(t, err, kvdpb.Reason_REASON_QUOTA)
	if want := "shop/ is full (3 of 3 keys): delete keys until 5% of the quota is free, " +
		"or raise it with `kvctl quota set --keys=6 shop/`"; e.GetMessage() != want {
		t.Errorf("message %q, want %q", e.GetMessage(), want)
	}

	put := func(key, value string, lease uint64) *kvdpb.TxnOp {
		return &kvdpb.TxnOp{Op: &kvdpb.TxnOp_Put{Put: &kvdpb.PutOp{Key: []byte(key), Value: []byte(value), Lease: lease}}}
	}
	del := func(key string) *kvdpb.TxnOp {
		return &kvdpb.TxnOp{Op: &kvdpb.TxnOp_Delete{Delete: &kvdpb.DeleteOp{Key: []byte(key)}}}
	}
	for _, ops := range [][]*kvdpb.TxnOp{
		{put("shop/new", "1", 0)},
		{put("shop/new", "1", 0), del("bar/1")},
		{put("shop/new", "1", 0), del("shop/nothing")},
		{put("shop/new", "1", 0), put("shop/newer", "1", 0), del("shop/0")},
		{put("shop/new", "1", 0), {Op: &kvdpb.TxnOp_DeleteRange{DeleteRange: &kvdpb.DeleteRangeOp{Start: []byte("shop/7"), End: []byte("shop/a")}}}},
	} {
		for _, txn := range []*kvdpb.TxnRequest{{Then: ops}, {Otherwise: ops}} {
			_, err := kv.Txn(testContext(t), txn)
			wantReason(t, err, kvdpb.Reason_REASON_QUOTA)
		}
	}

	for _, c := range []struct {
		name string
		ops  []*kvdpb.TxnOp
	}{
		{"a key is moved", []*kvdpb.TxnOp{put("shop/0", "1", 0), put("shop/taken", "1", 0), del("shop/1")}},
		{"a key is replaced", []*kvdpb.TxnOp{put("shop/2", "longer than before", 0)}},
		{"a range gives way to a key", []*kvdpb.TxnOp{
			put("shop/one", "1", 0),
			{Op: &kvdpb.TxnOp_DeleteRange{DeleteRange: &kvdpb.DeleteRangeOp{Start: []byte("s"), End: []byte("shop/1")}}},
		}},
	} {
		if _, err := kv.Txn(testContext(t), &kvdpb.TxnRequest{Then: c.ops}); err != nil {
			t.Errorf("%s: %v", c.name, err)
		}
	}
	if _, err := kv.Put(testContext(t), putReq("shop/2", "1")); err != nil {
		t.Errorf("a key is replaced: %v", err)
	}

	// Before a client takes messages from a queue, it puts a marker that has the name of its lease and ends with it.
	lease, err := kvdpb.NewLeaseClient(conn).Grant(testContext(t), &kvdpb.LeaseGrantRequest{Slot: uint32(slot.Of([]byte("shop/mark"))), TtlMs: 600_000})
	if err != nil {
		t.Fatal(err)
	}
	marker := fmt.Sprintf("shop/%x", lease.Lease)
	for _, c := range []struct {
		key, value string
		full       bool
	}{{"shop/mark", "", true}, {marker, "1", true}, {marker, "", false}} {
		req := putReq(c.key, c.value)
		req.Op.Lease = lease.Lease
		if _, err := kv.Put(testContext(t), req); c.full {
			wantReason(t, err, kvdpb.Reason_REASON_QUOTA)
		} else if err != nil {
			t.Errorf("a marker with a lease: %v", err)
		}
	}
	if _, err := kv.Delete(testContext(t), &kvdpb.DeleteRequest{Op: &kvdpb.DeleteOp{Key: []byte(marker)}}); err != nil {
		t.Fatal(err)
	}

	if _, err := kv.Put(testContext(t), putReq("shop", "1")); err != nil {
		t.Errorf("outside the prefix: %v", err)
	}

	if _, err := cluster.ChangeAccess(testContext(t), setQuotaRequest("shop/", 6)); err != nil {
		t.Fatal(err)
	}
	if _, err := kv.Put(testContext(t), putReq("shop/new", "1")); err != nil {
		t.Errorf("as soon as the quota is raised: %v", err)
	}

	if _, err := cluster.ChangeAccess(testContext(t), setQuotaRequest("shop/", 4)); err != nil {
		t.Fatal(err)
	}
	becomes(true)
	if _, err := kv.Delete(testContext(t), &kvdpb.DeleteRequest{Op: &kvdpb.DeleteOp{Key: []byte("shop/new")}}); err != nil {
		t.Errorf("a delete below a full prefix: %v", err)
	}
	becomes(false)
	if _, err := kv.Put(testContext(t), putReq("shop/new", "1")); err != nil {
		t.Errorf("after a delete: %v", err)
	}
}
