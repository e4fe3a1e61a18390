package client

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/slot"
)

// This file has the requests with which concurrency.Queue and concurrency.QueueSet consume. The keys of each queue must be in one slot.

// removedShardPause keeps a consumer from spinning at a shard that was removed, until the map shows that.
const removedShardPause = 250 * time.Millisecond

// Take sends a take, whose header, attempt and retry flag it sets. It returns no messages if there are none. Errors: ErrRefused if the
// request needs a higher feature level, and any error from Txn.
func (in Internal) Take(ctx context.Context, req *kvdpb.QueueTakeRequest) (*kvdpb.QueueTakeResponse, error) {
	c, name := in.client.cluster, string(req.Queue)
	slotID, _ := queue.PrefixOf(name).Slot()
	if req.Set != nil {
		name = string(req.Set.Prefix)
		slotID = uint16(req.Slot % slot.Count)
	}
	if err := in.requireQueueSets(ctx, req.Set, req.MaxInFlight); err != nil {
		return nil, &Error{Op: "take", Key: name, Err: err}
	}

	// Runs of an idempotent request rely on a recorded outcome for each sequence number that they use up.
	shared := cluster.SharedSequenceOf(ctx)
	mustRecord := shared != nil && !shared.OwnsNext()
	for {
		retry := mustRecord
		var resp *kvdpb.QueueTakeResponse
		send := func(ctx context.Context, t cluster.ShardConn, a *kvdpb.Attempt) (_ *kvdpb.ResponseHeader, err error) {
			req.Header = t.Header
			req.Attempt = a
			req.Retry = retry
			retry = true
			resp, err = kvdpb.NewQueueClient(t.Conn).Take(ctx, req)
			return resp.GetHeader(), err
		}

		if err := c.Execute(ctx, cluster.Operation{Slot: slotID, ClusterEra: c.Era()}, send); err != nil {
			return nil, &Error{Op: "take", Key: name, Err: err}
		}
		if shared != nil && resp.Unrecorded {
			shared.ReuseLast()
		}
		if !resp.Again {
			return resp, nil
		}
	}
}

// requireQueueSets checks the level before a request with a set or a limit, because the nodes below it ignore both in a wait.
func (in Internal) requireQueueSets(ctx context.Context, set *kvdpb.QueueSet, maxInFlight uint32) error {
	switch {
	case set != nil:
		return in.RequireLevel(ctx, level.QueueSets, "consuming the queues under a prefix")
	case maxInFlight > 0:
		return in.RequireLevel(ctx, level.QueueSets, "a limit on the messages in flight")
	}
	return nil
}

// AwaitMessage sends a wait, whose header it sets. It goes to a shard from QueueShards, or with 0 to the owner of the request's tag. The
// response is nil if that shard has been removed.
func (in Internal) AwaitMessage(ctx context.Context, shard uint32, req *kvdpb.QueueAwaitRequest) (resp *kvdpb.QueueAwaitResponse, _ error) {
	c := in.client
	if err := in.requireQueueSets(ctx, req.Set, req.MaxInFlight); err != nil {
		return nil, err
	}
	slotID, _ := queue.PrefixOf(string(req.Queue)).Slot()
	if req.Set != nil {
		slotID, _ = slot.OfPrefix(req.Set.Prefix)
	}
	if req.Mode == kvdpb.QueueAwaitRequest_MODE_CHECK { // the other modes outlast outages
		var cancel context.CancelFunc
		ctx, cancel = context.WithDeadline(ctx, c.cluster.Deadline(ctx))
		defer cancel()
	}

	var pinned *cluster.Shard
	if shard != 0 {
		table, err := c.cluster.WaitForTable(ctx, time.Until(c.cluster.Deadline(ctx)))
		if err != nil {
			return nil, err
		}
		owners := table.PossibleOwners()
		i := slices.IndexFunc(owners, func(sh *cluster.Shard) bool { return sh.ID == shard })
		if i < 0 {
			return nil, notify.Pause(ctx, removedShardPause)
		}
		pinned = owners[i]
	}

	err := c.awaitOnLeader(ctx, slotID, pinned, func(ctx context.Context, n *cluster.Node, conn *grpc.ClientConn, h *kvdpb.Header) (_ bool, err error) {
		req.Header = h
		resp, err = kvdpb.NewQueueClient(conn).Await(ctx, req)
		n.ObserveHeader(resp.GetHeader())
		return err == nil, err
	})
	if cluster.IsErrSlotsMoved(err) {
		return nil, notify.Pause(ctx, removedShardPause)
	}
	return resp, err
}

// QueueShards returns the shards that may have queues of a set, and a channel that is closed when they may have changed. If its prefix has a
// tag, the only one is 0, which stands for the tag's owner.
func (in Internal) QueueShards(ctx context.Context, set *kvdpb.QueueSet) (shards []uint32, changed <-chan struct{}, _ error) {
	if _, oneSlot := slot.OfPrefix(set.Prefix); oneSlot {
		return []uint32{0}, nil, nil
	}

	c := in.client.cluster
	changed = c.MapChanged()
	table, err := c.WaitForTable(ctx, time.Until(c.Deadline(ctx)))
	if err != nil {
		return nil, nil, err
	}
	for _, sh := range table.PossibleOwners() {
		shards = append(shards, sh.ID)
	}
	return shards, changed, nil
}

// ShardOfSlot returns the owner of a slot according to the cached map, or 0 if that has none.
func (in Internal) ShardOfSlot(slotID uint16) uint32 {
	table := in.client.cluster.RoutingTable()
	if table == nil || table.Owner(slotID) == nil {
		return 0
	}
	return table.Owner(slotID).ID
}
