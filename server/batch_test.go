package server_test

import (
	"bytes"
	"fmt"
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server"
)

func putOp(key, value string) *kvdpb.WriteOp {
	return &kvdpb.WriteOp{Op: &kvdpb.WriteOp_Put{Put: &kvdpb.PutOp{Key: []byte(key), Value: []byte(value)}}}
}

func deleteOp(key string) *kvdpb.WriteOp {
	return &kvdpb.WriteOp{Op: &kvdpb.WriteOp_Delete{Delete: &kvdpb.DeleteOp{Key: []byte(key)}}}
}

func getOps(keys ...string) []*kvdpb.GetOp {
	ops := make([]*kvdpb.GetOp, len(keys))
	for i, k := range keys {
		ops[i] = &kvdpb.GetOp{Key: []byte(k)}
	}
	return ops
}

// batchClient is a client's Batch stream.
type batchClient struct {
	t      *testing.T
	stream kvdpb.KV_BatchClient
}

func openBatch(t *testing.T, kv kvdpb.KVClient) *batchClient {
	t.Helper()
	stream, err := kv.Batch(testContext(t))
	if err != nil {
		t.Fatal(err)
	}
	return &batchClient{t, stream}
}

// call sends a message, and returns its response.
func (b *batchClient) call(req *kvdpb.BatchRequest) *kvdpb.BatchResponse {
	b.t.Helper()
	if err := b.stream.Send(req); err != nil {
		b.t.Fatal(err)
	}
	resp, err := b.stream.Recv()
	if err != nil {
		b.t.Fatal(err)
	}
	if resp.Id != req.Id {
		b.t.Fatalf("response %d to message %d", resp.Id, req.Id)
	}
	return resp
}

func TestBatch(t *testing.T) {
	c := startCluster(t, 1)
	b := openBatch(t, c.kvClient("n1"))

	// Valid and invalid operations in one message: each has its own result.
	resp := b.call(&kvdpb.BatchRequest{Id: 1, Writes: []*kvdpb.WriteOp{
		putOp("{t}a", "1"), putOp("", "x"), deleteOp("{t}b"), {}, putOp("{t}a", "2"),
	}, Gets: getOps("{t}a", "", "{t}none")})
	if resp.Error != nil || len(resp.Writes) != 5 || len(resp.Gets) != 3 {
		t.Fatalf("response %v", resp)
	}
	w := resp.Writes
	if w[0].Revision == 0 || w[4].Revision <= w[2].Revision || w[2].Deleted != 0 || w[2].Error != nil {
		t.Errorf("writes returned %v", w)
	}
	if w[1].Error.GetReason() != kvdpb.Reason_REASON_KEY_EMPTY || w[3].Error.GetReason() != kvdpb.Reason_REASON_INVALID {
		t.Errorf("bad writes returned %v, %v", w[1], w[3])
	}
	g := resp.Gets
	if string(g[0].Kv.GetValue()) != "2" || g[1].Error.GetReason() != kvdpb.Reason_REASON_KEY_EMPTY || g[2].Kv != nil || g[2].Error != nil {
		t.Errorf("gets returned %v", g)
	}

	// Messages that are rejected as a whole.
	if resp := b.call(&kvdpb.BatchRequest{Id: 2}); resp.Error.GetReason() != kvdpb.Reason_REASON_INVALID {
		t.Errorf("an empty message returned %v", resp)
	}
	many := make([]string, server.MaxBatchOps+1)
	if resp := b.call(&kvdpb.BatchRequest{Id: 3, Gets: getOps(many...)}); resp.Error.GetReason() != kvdpb.Reason_REASON_INVALID ||
		resp.Error.Limit != server.MaxBatchOps {
		t.Errorf("a message with too many operations returned %v", resp.Error)
	}

	large := &kvdpb.BatchRequest{Id: 4}
	for i := range 5 {
		large.Writes = append(large.Writes, putOp(fmt.Sprintf("{t}large%d", i), string(bytes.Repeat([]byte("v"), server.MaxValueBytes))))
	}
	if resp := b.call(large); resp.Error.GetReason() != kvdpb.Reason_REASON_MESSAGE_TOO_LARGE {
		t.Errorf("a message that is too large returned %v", resp.Error)
	}
	if resp := b.call(&kvdpb.BatchRequest{
		Id:     5,
		Header: &kvdpb.Header{Shard: 9},
		Gets:   getOps("a"),
	}); resp.Error.GetReason() != kvdpb.Reason_REASON_UNKNOWN_SHARD {
		t.Errorf("a message to no shard returned %v", resp.Error)
	}

	// A message that needs several log entries, and a response that is too large.
	large.Writes, large.Id = large.Writes[:3], 6
	large.ClientId, large.FirstRev = 5, resp.Header.Revision
	for i, op := range large.Writes {
		op.Seq = uint64(i + 1)
	}
	for range 2 {
		resp = b.call(large)
		for i, w := range resp.Writes {
			if w.Error != nil || w.Revision == 0 {
				t.Errorf("large write %d returned %v", i, w)
			}
		}
	}

	larges := make([]string, 0, 9)
	for i := range 9 {
		larges = append(larges, fmt.Sprintf("{t}large%d", i%3))
	}
	returned := 0
	for i, g := range b.call(&kvdpb.BatchRequest{Id: 7, Gets: getOps(larges...)}).Gets {
		switch {
		case g.Error.GetReason() == kvdpb.Reason_REASON_OVERLOADED:
		case len(g.Kv.GetValue()) == server.MaxValueBytes:
			returned++
		default:
			t.Errorf("large get %d returned %v", i, g.Error)
		}
	}
	if returned < 3 || returned == 9 {
		t.Errorf("%d large values in one response", returned)
	}

	// The client ends the stream.
	if err := b.stream.CloseSend(); err != nil {
		t.Fatal(err)
	}
}

// TestBatchPipeline sends far more messages than the server's window holds before it reads a response. Every message gets
// a response.
func TestBatchPipeline(t *testing.T) {
	c := startCluster(t, 1)
	b := openBatch(t, c.kvClient("n1"))

	const messages = 1000
	sent := make(chan error, 1)
	go func() {
		for i := range messages {
			if err := b.stream.Send(&kvdpb.BatchRequest{Id: uint64(i + 1), Writes: []*kvdpb.WriteOp{putOp(fmt.Sprintf("{t}%d", i), "v")}}); err != nil {
				sent <- err
				return
			}
		}
		sent <- b.stream.CloseSend()
	}()

	seen := map[uint64]bool{}
	for range messages {
		resp, err := b.stream.Recv()
		if err != nil {
			t.Fatal(err)
		}
		if resp.Error != nil || resp.Writes[0].Error != nil || seen[resp.Id] {
			t.Fatalf("response %v", resp)
		}
		seen[resp.Id] = true
	}

	if err := <-sent; err != nil {
		t.Fatal(err)
	}
	if _, err := b.stream.Recv(); err == nil {
		t.Fatal("more responses than messages")
	}
}

// TestBatchWithOwnAttempts: a write with an attempt of its own is recorded under that identity, whatever else is in its message.
func TestBatchWithOwnAttempts(t *testing.T) {
	kv := startCluster(t, 1).kvClient("n1")
	b := openBatch(t, kv)
	firstRev := b.call(&kvdpb.BatchRequest{Id: 1, Writes: []*kvdpb.WriteOp{putOp("n", "0")}}).Writes[0].Revision
	add := func(n int64, clientID uint64) *kvdpb.WriteOp {
		op := &kvdpb.WriteOp{Seq: 1, Op: &kvdpb.WriteOp_Put{Put: &kvdpb.PutOp{Key: []byte("n"), Add: &n}}}
		if clientID != 0 {
			op.Attempt = &kvdpb.Attempt{ClientId: clientID, Seq: 1, FirstRev: firstRev}
		}
		return op
	}
	mismatched := add(1000, 9)
	mismatched.Seq = 2

	writes := []*kvdpb.WriteOp{add(1, 7), add(10, 0), add(100, 8), add(1, 7), mismatched}
	resp := b.call(&kvdpb.BatchRequest{Id: 2, ClientId: 5, FirstRev: firstRev, Writes: writes, Gets: getOps("n")})
	if got := string(resp.Gets[0].Kv.GetValue()); got != "111" {
		t.Errorf("got the sum %s, want 111", got)
	}
	if got := resp.Writes[4].Error; got.GetReason() != kvdpb.Reason_REASON_INVALID {
		t.Errorf("got %v for two different sequence numbers, want REASON_INVALID", got)
	}

	for i, clientID := range []uint64{7, 5, 8, 7} {
		attempt := &kvdpb.Attempt{ClientId: clientID, Seq: 1, FirstRev: firstRev}
		retry, err := kv.Put(testContext(t), &kvdpb.PutRequest{Attempt: attempt, Op: writes[i].GetPut()})
		if err != nil || retry.Revision != resp.Writes[i].Revision {
			t.Errorf("write %d: got %v and error %v for the retry, want %v", i, retry, err, resp.Writes[i])
		}
	}
}
