package server_test

import (
	"strings"
	"testing"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// withUnknownField returns a message with a field of a later release.
func withUnknownField[M proto.Message](m M) M {
	m.ProtoReflect().SetUnknown(protowire.AppendVarint(protowire.AppendTag(nil, 9999, protowire.VarintType), 1))
	return m
}

// TestFieldsOfLaterReleaseAreRejected: a node rejects a write with an unknown field, and names the release to install. It
// executes the message's other writes, and serves reads.
func TestFieldsOfLaterReleaseAreRejected(t *testing.T) {
	c := startCluster(t, 1)
	kv := c.kvClient("n1")
	ctx := metadata.AppendToOutgoingContext(testContext(t), "kvd-client", "v9.8.7")
	wantRejected := func(name string, e *kvdpb.Error) {
		t.Helper()
		if e.GetReason() != kvdpb.Reason_REASON_REFUSED || !strings.Contains(e.GetMessage(), "install v9.8.7") {
			t.Errorf("%s: %v", name, e)
		}
	}

	_, err := kv.Put(ctx, withUnknownField(putReq("a", "1")))
	wantRejected("put", errorDetail(err))
	_, err = kv.Delete(ctx, &kvdpb.DeleteRequest{Op: withUnknownField(&kvdpb.DeleteOp{Key: []byte("a")})})
	wantRejected("delete", errorDetail(err))
	_, err = kv.DeleteRange(ctx, &kvdpb.DeleteRangeRequest{Header: withUnknownField(&kvdpb.Header{Shard: 1})})
	wantRejected("delete range", errorDetail(err))
	_, err = kv.Txn(ctx, &kvdpb.TxnRequest{Then: []*kvdpb.TxnOp{withUnknownField(new(kvdpb.TxnOp))}})
	wantRejected("transaction", errorDetail(err))
	_, err = c.clusterClient("n1").SetPolicy(ctx, &kvdpb.SetPolicyRequest{Change: withUnknownField(new(kvdpb.PolicyChange))})
	wantRejected("policy", errorDetail(err))

	stream, err := kv.Batch(ctx)
	if err != nil {
		t.Fatal(err)
	}
	b := &batchClient{t, stream}
	wantRejected("message", b.call(withUnknownField(&kvdpb.BatchRequest{Writes: []*kvdpb.WriteOp{putOp("a", "1")}})).Error)

	txn, err := withUnknownField(&kvdpb.TxnRequest{Then: []*kvdpb.TxnOp{{Op: &kvdpb.TxnOp_Put{Put: &kvdpb.PutOp{Key: []byte("a")}}}}}).MarshalVT()
	if err != nil {
		t.Fatal(err)
	}
	mixed := b.call(&kvdpb.BatchRequest{Writes: []*kvdpb.WriteOp{
		withUnknownField(putOp("a", "1")), {Op: &kvdpb.WriteOp_Txn{Txn: txn}}, putOp("a", "2"),
	}})
	if mixed.Error != nil || len(mixed.Writes) != 3 || mixed.Writes[2].Error != nil {
		t.Fatalf("got %v", mixed)
	}
	wantRejected("a write of a message", mixed.Writes[0].Error)
	wantRejected("a transaction of a message", mixed.Writes[1].Error)

	read := b.call(withUnknownField(&kvdpb.BatchRequest{Gets: []*kvdpb.GetOp{withUnknownField(&kvdpb.GetOp{Key: []byte("a")})}}))
	if read.Error != nil || string(read.Gets[0].Kv.GetValue()) != "2" || read.Gets[0].Kv.Version != 1 {
		t.Errorf("a read: %v", read)
	}
}
