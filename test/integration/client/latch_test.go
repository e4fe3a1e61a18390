package client_test

import (
	"context"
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
