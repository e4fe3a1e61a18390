package client_test

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestLatchReleasedOnEveryContactedNode: a node may have granted a latch although its response was lost. So a client that gives up
// releases the latch on all nodes that it has contacted.
func TestLatchReleasedOnEveryContactedNode(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		type latchOnNode struct {
			node string
			id   uint64
		}

		var mu sync.Mutex // guards held and contacted
		held, contacted := make(map[latchOnNode]bool), make(map[string]bool)
		nodes := []string{"n1", "n2", "n3"}
		for _, name := range nodes {
			defer f.startNode(name, &fakeNode{
				clusterMap: newClusterMap("c", 1, 1, nodes...),
				onTxn: func(*kvdpb.TxnRequest) (*kvdpb.TxnResponse, error) {
					return nil, rpcError(codes.Aborted, &kvdpb.Error{Reason: kvdpb.Reason_REASON_LOCKED, Message: "locked"})
				},
				onHold: func(_ context.Context, req *kvdpb.HoldRequest) (*kvdpb.HoldResponse, error) {
					mu.Lock()
					defer mu.Unlock()
					if len(req.Keys) == 0 {
						delete(held, latchOnNode{name, req.Hold})
						return new(kvdpb.HoldResponse), nil
					}
					held[latchOnNode{name, req.Hold}], contacted[name] = true, true
					return nil, status.Error(codes.Unavailable, "the response was lost")
				},
			})()
		}

		cl, done := f.connect(client.Config{Unary: true}, nodes...)
		defer done()
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if _, err := cl.Txn(ctx, client.Txn{Then: []client.Op{client.OpPut("k", nil)}}); err == nil {
			t.Error("the transaction succeeded, want an error")
		}

		mu.Lock()
		defer mu.Unlock()
		if len(contacted) < 2 {
			t.Fatalf("the client asked %v for the latch, want several nodes", contacted)
		}
		for left := range held {
			t.Errorf("latch %x was not released on %s", left.id, left.node)
		}
	})
}

// TestReadLatchCoversShardThatGainedSlots: a shard gains its first slots while a read waits for its latch on the first shard.
// The latch covers that shard too, so the attempt is not lost to its writers.
func TestReadLatchCoversShardThatGainedSlots(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()

		var mu sync.Mutex // guards latched
		var latched []uint32
		n := &fakeNode{clusterMap: newClusterMap("c", 1, 2, "n1")}
		n.onRange = func(_ *kvdpb.RangeRequest, stream kvdpb.KV_RangeServer) error {
			mu.Lock()
			defer mu.Unlock()
			if len(latched) > 0 {
				cancel() // the first latch is complete
			}
			return stream.Send(&kvdpb.RangeResponse{Header: &kvdpb.ResponseHeader{Revision: 1}})
		}
		n.onConfirm = func(*kvdpb.ConfirmRequest) (*kvdpb.ConfirmResponse, error) {
			return &kvdpb.ConfirmResponse{Changed: true}, nil
		}
		n.onHold = func(_ context.Context, req *kvdpb.HoldRequest) (*kvdpb.HoldResponse, error) {
			if len(req.Ranges) == 0 { // a release
				return new(kvdpb.HoldResponse), nil
			}
			if req.Header.Shard == 1 {
				n.withLock(func() { n.clusterMap = newClusterMap("c", 2, 3, "n1") })
				time.Sleep(2 * time.Second) // the client polls the map while a response is overdue
			}

			mu.Lock()
			defer mu.Unlock()
			latched = append(latched, req.Header.Shard)
			return new(kvdpb.HoldResponse), nil
		}

		defer f.startNode("n1", n)()
		cl, done := f.connect(client.Config{Unary: true}, "n1")
		defer done()
		if _, err := cl.Count(ctx, client.Prefix("hot/")); !errors.Is(err, context.Canceled) {
			t.Fatalf("got %v, want the count to run until it is canceled", err)
		}

		mu.Lock()
		defer mu.Unlock()
		slices.Sort(latched)
		if want := []uint32{1, 2, 3}; !slices.Equal(latched, want) {
			t.Errorf("the read latched shards %v, want %v", latched, want)
		}
	})
}
