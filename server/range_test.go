package server_test

import (
	"fmt"
	"testing"

	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestSlowRangeClients: clients that stop reading long ranges do not keep others from reading.
func TestSlowRangeClients(t *testing.T) {
	c := startCluster(t, 1)
	kv := c.kvClient("n1")
	value := string(make([]byte, 100<<10))
	var h *kvdpb.Header
	for i := range 10 {
		put, err := kv.Put(testContext(t), putReq(fmt.Sprint("{t}", i), value))
		if err != nil {
			t.Fatal(err)
		}
		h = &kvdpb.Header{Shard: put.Header.Shard}
	}

	const window = 64 << 10 // what the node sends to a client that takes nothing
	slow, ctx := kvdpb.NewKVClient(dial(t, c.nodes["n1"].ClientAddr(), grpc.WithInitialWindowSize(window))), t.Context()
	begin := func(lists int) {
		for range lists {
			stream, err := slow.Range(ctx, &kvdpb.RangeRequest{Header: h})
			if err != nil {
				t.Fatal(err)
			}
			if _, err := stream.Recv(); err != nil {
				t.Fatal(err)
			}
		}
	}

	begin(64)
	if kvs, _ := scanShard(t, kv, &kvdpb.RangeRequest{Header: h}); len(kvs) != 10 {
		t.Errorf("a range has %d keys", len(kvs))
	}
	txn := &kvdpb.TxnRequest{Header: h, Then: []*kvdpb.TxnOp{{Op: &kvdpb.TxnOp_Get{Get: &kvdpb.GetOp{Key: []byte("{t}1")}}}}}
	if resp, err := kv.Txn(testContext(t), txn); err != nil || len(resp.Results) != 1 {
		t.Errorf("a transaction that reads: %v, %v", resp, err)
	}
	begin(200) // the last ones wait for a place, and each has its first page
}
