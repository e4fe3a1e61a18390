package client_test

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// recoveringNode is a node of a cluster in which n1 dies while a recovery begins.
type recoveringNode struct {
	kvdpb.UnimplementedRecoveryServer
	name     string
	attempts *atomic.Int64 // number of calls of Recover on all nodes
}

func (n *recoveringNode) Inspect(context.Context, *kvdpb.InspectRequest) (*kvdpb.Inspection, error) {
	if n.name == "n1" && n.attempts.Load() > 0 {
		return nil, status.Error(codes.Unavailable, "dead")
	}
	return &kvdpb.Inspection{Node: n.name}, nil
}

func (n *recoveringNode) Recover(context.Context, *kvdpb.RecoverRequest) (*kvdpb.RecoverResponse, error) {
	if n.attempts.Add(1) == 1 {
		return nil, status.Error(codes.Unavailable, "dead")
	}
	return nil, rpcError(codes.FailedPrecondition, &kvdpb.Error{Reason: kvdpb.Reason_REASON_REFUSED, Message: "the plan is no longer valid"})
}

// TestRecoverLosesItsNode: Recover does not return ErrRefused after the recovery may have begun. Operators would make a new
// plan, which could give up the node that has begun it.
func TestRecoverLosesItsNode(t *testing.T) {
	for name, lost := range map[string]uint32{"the meta shard is lost": 0, "another shard is lost": 1} {
		t.Run(name, func(t *testing.T) {
			withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
				names, attempts := []string{"n1", "n2"}, new(atomic.Int64)
				for _, name := range names {
					defer f.startNode(name, &fakeNode{clusterMap: newClusterMap("c", 1, 1, names...), recovery: &recoveringNode{name: name, attempts: attempts}})()
				}
				cl, done := f.connect(client.Config{}, "n1")
				defer done()

				plan := &client.RecoveryPlan{Shards: []client.LostShard{{ID: lost, Node: "n1"}}}
				err := cl.Admin().Recover(timeoutContext(t, 10*time.Second), plan)
				if lost == 0 { // while n1 is dead, another call does not know either whether it has begun
					err = errors.Join(err, cl.Admin().Recover(timeoutContext(t, 10*time.Second), plan))
				}
				if !errors.Is(err, client.ErrUnavailable) || errors.Is(err, client.ErrRefused) {
					t.Errorf("Recover returns %v", err)
				}
			})
		})
	}
}
