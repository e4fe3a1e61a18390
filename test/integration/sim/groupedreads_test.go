package sim

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/limits"
	"github.com/kvd-io/kvd/proto/queue"
)

// TestDepthsOfManyQueues: one request returns the depths of a shard's queues, also of those beyond its tally, and skips those of others.
func TestDepthsOfManyQueues(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 2}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		const queues = 1100
		var names []string
		var txn client.Txn
		for i := range queues {
			names = append(names, fmt.Sprint("{one}/", i))
			for k := range uint64(1 + i%3) {
				key := queue.PrefixOf(names[i]).Key(queue.Waiting, queue.Position(0 /* priority */, 1 /* revision */, k))
				txn.Then = append(txn.Then, client.OpPut(key, queue.Encode(0 /* attempts */, nil), client.AllowReserved()))
			}
		}
		noError(t, errorOf(cl.Txn(t.Context(), txn)))
		time.Sleep(5 * time.Second)

		before := requestCount(c, "Queue.Depth")
		stats, err := concurrency.StatsOfQueues(t.Context(), cl, names)
		noError(t, err)
		if got := requestCount(c, "Queue.Depth") - before; got != 2 {
			t.Errorf("got %d requests, want 2", got)
		}
		depths, err := cl.Internal().QueueDepths(t.Context(), names)
		noError(t, err)
		for i, name := range names {
			if want := uint64(1 + i%3); stats[i].Waiting != want || !depths[name].GetCounted() {
				t.Fatalf("%s: got %+v and %v, want %d messages that the leader has counted", name, stats[i], depths[name], want)
			}
		}

		ownerOf := func(name string) uint32 {
			slotID, _ := queue.PrefixOf(name).Slot()
			return m.Owners[slotID]
		}
		other := "other"
		for ownerOf(other) == ownerOf(names[0]) {
			other += "-"
		}
		storeBacklog(t, cl, other, 1 /* revision */, 1)
		req := &kvdpb.QueueDepthRequest{Queue: []byte(names[0]), MoreQueues: [][]byte{[]byte(other), []byte(names[1])}}
		resp, err := kvdpb.NewQueueClient(c.Conn("n1")).Depth(t.Context(), req)
		noError(t, err)
		if got := resp.MoreDepths; len(got) != 2 || got[0].Counted || got[0].Revision != 0 || got[1].Waiting != 2 {
			t.Errorf("got %v, want an empty depth and then 2 messages", got)
		}

		req.MoreQueues = make([][]byte, limits.MaxDepthQueues)
		if _, err := kvdpb.NewQueueClient(c.Conn("n1")).Depth(t.Context(), req); status.Code(err) != codes.InvalidArgument {
			t.Errorf("too many queues: got %v, want InvalidArgument", err)
		}
	})
}

// TestGroupingIsOnlyForward: a node rejects a grouping that it would have to ignore.
func TestGroupingIsOnlyForward(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		for _, req := range []*kvdpb.RangeRequest{{Reverse: true}, {CountOnly: true}} {
			req.Header = &kvdpb.Header{Shard: 1}
			req.Grouping = &kvdpb.Grouping{Rule: &kvdpb.Grouping_DirectoriesAfter{}}
			stream, err := c.KV("n1").Range(t.Context(), req)
			noError(t, err)
			if _, err := stream.Recv(); status.Code(err) != codes.InvalidArgument || !strings.Contains(err.Error(), "grouping") {
				t.Errorf("%v: got %v, want InvalidArgument", req, err)
			}
		}
	})
}
