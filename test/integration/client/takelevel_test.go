package client_test

import (
	"context"
	"errors"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
)

// emptyQueues reports each take, and delivers nothing.
type emptyQueues struct {
	kvdpb.UnimplementedQueueServer
	takes chan *kvdpb.QueueTakeRequest
}

func (s emptyQueues) Take(_ context.Context, req *kvdpb.QueueTakeRequest) (*kvdpb.QueueTakeResponse, error) {
	s.takes <- req
	return &kvdpb.QueueTakeResponse{Header: &kvdpb.ResponseHeader{Revision: 1}, Unrecorded: true}, nil
}

// TestPopDuringUpgrade: a leader of release 1.4 rejects a take that names its worker, so a pop omits that until the upgrade is final.
func TestPopDuringUpgrade(t *testing.T) {
	for clusterLevel, wantWorker := range map[uint32]bool{level.Jobs - 1: false, level.Jobs: true} {
		withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
			m := newClusterMap("c", 1, 1, "n1")
			m.Map.FeatureLevel = clusterLevel
			m.Leaders = []*kvdpb.ShardLeader{shardLeader(1, "n1")}
			queues := emptyQueues{takes: make(chan *kvdpb.QueueTakeRequest, 1)}
			defer f.startNode("n1", &fakeNode{clusterMap: m, queues: queues})()
			cl, done := f.connect(client.Config{}, "n1")
			defer done()
			s, err := concurrency.NewSession(cl)
			if err != nil {
				t.Fatal(err)
			}
			defer s.Close(t.Context())

			if _, err := s.Queue("jobs").TryPop(t.Context()); !errors.Is(err, concurrency.ErrQueueEmpty) {
				t.Fatalf("got %v, want ErrQueueEmpty", err)
			}
			if hasWorker := (<-queues.takes).Worker != nil; hasWorker != wantWorker {
				t.Errorf("at feature level %d, the take has a worker: %v, want %v", clusterLevel, hasWorker, wantWorker)
			}
		})
	}
}
