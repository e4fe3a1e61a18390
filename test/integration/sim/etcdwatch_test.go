package sim

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/proto/etcdpb"
)

// TestEtcdWatchManyLeasedKeys: a transaction writes many keys with a lease whose ID the client has chosen. Their events arrive
// soon, because the node looks up the lease once and not for each event.
func TestEtcdWatchManyLeasedKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const keys, latency = 100, 5 * time.Millisecond
		c := Start(t, Config{Etcd: true, Shards: 1, Latency: latency})
		defer c.Close()
		c.WaitReady(30*time.Second, c.Names()...)
		n := c.ConnectEtcd("etcd")[0]
		ctx := timeoutContext(t, time.Minute)
		if _, err := n.Lease.LeaseGrant(ctx, &etcdpb.LeaseGrantRequest{ID: 7, TTL: 600}); err != nil {
			t.Fatal(err)
		}

		stream, err := n.Watch.Watch(ctx)
		if err != nil {
			t.Fatal(err)
		}
		create := &etcdpb.WatchCreateRequest{Key: []byte("k"), RangeEnd: []byte("l")}
		if err := stream.Send(&etcdpb.WatchRequest{RequestUnion: &etcdpb.WatchRequest_CreateRequest{CreateRequest: create}}); err != nil {
			t.Fatal(err)
		}
		if _, err := stream.Recv(); err != nil {
			t.Fatal(err)
		}

		var txn etcdpb.TxnRequest
		for i := range keys {
			txn.Success = append(txn.Success, &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestPut{
				RequestPut: &etcdpb.PutRequest{Key: fmt.Appendf(nil, "k%d", i), Lease: 7},
			}})
		}
		if _, err := n.KV.Txn(ctx, &txn); err != nil {
			t.Fatal(err)
		}

		committed := time.Now()
		for got := 0; got < keys; {
			resp, err := stream.Recv()
			if err != nil {
				t.Fatal(err)
			}
			for _, e := range resp.Events {
				if e.Kv.Lease != 7 {
					t.Errorf("%s has the lease %d", e.Kv.Key, e.Kv.Lease)
				}
			}
			got += len(resp.Events)
		}
		if d := time.Since(committed); d > 20*latency {
			t.Errorf("the events arrived after %v", d)
		}
	})
}
