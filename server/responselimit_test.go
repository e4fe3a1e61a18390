package server_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server"
)

// TestLargePreviousValues: a message replaces more data than fits into its response. The client retries the writes that
// have no result, and gets the results without a second execution.
func TestLargePreviousValues(t *testing.T) {
	c := startCluster(t, 1)
	kv := c.kvClient("n1")
	const writes = 20
	var h *kvdpb.ResponseHeader
	value := strings.Repeat("v", server.MaxValueBytes)
	for i := range writes {
		resp, err := kv.Put(testContext(t), putReq(fmt.Sprintf("{t}%02d", i), value))
		if err != nil {
			t.Fatal(err)
		}
		h = resp.Header
	}

	pending := make(map[uint64]*kvdpb.WriteOp) // by seq
	for i := range writes {
		del := &kvdpb.DeleteOp{Key: fmt.Appendf(nil, "{t}%02d", i), Prev: true}
		op := &kvdpb.WriteOp{Seq: uint64(i + 1), Op: &kvdpb.WriteOp_Delete{Delete: del}}
		if i%2 == 1 {
			txn, err := (&kvdpb.TxnRequest{Then: []*kvdpb.TxnOp{{Op: &kvdpb.TxnOp_Delete{Delete: del}}}}).MarshalVT()
			if err != nil {
				t.Fatal(err)
			}
			op.Op = &kvdpb.WriteOp_Txn{Txn: txn}
		}
		pending[op.Seq] = op
	}

	b := openBatch(t, kv)
	rounds := 0
	for ; len(pending) > 0; rounds++ {
		req := &kvdpb.BatchRequest{Id: uint64(rounds + 1), Header: &kvdpb.Header{Shard: h.Shard}, ClientId: 5, FirstRev: h.Revision}
		for _, op := range pending {
			req.Writes = append(req.Writes, op)
		}
		resp := b.call(req)

		completed := 0
		for i, w := range resp.Writes {
			prev := w.Prev
			if w.Txn != nil {
				prev = w.Txn.Results[0].Kv
			}
			switch {
			case w.Error.GetReason() == kvdpb.Reason_REASON_OUTCOME_UNKNOWN:
			case w.Error != nil || len(prev.GetValue()) != len(value):
				t.Fatalf("write %d returned %v with %d bytes", req.Writes[i].Seq, w.Error, len(prev.GetValue()))
			default:
				completed++
				delete(pending, req.Writes[i].Seq)
			}
		}
		if completed == 0 {
			t.Fatalf("none of %d writes has got its response: %v, %v", len(req.Writes), resp.Error, resp.Writes)
		}
	}

	if rounds < 2 {
		t.Error("all values fit in one response")
	}
}
