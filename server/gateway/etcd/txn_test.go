package etcd

import (
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
)

// TestLockTxnIsNotInterpreted: kvd executes the transaction of clientv3's Mutex directly. It adds a candidate and reads who
// holds the lock.
func TestLockTxnIsNotInterpreted(t *testing.T) {
	s := Keyspace{Name: DefaultKeyspace, tag: "{etcd/default/1}"}
	owner := &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestRange{RequestRange: &etcdpb.RangeRequest{
		Key:        []byte("lock/"),
		RangeEnd:   []byte("lock0"),
		Limit:      1,
		SortTarget: etcdpb.RangeRequest_CREATE,
		SortOrder:  etcdpb.RangeRequest_ASCEND,
	}}}
	f := flattenTxn(s, &etcdpb.TxnRequest{
		Compare: []*etcdpb.Compare{{Key: []byte("lock/a"), Target: etcdpb.Compare_CREATE, TargetUnion: &etcdpb.Compare_CreateRevision{}}},
		Success: []*etcdpb.RequestOp{{Request: &etcdpb.RequestOp_RequestPut{RequestPut: &etcdpb.PutRequest{Key: []byte("lock/a"), Lease: 7}}}, owner},
		Failure: []*etcdpb.RequestOp{{Request: &etcdpb.RequestOp_RequestRange{RequestRange: &etcdpb.RangeRequest{Key: []byte("lock/a")}}}, owner},
	})
	if f == nil {
		t.Fatal("the transaction is interpreted")
	}

	resp, err := f.toResponse(client.TxnResult{
		Succeeded: true,
		Revision:  9,
		Results: []client.OpResult{{}, {KVs: []client.KeyValue{
			{Key: s.storedKey([]byte("lock/a")), CreateRevision: 9}, {Key: s.storedKey([]byte("lock/b")), CreateRevision: 5},
		}}},
	})
	if err != nil {
		t.Fatal(err)
	}
	if got := resp.Responses[1].GetResponseRange(); len(got.Kvs) != 1 || string(got.Kvs[0].Key) != "lock/b" || got.Count != 2 || !got.More {
		t.Errorf("the owner is read as %v, want lock/b of 2", got)
	}
}
