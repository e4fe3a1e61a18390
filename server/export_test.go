package server

import (
	"context"

	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/server/watch"
)

// Services returns the services of a node's client port with their methods.
func Services(n *Node) map[string]grpc.ServiceInfo { return n.api.Client.GetServiceInfo() }

// Pages returns the patterns of the HTTP port's pages.
func Pages() (patterns []string) {
	for _, p := range httpPages {
		patterns = append(patterns, p.pattern)
	}
	return patterns
}

// AskByOldLayout queries a shard's leader for the result of a transaction, using a layout that the shard does not have.
func AskByOldLayout(ctx context.Context, n *Node, id uint32) error {
	count := &kvdpb.TxnOp{Op: &kvdpb.TxnOp_Range{Range: &kvdpb.RangeOp{CountOnly: true}}}
	_, err := n.shardNode.QueryLeader(ctx, id, &peerpb.TxnResultsRequest{
		Revision: n.shardNode.Clock().Now(),
		Ops:      []*kvdpb.TxnOp{count},
		Layout:   new(uint64(1)),
	})
	return err
}

// PrepareStuck prepares a put in a shard, for a transaction whose anchor does not exist, so that no shard resolves it.
// resolve executes the put just above the revision at which it was prepared.
func PrepareStuck(ctx context.Context, n *Node, id uint32, key string) (resolve func() error, err error) {
	r, _ := n.shardNode.Replica(id)
	txn := &logpb.TxnID{Slot: 1, Shard: 1 << 20, Term: 1, Seq: 1 << 40}
	put := &logpb.Write{Op: &logpb.Write_Put{Put: &logpb.Put{Key: []byte(key)}}}
	outcomes, err := r.Propose(ctx, &logpb.Group{Commands: []*logpb.Command{{Op: &logpb.Command_Prepare{Prepare: &logpb.Prepare{
		Id:    txn,
		Floor: 1,
		Age:   &logpb.Age{Revision: 1},
		Txn:   &logpb.Txn{Then: []*logpb.Write{put}},
	}}}}})
	if err != nil {
		return nil, err
	}

	return func() error {
		_, err := r.Propose(ctx, &logpb.Group{Commands: []*logpb.Command{{Op: &logpb.Command_Resolve{Resolve: &logpb.Resolve{
			Id:        txn,
			Floor:     1,
			Committed: true,
			Revision:  outcomes[0].Revision + 1,
		}}}}})
		return err
	}, nil
}

// NewWatchStream returns a stream of watches at a node that sends its messages with send, and the node's shards for it.
func NewWatchStream(n *Node, send func(context.Context, *kvdpb.WatchResponse) error) (s *watch.Stream, shard func(id uint32) watch.Shard) {
	return n.api.NewWatchStream(send)
}
